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
from kvstore.values import Compare, Count, Fence, Fencing, MaybeVersioned, Operation, Put, TxnStep

T = TypeVar("T")
S = TypeVar("S", bound=TxnStep)

IDEMPOTENCY_KEY_CHARACTERS_MAX = 255
SECONDS_MAX = 999_999_999.0
"""More is as good as for ever, and nodes read no longer number."""
_FIELD_NAMES = re.compile(":[^:]*:")
"""Matches the names of fields in the format string of a structured buffer."""


def to_bytes(value: object) -> bytes:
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


def to_text(name: str, argument: object) -> str:
    """A key, a name: what is text, or its bytes. Raises BadRequest for what no UTF-8 has."""
    try:
        if isinstance(argument, bytes | bytearray):
            return argument.decode()
        if not isinstance(argument, str):
            raise TypeError(f"{name} is text (str), not {type(argument).__name__}")
        argument.encode()
    except UnicodeDecodeError:
        raise _invalid_argument(name, "these bytes are no UTF-8") from None
    except UnicodeEncodeError:
        raise _invalid_argument(name, "half of a surrogate pair is no character") from None
    return argument


def to_owner(name: str, argument: object) -> str:
    """Return the name of an owner or a candidate. It may also be given as a UUID or as a member of an enum."""
    if isinstance(argument, Enum):
        argument = argument.value
    return to_text(name, str(argument) if isinstance(argument, UUID) else argument)


def to_prefix(name: str, argument: object) -> str:
    """Return the prefix of a listing, or the key after which it starts. None, False and 0 mean the empty text."""
    if isinstance(argument, int | UUID | PurePath) and not isinstance(argument, bool) and argument:
        return to_text(name, str(argument))
    return to_text(name, argument or "")


def to_header_text(name: str, argument: object) -> str:
    """Text that travels as a header: a content type, a version."""
    if not (text := to_text(name, argument)).isprintable():
        raise _invalid_argument(name, "there is a control character in it")
    return text


def to_seconds(name: str, argument: object) -> float:
    """A time. Raises BadRequest for NaN."""
    if isinstance(argument, bool | str) or not hasattr(argument, "__float__"):
        raise TypeError(f"{name} is a number of seconds, such as 2.5, not {type(argument).__name__}")
    seconds = min(float(argument), SECONDS_MAX)
    if not seconds > -math.inf:
        raise _invalid_argument(name, f"{argument} is no number of seconds")
    return seconds


def to_wait_seconds(argument: object) -> float | None:
    """Return how long to wait for a lock. False, or a deadline that has passed, means a single attempt."""
    if argument is None:
        return None
    return 0.0 if argument is False else max(to_seconds("wait", argument), 0.0)


def to_limit(argument: object) -> int | None:
    """Return the most entries that a listing may have. Infinity means no limit."""
    return None if argument is None or argument == math.inf else to_int("limit", argument)


def to_int(name: str, argument: object) -> int:
    """Return a whole number, which may also be written as 2.0."""
    if isinstance(argument, float) and argument.is_integer():
        return int(argument)
    if isinstance(argument, bool) or not hasattr(argument, "__index__"):
        raise TypeError(f"{name} is a whole number (int), not {type(argument).__name__}")
    return operator.index(argument)


def to_replica_count(name: str, argument: Count) -> Count:
    """How many replicas: a number, or a word for it."""
    return argument if isinstance(argument, str) else to_int(name, argument)


def optional(convert: Callable[[str, Any], T], name: str, argument: object) -> T | None:
    """The same for what may be left out."""
    return None if argument is None else convert(name, argument)


def to_fence(argument: Fence | Fencing | None) -> Fence | None:
    """The fence itself. Raises LockLost for a lock that is not held any more."""
    if argument is None:
        return None
    fence = argument if isinstance(argument, Fence) else getattr(argument, "fenced", None)
    if not isinstance(fence, Fence):
        raise TypeError(f"fence is a lock that is held, as in fence=lock, or a Fence, not {type(argument).__name__}")
    return Fence(to_text("the lock of a fence", fence.lock), fence.fence)


def to_json_value(value: object) -> Any:
    """Return the value of a proposal as every reader will get it. Raises ValueError for NaN, which JSON lacks."""
    try:
        json.dumps(value, allow_nan=False, skipkeys=True, default=lambda _: None)  # the encoders make null of NaN
        with suppress(TypeError):
            return orjson.loads(orjson.dumps(value))
        # msgspec also encodes numbers above 64 bits, keys that are not text, sets, bytes, decimals and named tuples.
        return msgspec.json.decode(msgspec.json.encode(value))
    except TypeError as error:
        raise TypeError(
            f"a proposal's value is what JSON has: text, numbers, True, None, lists, dictionaries by text; {error}"
        ) from None


