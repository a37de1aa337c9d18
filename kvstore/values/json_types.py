"""Interprets the `type` argument of the methods that decode JSON."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import is_dataclass
from functools import lru_cache
from types import GenericAlias, NoneType, UnionType
from typing import Any, get_args, get_type_hints

import msgspec

from kvstore.values.pydantic_models import is_model_class, model_decoder

CACHED_TYPES_MAX = 1024
"""More than an application declares. The limit is for one that creates types while it runs."""
TYPE_CLASSES = (type, GenericAlias, UnionType)
"""The classes of the most common types."""
_PLAIN_JSON = (NoneType, bool, int, float, str, list, dict)


def is_type(argument: object) -> bool:
    return isinstance(argument, TYPE_CLASSES) or type(argument).__module__ in ("typing", "typing_extensions")


def type_and_default(argument: object) -> tuple[Any, Any]:
    """Interpret the second argument of get_json(), where callers also pass a default, as they do to dict.get()."""
    if is_type(argument):
        return argument, None
    kind: Any = type(argument)
    if kind not in _PLAIN_JSON:
        with suppress(TypeError):
            require_decodable(kind)
            return kind, argument
    return Any, argument


def decoder_of(kind: Any) -> Callable[[bytes], Any]:
    """Return a function that decodes JSON as this type. Raise TypeError if it is not a supported type."""
    if not (is_type(kind) or kind is None):
        raise TypeError(f"Invalid type: it must be a type such as bool, not an instance of {type(kind).__name__}.")
    try:
        return _cached_decoder(kind)
    except TypeError:  # An annotation can make a type unhashable.
        return _new_decoder(kind)


@lru_cache(CACHED_TYPES_MAX)
def require_decodable(kind: Any) -> None:
    """Raise TypeError unless some JSON value has this type."""
    decoder_of(kind)
    is_plain_class = isinstance(kind, type) and kind is not object and not _contains_model(kind, set())
    if is_plain_class and isinstance(msgspec.inspect.type_info(kind), msgspec.inspect.CustomType):
        raise TypeError(f"Invalid type: JSON cannot be decoded as {kind.__name__}. Pass another type.")


def _new_decoder(kind: Any) -> Callable[[bytes], Any]:
    if not is_model_class(kind):
        try:
            return msgspec.json.Decoder(kind, dec_hook=_decode_nested).decode
        except TypeError:  # msgspec cannot decode a union of models.
            if not _contains_model(kind, set()):
                raise
    validate = model_decoder(kind)

    def decode(value: bytes) -> Any:
        msgspec.json.decode(value, type=msgspec.Raw)  # This checks the syntax, in which pydantic would allow NaN.
        try:
            return validate(value)
        except ValueError as error:
            raise msgspec.ValidationError(str(error)) from error

    return decode


_cached_decoder = lru_cache(CACHED_TYPES_MAX)(_new_decoder)


def _decode_nested(kind: Any, data: object) -> object:
    """Give a model its data as JSON, because a strict model accepts dates and tuples only in that form."""
    return _cached_decoder(kind)(msgspec.json.encode(data)) if is_model_class(kind) else data


def _contains_model(kind: Any, visited: set[int]) -> bool:
    if is_model_class(kind):
        return True
    parts = list(get_args(kind))
    if id(kind) not in visited:
        if is_dataclass(kind) or (isinstance(kind, type) and issubclass(kind, dict | tuple)):
            visited.add(id(kind))
            with suppress(NameError):
                parts += get_type_hints(kind).values()
        elif hasattr(kind, "__value__"):  # This is a type alias.
            visited.add(id(kind))
            parts.append(kind.__value__)
    return any(_contains_model(part, visited) for part in parts)
