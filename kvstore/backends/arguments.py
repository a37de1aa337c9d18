"""Checks the types of the arguments of client calls, and converts them to the form that every backend expects.

An argument of the wrong type raises TypeError before anything is sent. Python's own conversion would rarely do what the
caller meant: `bytes(5)`, for example, is five NUL bytes. Limits such as the length of a key are checked later, by the
backend. A parameter called `name` is the argument's name, for the error message.
"""

import json
import math
import operator
import re
from collections.abc import Buffer, Callable, Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from enum import Enum
from functools import partial
from itertools import compress
from pathlib import PurePath
from typing import Any, SupportsBytes, get_args
from uuid import UUID

import msgspec
import orjson
from msgspec import NODEFAULT, UNSET, UnsetType
from msgspec.structs import astuple, replace

from kvstore.api.operations import ATOMIC, OPERATIONS, spec_of
from kvstore.api.parsers.durations import parse_seconds
from kvstore.api.rules import validation
from kvstore.api.rules.validation import invalid_parameter
from kvstore.backends.store import CallOptions, ListOptions
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.errors import BadRequest
from kvstore.values import BatchStep, Compare, Count, Delete, Fence, Fencing, MaybeVersioned, Patch, Put, TxnStep
from kvstore.values.fences import AbsoluteFence, NamespacedFence
from kvstore.values.pydantic_models import encode_model, encode_value
from kvstore.values.pydantic_types import is_model_class, is_pydantic_type

IDEMPOTENCY_KEY_CHARACTERS_MAX = 255
"""The maximum length of an idempotency key, which is also what a node accepts."""
SECONDS_MAX = 999_999_999.0
"""The maximum of any duration argument: about 31 years, the most that a node can parse. Longer ones are capped."""
JSON_CONTENT_TYPE = "application/json"
_FIELD_NAMES = ":[^:]*:"
"""Matches the names of fields in the format string of a structured buffer."""