def to_condition(if_match: MaybeVersioned | str | UnsetType, create: bool = False) -> str | UnsetType | None:
    """What a write may go over: this version, `*` for any, None for nothing. Raises BadRequest for two conditions."""
    if if_match is None or if_match is UNSET:
        return None if create else if_match
    if create:
        raise BadRequest("A write has one condition: if_match or create; nothing was written.", code="bad-parameter")
    return to_version("if_match", if_match)


def to_version(name: str, argument: object) -> str:
    """A version, or that of what was read or written."""
    if isinstance(argument, str):
        return to_header_text(name, argument)
    if not isinstance(version := getattr(argument, "version", None), str):
        raise TypeError(f"{name} is what get() returned, or a version, not {type(argument).__name__}")
    return to_header_text(name, version)


def to_idempotency_key(name: str, argument: object) -> str:
    """What names a write, without the spaces and quotes that a header loses."""
    text = to_header_text(name, argument).strip(' "')
    if not (text.isascii() and 0 < len(text) <= IDEMPOTENCY_KEY_CHARACTERS_MAX):
        raise _invalid_argument(
            name, f"it is 1 to {IDEMPOTENCY_KEY_CHARACTERS_MAX} characters of ASCII, such as a UUID"
        )
    return text


_CONVERTERS: dict[str, Callable[[Any], object]] = {
    "key": partial(to_text, "a key"),
    "value": to_bytes,
    "if_match": to_condition,
    "create": bool,
    "fence": to_fence,
    "ttl": partial(optional, to_seconds, "ttl"),
    "keep_ttl": bool,
    "content_type": lambda argument: to_header_text("content_type", argument) if argument else None,
    "by": partial(to_int, "by"),
    "min": partial(optional, to_int, "min"),
    "max": partial(optional, to_int, "max"),
}
"""By the field of an operation."""
_VALID_DEFAULTS = {"if_match": UNSET, "create": False, "keep_ttl": False} | dict.fromkeys(
    ("fence", "ttl", "content_type", "min", "max")
)
"""The values that the checks would return unchanged. Most fields have them, so skipping those checks saves time."""


def normalize_operation(operation: S) -> S:
    """An operation as stores take it: of text, bytes, seconds, a Fence, and a condition as condition_of() has it."""
    kind = type(operation)
    if not issubclass(kind, TxnStep):
        raise TypeError(f"an operation is a Put, Get, Delete, Incr, Append, Touch or GetSet, not {kind.__name__}")
    fields = asdict(operation)
    for name, argument in fields.items():
        if argument is not _VALID_DEFAULTS.get(name, NODEFAULT):
            fields[name] = _CONVERTERS[name](argument)
    if fields.get("create"):
        fields |= {"if_match": to_condition(fields["if_match"], create=True), "create": False}
    return replace(operation, **fields)


def normalize_batch_operation(operation: object) -> Operation | BadRequest:
    """The same, or why it means nothing, which leaves the rest of its batch alone."""
    if not isinstance(operation, Operation):
        raise TypeError(f"an operation is a Put, a Get or a Delete, not {type(operation).__name__}; txn() takes more")
    if isinstance(operation, Put) and operation.keep_ttl:
        return _invalid_argument("keep_ttl", "put() and txn() take it, a batch does not")
    try:
        return normalize_operation(operation)
    except BadRequest as error:
        return error


def normalize_comparison(argument: object) -> Compare:
    """A comparison as stores take it: with a value, or with a version as condition_of() has it."""
    if not isinstance(argument, Compare):
        raise TypeError(f"a comparison is a Compare, not {type(argument).__name__}")
    key = to_text("a key", argument.key)
    if [argument.version is not UNSET, argument.exists is not None, argument.value is not None].count(True) != 1:
        raise _invalid_argument("compare", "each has one of version, exists and value")
    if argument.value is not None:
        return Compare(key, value=to_bytes(argument.value))
    if argument.exists is not None:
        return Compare(key, "*" if argument.exists else None)
    return Compare(key, optional(to_version, "version", argument.version))


def _invalid_argument(name: str, reason: str) -> BadRequest:
    return BadRequest(f"{name}: {reason}; nothing was sent.", code="bad-parameter", parameter=name)
