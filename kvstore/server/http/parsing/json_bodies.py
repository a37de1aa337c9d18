"""Decodes JSON request bodies.

A body that two JSON parsers could read differently is rejected. No input, however malformed, causes a 500 response.
"""

import json
from collections import Counter
from typing import Any

import msgspec

from kvstore.api.limits import BATCH_BYTES_MAX
from kvstore.server.http.parsing.json_outline import UNCHECKED_BYTES_MAX, outline_of
from kvstore.server.http.responses.problems import Problem

_NOT_UTF8 = "the body is not UTF-8"
_TOO_DEEP = "the body is nested too deeply"


def documented(description: str | None = None, **schema: Any) -> msgspec.Meta:
    """Return the annotation that describes a body's field in the OpenAPI document. It does not affect decoding.

    `schema` has further keywords for the field's JSON Schema. See handlers/reference/body_schemas.py.
    """
    return msgspec.Meta(description=description, extra_json_schema=schema or None)


def decode_json[T](body: bytes | msgspec.Raw, target_type: type[T]) -> T:
    """Decode a JSON body as `target_type`, usually a struct that forbids unknown fields.

    Raises Problem if that fails.
    """
    try:
        return msgspec.json.decode(body, type=target_type)
    except msgspec.ValidationError as error:
        raise _bad_json(str(error)) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        reason = _explain_malformed(bytes(body), str(error)) if len(body) <= BATCH_BYTES_MAX else str(error)
        raise _bad_json(reason) from None
    except RecursionError:
        raise _bad_json(_TOO_DEEP) from None


def reject_duplicate_fields(body: bytes) -> None:
    """Reject a JSON body in which an object has the same field twice, because parsers disagree on which one wins."""
    try:
        _check_fields(body.decode())
    except UnicodeDecodeError:
        raise _bad_json(_NOT_UTF8) from None
    except json.JSONDecodeError as error:
        raise _bad_json(f"JSON is malformed: {error.msg}") from None
    except ValueError as error:
        raise _bad_json(str(error)) from None
    except RecursionError:
        raise _bad_json(_TOO_DEEP) from None


def decode_strictly[T](body: bytes, target_type: type[T], *, is_fully_typed: bool = False) -> T:
    """Decode a JSON body, and reject it if a field occurs twice. Raises Problem if it is invalid or too large.

    `is_fully_typed` says that no field takes arbitrary JSON. A body then needs no second parse if it equals the
    encoder's output, as one from the Python client does.
    """
    outline = outline_of(body)
    decoded = decode_json(body, target_type)
    if not (is_fully_typed and len(body) <= UNCHECKED_BYTES_MAX and msgspec.json.encode(decoded) == body):
        reject_duplicate_fields(outline)
    return decoded


def _explain_malformed(body: bytes, parser_message: str) -> str:
    """Return why a JSON body is malformed, replacing two of msgspec's messages that would mislead.

    msgspec reports an unpaired surrogate at the end of a string as truncated input, and invalid UTF-8 as a codec error.
    """
    try:
        json.loads(body.decode(), parse_int=_skip_number, parse_float=_skip_number)
    except UnicodeDecodeError:
        return _NOT_UTF8
    except ValueError, RecursionError:
        return parser_message
    return "a string contains half of a surrogate pair (\\ud800 to \\udfff alone), which is not a character"


def _skip_number(_: str) -> int:
    """Return 0 for any JSON number. Checking a body's structure needs no numbers, and Python rejects very long ones."""
    return 0


def _raise_on_duplicate(pairs: list[tuple[str, Any]]) -> None:
    if len(dict(pairs)) < len(pairs):
        [(duplicate, _)] = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f"field {duplicate!a:.40} occurs more than once")


_check_fields = json.JSONDecoder(
    object_pairs_hook=_raise_on_duplicate, parse_int=_skip_number, parse_float=_skip_number
).decode


def _bad_json(reason: str) -> Problem:
    return Problem("bad-json", f"Invalid request body: {reason}. Nothing was done.")