def to_bytes(value: object) -> bytes:
    """Convert a value to bytes. It may be a str (encoded as UTF-8), an object with `__bytes__`, or a buffer."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, SupportsBytes):
        return bytes(value)
    with suppress(TypeError):
        view = memoryview(value)  # type: ignore[arg-type]
        is_number = not view.ndim and hasattr(value, "__float__")  # a numpy scalar is a buffer, too
        if not is_number and "O" not in re.sub(_FIELD_NAMES, "", view.format):  # "O" stands for references to objects
            return bytes(view)
    raise TypeError(
        f"A value must be bytes or str, not {type(value).__name__}. Convert it first, for example with str(number) or "
        "json.dumps(data)."
    )


def to_text(name: str, argument: object) -> str:
    """Convert a key or a name, given as str or UTF-8 bytes, to str. Raise BadRequest if it is not valid Unicode."""
    try:
        if isinstance(argument, str):
            argument.encode()
            return argument
        if isinstance(argument, bytes | bytearray):
            return argument.decode()
    except UnicodeDecodeError:
        raise _invalid_argument(name, "the bytes are not valid UTF-8") from None
    except UnicodeEncodeError:
        raise _invalid_argument(name, "the text has a lone surrogate, which cannot be encoded as UTF-8") from None
    raise TypeError(f"Invalid {_label(name)}: it must be a str, not {type(argument).__name__}.")


def to_owner(name: str, argument: object) -> str:
    """Convert the name of a lock owner or a candidate to str. It may also be a UUID or a member of an enum."""
    if isinstance(argument, Enum):
        argument = argument.value
    return to_text(name, str(argument) if isinstance(argument, UUID) else argument)


def to_prefix(name: str, argument: object) -> str:
    """Convert the prefix of a listing, or the key after which it starts, to str. None, False and 0 become ""."""
    if isinstance(argument, int | UUID | PurePath) and not isinstance(argument, bool) and argument:
        return to_text(name, str(argument))
    return to_text(name, argument or "")


def to_list_options(start: object, end: object, reverse: object, delimiter: object) -> ListOptions:
    """Convert the bounds, the order and the delimiter of a listing. Raise BadRequest if one of them is invalid."""
    texts = {
        name: "" if argument is None else to_text(name, argument)
        for name, argument in (("start", start), ("end", end), ("delimiter", delimiter))
    }
    for name, text in texts.items():
        if "\0" in text or len(text.encode()) > KEY_BYTES_MAX:
            raise _invalid_argument(name, f"the text must be at most {KEY_BYTES_MAX:,} bytes of UTF-8 without NUL")
    if delimiter is not None and not texts["delimiter"]:
        raise _invalid_argument("delimiter", "the text must not be empty")
    return ListOptions(reverse=bool(reverse), **texts)


def to_header_text(name: str, argument: object) -> str:
    """Convert text that is sent in an HTTP header, such as a content type. Raise BadRequest for a control character."""
    if not (text := to_text(name, argument)).isprintable():
        raise _invalid_argument(name, "the text must not contain control characters")
    return text


def with_bound(options: CallOptions, max_staleness: object, **chosen: object) -> CallOptions:
    """Return the options with a bound on staleness in place of the default level.

    Raises BadRequest if the bound is invalid, or contradicts the options or the call's arguments in `chosen`.
    """
    validation.reject_with_bound(**chosen, r=options.r, w=options.w, idempotency_key=options.idempotency_key)
    bound_s = validation.max_staleness_s(1000 * to_seconds("max_staleness", max_staleness))
    return replace(options, consistency=None, max_staleness_s=bound_s)


def to_seconds(name: str, argument: object) -> float:
    """Convert a Duration to seconds. Raise BadRequest for invalid text, for NaN and for negative infinity."""
    if isinstance(argument, timedelta):
        argument = argument.total_seconds()
    elif isinstance(argument, str):
        try:
            argument = parse_seconds(argument.strip())
        except ValueError as error:
            raise _invalid_argument(name, str(error)) from None
    if isinstance(argument, bool) or not hasattr(argument, "__float__"):
        raise TypeError(
            f'Invalid {name}: it must be a number of seconds, a timedelta or text such as "5m", '
            f"not {type(argument).__name__}."
        )
    seconds = min(float(argument), SECONDS_MAX)
    if not seconds > -math.inf:
        raise _invalid_argument(name, f"{argument} is not a number of seconds")
    return seconds


def to_unix_ms(name: str, argument: object) -> int:
    """Convert a datetime to a Unix time in milliseconds, rounded down. Raise BadRequest if it has no time zone."""
    if not isinstance(argument, datetime):
        raise TypeError(f"Invalid {name}: it must be a datetime, not {type(argument).__name__}.")
    if argument.utcoffset() is None:
        raise _invalid_argument(name, "the time has no time zone; use datetime.now(UTC), or call astimezone() on it")
    return max(0, (argument - datetime.fromtimestamp(0, UTC)) // timedelta(milliseconds=1))


def ttl_seconds(operation: TxnStep) -> float | None:
    """Return the TTL of an operation that normalize_operation() has converted to seconds, or None if it has none."""
    return getattr(operation, "ttl", None)


def integers_of(operation: TxnStep, names: Iterable[str]) -> dict[str, int]:
    """Return those of the named integer fields that a normalized operation has set."""
    return {name: number for name in names if (number := getattr(operation, name)) is not None}


def to_wait_seconds(argument: object) -> float | None:
    """Convert the time to wait for a lock to float. False or a negative time becomes 0, a single attempt."""
    if argument is None:
        return None
    return 0.0 if argument is False else max(to_seconds("wait", argument), 0.0)


def to_limit(argument: object) -> int | None:
    """Convert the maximum number of entries of a listing to int. Infinity becomes None, which means no limit."""
    if argument is None or argument == math.inf:
        return None
    if (limit := to_int("limit", argument)) < 0:
        raise invalid_parameter("limit", f"must not be negative, but is {limit}. Pass None to list all keys")
    return limit


def to_int(name: str, argument: object) -> int:
    """Convert an integer argument to int. A float such as 2.0 is accepted, and a bool is not."""
    if isinstance(argument, float) and argument.is_integer():
        return int(argument)
    if isinstance(argument, bool) or not hasattr(argument, "__index__"):
        raise TypeError(f"Invalid {name}: it must be a whole number (int), not {type(argument).__name__}.")
    return operator.index(argument)


def to_replica_count(name: str, argument: Count) -> Count:
    """Convert the argument `r` or `w`, which is a number of replicas or a word such as "quorum"."""
    return argument if isinstance(argument, str) else to_int(name, argument)


def optional[T](convert: Callable[[str, Any], T], name: str, argument: object) -> T | None:
    """Apply `convert` to an optional argument. None stays None."""
    return None if argument is None else convert(name, argument)


def to_fence(argument: Fence | Fencing | None) -> Fence | None:
    """Return the Fence (lock name and fencing token) of a held lock or election. Raise LockLost if it was lost."""
    if argument is None:
        return None
    fence = argument if isinstance(argument, Fence) else getattr(argument, "fenced", None)
    if not isinstance(fence, Fence):
        raise TypeError(
            f"Invalid fence: it must be a held lock, as in fence=lock, or a Fence, not {type(argument).__name__}."
        )
    if isinstance(fence, AbsoluteFence):
        return fence
    if isinstance(fence, NamespacedFence):
        return AbsoluteFence(fence.namespace + fence.lock, fence.fence)
    return Fence(to_text("the lock of a fence", fence.lock), fence.fence)


def to_json_value(value: object) -> Any:
    """Return the data attached to a vote after a JSON round trip. Raise ValueError for NaN or infinity."""
    try:
        json.dumps(value, allow_nan=False, skipkeys=True, default=lambda _: None)  # The others turn NaN into null.
        with suppress(TypeError):
            return orjson.loads(orjson.dumps(value))
        # msgspec also encodes numbers above 64 bits, keys that are not text, sets, bytes, decimals and named tuples.
        return msgspec.json.decode(msgspec.json.encode(value, enc_hook=_to_base_type))
    except TypeError as error:
        raise TypeError(
            f"The value of a vote must be serializable as JSON (str, numbers, bool, None, list, dict): {error}"
        ) from None


def to_json_bytes(data: object) -> bytes:
    """Encode data as JSON. Raise TypeError for a type that JSON cannot hold, and ValueError for NaN or infinity."""
    try:
        encoded = msgspec.json.encode(data, enc_hook=_to_base_type)
    except TypeError as error:
        raise TypeError(f"The data cannot be stored as JSON, so nothing was written: {error}") from None
    if b"null" in encoded:  # msgspec encodes NaN and infinity as null, which would lose them silently.
        json.dumps(msgspec.to_builtins(data, enc_hook=_to_base_type), allow_nan=False, skipkeys=True)
    return encoded


def _to_base_type(item: object) -> object:
    """Convert what msgspec rejects although it is plain data, such as Django's SafeString or NumPy's float64."""
    if isinstance(item, str):
        return str.__str__(item)  # str() returns the subclass if that overrides __str__().
    if isinstance(item, msgspec.Raw):
        return msgspec.json.decode(item)
    if is_model_class(type(item)):
        return msgspec.json.decode(encode_model(item))
    if isinstance(item, int | float):
        return int(item) if isinstance(item, int) else float(item)
    if isinstance(item, Mapping):
        return dict(item)
    # The base is found by its name, because freezegun replaces the classes of `datetime` with its own subclasses.
    for base in type(item).__mro__:
        if convert := _TO_BASE_TYPE.get(f"{base.__module__}.{base.__name__}"):
            if base.__module__ == "datetime" and item != item:  # noqa: PLR0124 - pandas' NaT is a datetime
                break
            return convert(base, item)
    if is_pydantic_type(type(item)) and hasattr(item, "__get_pydantic_core_schema__"):
        return msgspec.json.decode(encode_value(item))
    raise TypeError(f"objects of type {type(item).__name__} are not supported.")


_TO_BASE_TYPE: dict[str, Callable[[Any, Any], object]] = {
    "datetime.datetime": lambda base, item: base.combine(item, base.timetz(item)),
    "datetime.date": lambda base, item: base(item.year, item.month, item.day),
    "datetime.time": lambda base, item: base(item.hour, item.minute, item.second, item.microsecond, item.tzinfo),
    "datetime.timedelta": lambda base, item: base.__add__(base(), item),
    "decimal.Decimal": lambda base, item: base(item),
    "builtins.bytes": lambda base, item: base(memoryview(item)),
}


def to_condition(if_match: MaybeVersioned | str | UnsetType, create: bool = False) -> str | UnsetType | None:
    """Combine the arguments `if_match` and `create` into one condition. Raise BadRequest if both are given.

    The result is a version, "*" if the key must exist, None if the key must not exist, or UNSET for no condition.
    """
    if if_match is None or if_match is UNSET:
        return None if create else if_match
    if create:
        raise BadRequest(
            "Invalid condition: if_match and create cannot be combined. Nothing was written.", code="bad-parameter"
        )
    return to_version("if_match", if_match)


def to_version(name: str, argument: object) -> str:
    """Return the version from a version string, or from the result of a read or a write."""
    if isinstance(argument, str):
        return to_header_text(name, argument)
    if not isinstance(version := getattr(argument, "version", None), str):
        raise TypeError(f"Invalid {name}: it must be a version or the result of get(), not {type(argument).__name__}.")
    return to_header_text(name, version)


def to_idempotency_key(name: str, argument: object) -> str:
    """Validate an idempotency key, and strip the surrounding spaces and quotes that an HTTP header would lose."""
    text = to_header_text(name, argument).strip(' "')
    if not (text.isascii() and 0 < len(text) <= IDEMPOTENCY_KEY_CHARACTERS_MAX):
        raise _invalid_argument(
            name, f"an idempotency key must be 1 to {IDEMPOTENCY_KEY_CHARACTERS_MAX} ASCII characters, such as a UUID"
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
    **{name: partial(to_int, name) for spec in ATOMIC for name in spec.integers},
}
"""The function that converts each field of an operation, by the field's name."""
_DEFAULTS: dict[type, tuple[object, ...]] = {
    step: (NODEFAULT,) * (len(step.__struct_fields__) - len(step.__struct_defaults__)) + step.__struct_defaults__
    for step in (spec.step for spec in OPERATIONS.values())
}
"""The default values of each operation's fields. Most fields have these, and skipping their converters saves time."""


