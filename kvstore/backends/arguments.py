"""What a call is given, in the form that stores take it: one way for a cluster and for a file.

What is of another type is a TypeError that says what to pass, before anything is sent: what Python would make of it is
rarely what was meant (bytes(5) is five NULs). How long a key may be, say, is for the store to check.
"""

from __future__ import annotations

import json
import math
import operator
import re
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from functools import partial
from pathlib import PurePath
from typing import Any, SupportsBytes, TypeVar
from uuid import UUID

import msgspec
import orjson
from msgspec import NODEFAULT, UNSET, UnsetType
from msgspec.structs import asdict, replace

from kvstore.errors import BadRequest
from kvstore.values import Compare, Count, Fence, Fencing, Found, Operation, Put, Step

T = TypeVar("T")
S = TypeVar("S", bound=Step)

IDEMPOTENCY_KEY_CHARACTERS_MAX = 255
SECONDS_MAX = 999_999_999.0
"""More is as good as for ever, and nodes read no longer number."""
_FIELD_NAMES = re.compile(":[^:]*:")
"""Matches the names of fields in the format string of a structured buffer."""


def bytes_of(value: object) -> bytes:
    """Return the bytes of a value: text as UTF-8, an object with `__bytes__`, or a buffer such as a bytearray."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, SupportsBytes):
        return bytes(value)
    with suppress(TypeError):
        view = memoryview(value)  # type: ignore[arg-type]
        is_number = not view.ndim and hasattr(value, "__float__")  # a numpy scalar is a buffer, too
        if not is_number and "O" not in _FIELD_NAMES.sub("", view.format):  # "O" stands for references to objects
            return bytes(view)
    raise TypeError(
        f"a value is bytes or text (str), not {type(value).__name__}; say how it becomes one, as str(number) or "
        "json.dumps(data) do"
    )


def text_of(name: str, given: object) -> str:
    """A key, a name: what is text, or its bytes. Raises BadRequest for what no UTF-8 has."""
    try:
        if isinstance(given, bytes | bytearray):
            return given.decode()
        if not isinstance(given, str):
            raise TypeError(f"{name} is text (str), not {type(given).__name__}")
        given.encode()
    except UnicodeDecodeError:
        raise _bad(name, "these bytes are no UTF-8") from None
    except UnicodeEncodeError:
        raise _bad(name, "half of a surrogate pair is no character") from None
    return given


def owner_of(name: str, given: object) -> str:
    """Return the name of an owner or a candidate. It may also be given as a UUID or as a member of an enum."""
    if isinstance(given, Enum):
        given = given.value
    return text_of(name, str(given) if isinstance(given, UUID) else given)


def prefix_of(name: str, given: object) -> str:
    """Return the prefix of a listing, or the key after which it starts. None, False and 0 mean the empty text."""
    if isinstance(given, int | UUID | PurePath) and not isinstance(given, bool) and given:
        return text_of(name, str(given))
    return text_of(name, given or "")


def line_of(name: str, given: object) -> str:
    """Text that travels as a header: a content type, a version."""
    if not (text := text_of(name, given)).isprintable():
        raise _bad(name, "there is a control character in it")
    return text


def seconds_of(name: str, given: object) -> float:
    """A time. Raises BadRequest for NaN."""
    if isinstance(given, bool | str) or not hasattr(given, "__float__"):
        raise TypeError(f"{name} is a number of seconds, such as 2.5, not {type(given).__name__}")
    seconds = min(float(given), SECONDS_MAX)
    if not seconds > -math.inf:
        raise _bad(name, f"{given} is no number of seconds")
    return seconds


def wait_of(given: object) -> float | None:
    """Return how long to wait for a lock. False, or a deadline that has passed, means a single attempt."""
    if given is None:
        return None
    return 0.0 if given is False else max(seconds_of("wait", given), 0.0)


def limit_of(given: object) -> int | None:
    """Return the most entries that a listing may have. Infinity means no limit."""
    return None if given is None or given == math.inf else whole_of("limit", given)


def whole_of(name: str, given: object) -> int:
    """Return a whole number, which may also be written as 2.0."""
    if isinstance(given, float) and given.is_integer():
        return int(given)
    if isinstance(given, bool) or not hasattr(given, "__index__"):
        raise TypeError(f"{name} is a whole number (int), not {type(given).__name__}")
    return operator.index(given)


def count_of(name: str, given: Count) -> Count:
    """How many replicas: a number, or a word for it."""
    return given if isinstance(given, str) else whole_of(name, given)


def maybe(check: Callable[[str, Any], T], name: str, given: object) -> T | None:
    """The same for what may be left out."""
    return None if given is None else check(name, given)


def fence_of(given: Fence | Fencing | None) -> Fence | None:
    """The fence itself. Raises LockLost for a lock that is not held any more."""
    if given is None:
        return None
    fence = given if isinstance(given, Fence) else getattr(given, "fenced", None)
    if not isinstance(fence, Fence):
        raise TypeError(f"fence is a lock that is held, as in fence=lock, or a Fence, not {type(given).__name__}")
    return Fence(text_of("the lock of a fence", fence.lock), fence.fence)


def json_of(value: object) -> Any:
    """Return the value of a proposal as every reader will get it. Raises ValueError for NaN, which JSON lacks."""
    try:
        json.dumps(value, allow_nan=False, skipkeys=True, default=lambda _: None)  # the encoders make null of NaN
        with suppress(TypeError):
            return orjson.loads(orjson.dumps(value))
        # msgspec also encodes numbers above 64 bits, keys that are not text, sets, bytes, decimals and named tuples.
        return msgspec.json.decode(msgspec.json.encode(value))
    except TypeError as fault:
        raise TypeError(
            f"a proposal's value is what JSON has: text, numbers, True, None, lists, dictionaries by text; {fault}"
        ) from None


def condition_of(if_match: Found | str | UnsetType, create: bool = False) -> str | UnsetType | None:
    """What a write may go over: this version, `*` for any, None for nothing. Raises BadRequest for two conditions."""
    if if_match is None or if_match is UNSET:
        return None if create else if_match
    if create:
        raise BadRequest("A write has one condition: if_match or create; nothing was written.", code="bad-parameter")
    return version_of("if_match", if_match)


def version_of(name: str, given: object) -> str:
    """A version, or that of what was read or written."""
    if isinstance(given, str):
        return line_of(name, given)
    if not isinstance(version := getattr(given, "version", None), str):
        raise TypeError(f"{name} is what get() returned, or a version, not {type(given).__name__}")
    return line_of(name, version)


def idempotency_key_of(name: str, given: object) -> str:
    """What names a write, without the spaces and quotes that a header loses."""
    text = line_of(name, given).strip(' "')
    if not (text.isascii() and 0 < len(text) <= IDEMPOTENCY_KEY_CHARACTERS_MAX):
        raise _bad(name, f"it is 1 to {IDEMPOTENCY_KEY_CHARACTERS_MAX} characters of ASCII, such as a UUID")
    return text


_CHECKS: dict[str, Callable[[Any], object]] = {
    "key": partial(text_of, "a key"),
    "value": bytes_of,
    "if_match": condition_of,
    "create": bool,
    "fence": fence_of,
    "ttl": partial(maybe, seconds_of, "ttl"),
    "keep_ttl": bool,
    "content_type": lambda given: line_of("content_type", given) if given else None,
    "by": partial(whole_of, "by"),
    "min": partial(maybe, whole_of, "min"),
    "max": partial(maybe, whole_of, "max"),
}
"""By the field of an operation."""
_VALID_DEFAULTS = {"if_match": UNSET, "create": False, "keep_ttl": False} | dict.fromkeys(
    ("fence", "ttl", "content_type", "min", "max")
)
"""The values that the checks would return unchanged. Most fields have them, so skipping those checks saves time."""


def checked(operation: S) -> S:
    """An operation as stores take it: of text, bytes, seconds, a Fence, and a condition as condition_of() has it."""
    kind = type(operation)
    if not issubclass(kind, Step):
        raise TypeError(f"an operation is a Put, Get, Delete, Incr, Append, Touch or GetSet, not {kind.__name__}")
    fields = asdict(operation)
    for name, given in fields.items():
        if given is not _VALID_DEFAULTS.get(name, NODEFAULT):
            fields[name] = _CHECKS[name](given)
    if fields.get("create"):
        fields |= {"if_match": condition_of(fields["if_match"], create=True), "create": False}
    return replace(operation, **fields)


def checked_for_batch(operation: object) -> Operation | BadRequest:
    """The same, or why it means nothing, which leaves the rest of its batch alone."""
    if not isinstance(operation, Operation):
        raise TypeError(f"an operation is a Put, a Get or a Delete, not {type(operation).__name__}; txn() takes more")
    if isinstance(operation, Put) and operation.keep_ttl:
        return _bad("keep_ttl", "put() and txn() take it, a batch does not")
    try:
        return checked(operation)
    except BadRequest as error:
        return error


def checked_comparison(given: object) -> Compare:
    """A comparison as stores take it: with a value, or with a version as condition_of() has it."""
    if not isinstance(given, Compare):
        raise TypeError(f"a comparison is a Compare, not {type(given).__name__}")
    key = text_of("a key", given.key)
    if [given.version is not UNSET, given.exists is not None, given.value is not None].count(True) != 1:
        raise _bad("compare", "each has one of version, exists and value")
    if given.value is not None:
        return Compare(key, value=bytes_of(given.value))
    if given.exists is not None:
        return Compare(key, "*" if given.exists else None)
    return Compare(key, maybe(version_of, "version", given.version))


def _bad(name: str, why: str) -> BadRequest:
    return BadRequest(f"{name}: {why}; nothing was sent.", code="bad-parameter", parameter=name)
