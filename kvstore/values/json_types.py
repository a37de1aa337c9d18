"""Interprets the `type` argument of the methods that decode JSON."""

import sys
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from types import GenericAlias, NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import msgspec

from kvstore.values.pydantic_types import (
    Decoder,
    given_fields,
    is_model_class,
    is_pydantic_type,
    is_version_1_type,
    pydantic_decoder,
)
from kvstore.values.record_types import alias_target, field_types, stand_in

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


def decoder_of(kind: Any) -> Decoder:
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
    is_plain_class = isinstance(kind, type) and kind is not object and not _involves_pydantic(kind)
    if is_plain_class and isinstance(msgspec.inspect.type_info(kind), msgspec.inspect.CustomType):
        raise TypeError(f"Invalid type: JSON cannot be decoded as {kind.__name__}. Pass another type.")


def _new_decoder(kind: Any) -> Decoder:
    """Let pydantic decode the parts of a type that are pydantic's, and msgspec the rest."""
    if not _involves_pydantic(kind):
        return msgspec.json.Decoder(kind, dec_hook=_decode_part).decode
    if is_pydantic_type(kind):
        return _checked(pydantic_decoder(kind, decoder_of))
    if (target := alias_target(kind)) is not None:
        return decoder_of(target)
    origin, arguments = get_origin(kind), get_args(kind)
    if origin in (Union, UnionType):
        return _union_decoder([each for each in arguments if each is not msgspec.UnsetType])
    if origin is not Annotated and (fields := field_types(kind)):
        struct, to_record = stand_in(kind, {name: _delegated(each) for name, each in fields.items()})
        decode: Decoder = msgspec.json.Decoder(struct, dec_hook=_decode_part).decode
        return _checked(lambda value: to_record(decode(value)))
    if origin is Annotated and not _is_container(arguments[0]):
        return decoder_of(arguments[0])
    return msgspec.json.Decoder(_with_delegated_items(kind), dec_hook=_decode_part).decode


_cached_decoder = lru_cache(CACHED_TYPES_MAX)(_new_decoder)


def _union_decoder(members: list[Any]) -> Decoder:
    union: Any = Union[tuple(members)]  # noqa: UP007
    if len([each for each in members if each is not NoneType]) > 1 and not _contains(
        union, _is_foreign_to_pydantic, []
    ):
        with suppress(TypeError):  # pydantic has no schema for some members.
            return _checked(pydantic_decoder(union, decoder_of))
    decoders = [decoder_of(each) for each in sorted(members, key=lambda each: each is not NoneType)]

    def decode_best_match(value: bytes) -> Any:
        matches, error = [], ""
        for decode in decoders:
            try:
                matches.append(decode(value))
            except msgspec.ValidationError as failure:
                error = str(failure)
        if not matches:
            raise msgspec.ValidationError(error)
        return matches[0] if len(matches) == 1 else max(matches, key=partial(_fit, msgspec.json.decode(value)))

    return decode_best_match


def _is_foreign_to_pydantic(kind: Any) -> bool:
    origin = get_origin(kind) or kind
    return is_version_1_type(origin) or (isinstance(origin, type) and issubclass(origin, msgspec.Struct))


def _fit(data: Any, decoded: Any) -> int:
    """Rate a member of a union by how many keys of an object it has used. For other data, prefer the same type."""
    if not isinstance(data, dict):
        return type(decoded) is type(data)
    if is_model_class(type(decoded)):
        return len(given_fields(decoded))
    names = decoded if isinstance(decoded, dict) else getattr(decoded, "__struct_encode_fields__", None)
    return len(data.keys() & (names or field_types(type(decoded))))


def _checked(validate: Decoder) -> Decoder:
    """Make a decoder raise the errors of msgspec."""

    def decode(value: bytes) -> Any:
        msgspec.json.decode(value, type=msgspec.Raw)  # This checks the syntax, in which pydantic would allow NaN.
        try:
            return validate(value)
        except ValueError as error:
            raise msgspec.ValidationError(str(error)) from error

    return decode


class _Part(type):
    """Takes the place of a type that msgspec must not decode itself. msgspec passes its data to `_decode_part()`."""

    kind: Any

    def __instancecheck__(cls, instance: object) -> bool:
        return True

    @property
    def decode(cls) -> Decoder:
        """The decoder, which is created on first use because a type can contain itself."""
        if "_decode" not in vars(cls):
            cls._decode = decoder_of(cls.kind)
        return cls._decode


def _decode_part(kind: Any, data: object) -> object:
    """Give a part its data as JSON, because a strict model accepts dates and tuples only in that form."""
    return kind.decode(msgspec.json.encode(data)) if isinstance(kind, _Part) else data


def _delegated(kind: Any) -> Any:
    return _Part("Part", (), {"kind": kind}) if _involves_pydantic(kind) else kind


def _is_container(kind: Any) -> bool:
    origin = get_origin(kind)
    return isinstance(origin, type) and issubclass(origin, Collection) and not field_types(kind)


def _with_delegated_items(kind: Any) -> Any:
    origin: Any = get_origin(kind)
    arguments = get_args(kind)
    if origin is Annotated:
        return Annotated[(_with_delegated_items(arguments[0]), *arguments[1:])]
    items = [_delegated(each) for each in arguments]
    if issubclass(origin, Mapping) and is_pydantic_type(arguments[0]) and not is_version_1_type(arguments[0]):
        # A key is text in JSON, which a strict number accepts only if pydantic knows that it is a key.
        decode = _checked(pydantic_decoder(GenericAlias(dict, (arguments[0], None)), decoder_of))
        items[0] = _Part("Key", (), {"_decode": lambda key: decode(b"{%b:null}" % key).popitem()[0]})
    return origin[tuple(items)]


def _involves_pydantic(kind: Any) -> bool:
    return "pydantic" in sys.modules and _contains(kind, is_pydantic_type, [])


def _contains(kind: Any, matches: Callable[[Any], bool], visited: list[Any]) -> bool:
    if kind in visited or get_origin(kind) is Literal:
        return False
    if matches(kind):
        return True
    visited.append(kind)
    arguments = get_args(kind)[:1] if get_origin(kind) is Annotated else get_args(kind)
    parts = [*arguments, *field_types(kind).values(), alias_target(kind)]
    return any(_contains(part, matches, visited) for part in parts)