def normalize_operation[S: TxnStep](operation: S) -> S:
    """Return a copy of a Put, Get or other operation, with each field type-checked and converted.

    `create=True` is replaced by the equivalent `if_match=None`.
    """
    defaults = _DEFAULTS.get(kind := type(operation))
    if defaults is None:
        if not issubclass(kind, TxnStep):
            *others, last = (step.__name__ for step in get_args(TxnStep))
            raise TypeError(f"An operation must be a {', '.join(others)} or {last}, not {kind.__name__}.")
        defaults = _DEFAULTS[spec_of(operation).step]
    if isinstance(operation, Patch) and not isinstance(document := operation.value, str | Buffer):
        operation = replace(
            operation, value=to_json_bytes(dict(document) if isinstance(document, Mapping) else document)
        )
    are_given = map(operator.is_not, astuple(operation), defaults, strict=False)
    fields: dict[str, Any] = {}
    for name in compress(kind.__struct_fields__, are_given):
        fields[name] = _CONVERTERS[name](getattr(operation, name))
    if fields.get("create"):
        fields |= {"if_match": to_condition(fields.get("if_match", UNSET), create=True), "create": False}
    return replace(operation, **fields)


def _is_ascii(key: object) -> bool:
    return type(key) is str and key.isascii()


def normalize_plain_write(operation: object) -> Put | Delete | None:
    """Normalize a put or a delete without options, which needs few checks. Return None for any other operation."""
    if type(operation) is Put and _is_ascii(operation.key) and operation == Put(operation.key, operation.value):
        return operation if type(operation.value) is bytes else Put(operation.key, to_bytes(operation.value))
    if type(operation) is Delete and _is_ascii(operation.key) and operation == Delete(operation.key):
        return operation
    return None


