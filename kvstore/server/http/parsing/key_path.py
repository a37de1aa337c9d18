"""Decodes the percent-encoded key or name at the end of a request path.

Decoding is strict. A lenient decoder leaves `%zz` and `%ff` unchanged, so `%ff` and `%25ff` would be the same key, and
the stored key could differ from the key that the client meant.
"""

import re
from functools import lru_cache
from urllib.parse import unquote_to_bytes

from kvstore.api.rules import validation
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.model.keys import KEY_BYTES_MAX

_INVALID_ESCAPE = re.compile("%(?![0-9A-Fa-f]{2}).{0,2}", re.DOTALL)


def decode_key(raw: str) -> bytes:
    """Decode and validate the key in a request path. Raises BadRequest."""
    if raw.isascii() and "%" not in raw and "#" not in raw:
        key = raw.encode()
        if 0 < len(key) <= KEY_BYTES_MAX:
            return key
    return validation.key(percent_decode(raw, "key", "bad-key"))


@lru_cache(256)  # Access control and the route both need the name, for the acquire and again for the release.
def decode_name(raw: str) -> str:
    """Decode and validate the name in a request path, such as a lock name. Raises BadRequest."""
    return validation.lock_name(percent_decode(raw, "name", "bad-key"))


def percent_decode(raw: str, name: str, code: str = "bad-parameter") -> bytes:
    """Decode percent escapes, leaving `+` unchanged. Raises BadRequest with `name` and `code` for an invalid escape."""
    if "#" in raw:
        raise invalid_parameter(name, "'#' must be written as %23 in a URL", code)
    if (invalid := _INVALID_ESCAPE.search(raw)) is not None:
        raise invalid_parameter(name, f"{invalid[0]!a} is not a valid percent escape; write '%' as %25", code)
    return unquote_to_bytes(raw.encode("utf-8", "surrogateescape"))
