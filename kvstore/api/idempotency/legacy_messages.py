"""The error messages that an older release included in the hash of a batch. These texts must never change.

The hash identifies a retry of a request with an idempotency key. On a file or an engine such as etcd, the older release
hashed the message of each invalid operation (see `file_operations` and `engine_batch` in legacy.py).

Every check that can reject a single get, put or delete of a batch therefore attaches that release's message to its
error. Users never see the attached message, so the visible message can be reworded freely. The error's class, code and
fields are hashed too, and must stay as they are.

The limits in these texts are those of the older release, and do not follow the limits of this release.
"""

from __future__ import annotations

import re
from typing import TypeVar

from kvstore.errors import KvstoreError

Error = TypeVar("Error", bound=KvstoreError)

_ATTRIBUTE = "_legacy_message"

INVALID_CONTENT_TYPE = "Content-Type: it must be 0 to 256 printable characters of ASCII."
VALUE_TOO_LARGE = "The value is larger than 1,048,576 bytes; it was not written."
RESERVED_KEY = "On an engine, keys below __kvstore/ are reserved; nothing was done. Choose another key."


def attach(error: Error, message: str) -> Error:
    """Attach to an error the wording that an older release used for it, and return the error."""
    vars(error)[_ATTRIBUTE] = message
    return error


def message_of(error: KvstoreError) -> str:
    """Return an error's message as an older release worded it, or its own message if no older wording is attached."""
    message: str = vars(error).get(_ATTRIBUTE, error.detail)
    return message


def invalid_key(key: bytes) -> str:
    """Return the older release's message for a key that is empty, too long or contains NUL."""
    return f"key: {_text_problem(key, 1_024)}; it is 1 to 1,024 bytes of UTF-8 without NUL."


def invalid_ttl(ttl_ms: float) -> str:
    """Return the older release's message for a TTL that is out of range."""
    return f"ttl: {ttl_ms / 1000:g}s is out of range; it is 100ms to 3650d."


def invalid_version(name: str, version: str) -> str:
    """Return the older release's message for a version that cannot be parsed. `name` is the argument's name."""
    is_hexadecimal = re.fullmatch("[0-9a-f]{16}", version)
    rule = "below 8000000000000000" if is_hexadecimal else "16 lower-case hexadecimal digits"
    return f"{name}: a version is {rule}; give the version as it came."


def invalid_fence_lock(lock: bytes, verb: str) -> str:
    """Return the older release's message for a fencing token with an invalid lock name."""
    problem = _text_problem(lock, 256)
    return f"The fence can't be used: the name of its lock can't be one: {problem}. Nothing was {verb}."


def invalid_fence_number(number: object, verb: str) -> str:
    """Return the older release's message for a fencing token with an invalid number."""
    problem = f"it is a number from 1 to 9223372036854775807, not {number!a:.40}"
    return f"The fence can't be used: {problem}. Nothing was {verb}."


def needs_strong(feature: str, level: str, verb: str) -> str:
    """Return the older release's message for a condition or a fencing token in a request below the strong level."""
    return (
        f"A {feature} holds only where a majority is asked, and this request is {level}. Nothing was {verb}; send it "
        f"at the strong level, or without the {feature}."
    )


def ttl_below_shortest_lease(ttl_ms: int, engine: str, shortest_s: float) -> str:
    """Return the older release's message for a TTL that is below the shortest lease of an engine such as etcd."""
    return (
        f"A ttl of {ttl_ms / 1000:g}s is not supported by this {engine}, whose shortest lease is {shortest_s:g}s; "
        "nothing was done. Ask for that, or more."
    )


def _text_problem(text: bytes, bytes_max: int) -> str:
    # The client encodes keys and lock names itself, so they are always valid UTF-8.
    return "there is a NUL in it" if 1 <= len(text) <= bytes_max else f"it has {len(text):,} bytes"