def normalize_batch_operation(operation: object) -> BatchStep | BadRequest:
    """Normalize one operation of a batch. Return a BadRequest instead of raising it, so that the others still run."""
    if (plain := normalize_plain_write(operation)) is not None:
        return plain
    if not isinstance(operation, BatchStep):
        raise TypeError(
            f"A batch operation must be a Put, Get, Delete, Incr, Append or Patch, not {type(operation).__name__}. "
            "Use txn() for the others."
        )
    if isinstance(operation, Put) and operation.keep_ttl:
        return _invalid_argument("keep_ttl", "a batch does not support it; use put() or txn()")
    try:
        return normalize_operation(operation)
    except BadRequest as error:
        return error


def normalize_comparison(argument: object) -> Compare:
    """Type-check a transaction's Compare, and rewrite an `exists` condition as the equivalent version condition."""
    if not isinstance(argument, Compare):
        raise TypeError(f"A comparison must be a Compare, not {type(argument).__name__}.")
    key = to_text("a key", argument.key)
    if [argument.version is not UNSET, argument.exists is not None, argument.value is not None].count(True) != 1:
        raise _invalid_argument("compare", "a Compare must set exactly one of the fields version, exists and value")
    if argument.value is not None:
        return Compare(key, value=to_bytes(argument.value))
    if argument.exists is not None:
        return Compare(key, "*" if argument.exists else None)
    return Compare(key, optional(to_version, "version", argument.version))


def _invalid_argument(name: str, reason: str) -> BadRequest:
    detail = f"Invalid {_label(name)}: {reason}. Nothing was sent."
    return BadRequest(detail, code="bad-parameter", parameter=name)


def _label(name: str) -> str:
    """Remove the article from an argument name such as "a key", for use in an error message."""
    return re.sub("^(a|an|the) ", "", name)
