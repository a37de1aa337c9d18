"""The stored form of a cache entry.

An entry is stored under the key `django-cache/KEY_PREFIX/KEY`, where KEY is the result of Django's key function. An
integer is stored as decimal digits, so that the store can increment it. Every other value is pickled.
"""

import hashlib
import pickle
from contextlib import suppress
from typing import Any

from kvstore.cluster.model.operations import DIGITS_MAX

ROOT_PREFIX = "django-cache/"
"""The start of every key that a cache writes. It separates the caches from the other data in the store."""
KEY_PREFIX_BYTES_MAX = 256
"""The longest KEY_PREFIX that stays readable in stored keys. The limit leaves most of a key's length to the entry."""
DIGEST_MARK = "#"
"""The first character of a digest that replaces a key which the store cannot hold."""
PICKLE_PROTOCOL = 5
"""The protocol is fixed, so that processes with different versions of Python can share a cache."""
COUNTER_BOUND = 10**DIGITS_MAX
"""The smallest integer that has too many digits for the store's own increment."""


def text_or_digest(text: str, bytes_max: int) -> str:
    """Return the text if it can be part of a key, or else its digest. A text that looks like a digest is hashed too."""
    with suppress(UnicodeEncodeError):
        if len(text.encode()) <= bytes_max and "\0" not in text and not text.startswith(DIGEST_MARK):
            return text
    return DIGEST_MARK + hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()


def is_counter(value: object) -> bool:
    """Return True if the store can increment a value. A bool or an IntEnum would lose its type as a counter."""
    return type(value) is int and abs(value) < COUNTER_BOUND


def encode(value: object) -> bytes:
    return str(value).encode() if is_counter(value) else pickle.dumps(value, PICKLE_PROTOCOL)


def decode(data: bytes) -> Any:
    return pickle.loads(data) if data.startswith(pickle.PROTO) else int(data)
