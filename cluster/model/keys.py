"""The size limit for keys, and the key prefix that the cluster reserves for its own data."""

from typing import Annotated

import msgspec

KEY_BYTES_MAX = 1_024
"""The maximum length of a key, for applications and peers alike. A key is sent in the URL, where an escaped byte takes
three characters, so two keys of this length still fit aiohttp's limit of 8,190 bytes for the request line.
"""
Key = Annotated[bytes, msgspec.Meta(min_length=1, max_length=KEY_BYTES_MAX)]

REGISTER_PREFIX = b"\0"
"""The first byte of every internal key, such as the key of a lock. Application keys cannot contain this byte."""
AFTER_INTERNAL_KEYS = REGISTER_PREFIX + b"\xff"
"""A key that sorts after all internal keys and before all application keys. Keys are UTF-8, so none contains 0xFF."""
TOKENS_KEY = REGISTER_PREFIX + b"tokens"
"""The internal key that stores the access tokens. Every node that requires authentication polls this key."""


def common_prefix_length(one: bytes, other: bytes) -> int:
    differing = (index for index, (first, second) in enumerate(zip(one, other, strict=False)) if first != second)
    return next(differing, min(len(one), len(other)))
