"""Encodes pydantic's models and other values as JSON."""

import math
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Protocol

from kvstore.values.json_types import CACHED_TYPES_MAX
from kvstore.values.pydantic_aliases import all_fields, misread_fields
from kvstore.values.pydantic_types import core_schema_of, model_decoder

_COLLECTIONS = (Mapping, list, tuple, set, frozenset, deque)
_MASK = "**********"
"""What pydantic writes in place of a secret."""


class PydanticModel(Protocol):
    def model_dump_json(self) -> str: ...


def encode_model(model: Any) -> bytes:
    """Encode a model with its aliases, or with its field names if only those can be read back.

    Raise ValueError for NaN or infinity, and TypeError for a secret, because pydantic would lose them silently.
    """
    if hasattr(model, "model_dump_json"):
        dump, fields = partial(model.model_dump_json, round_trip=True), model.model_dump
    else:
        dump, fields = model.json, model.dict
    try:
        texts: list[str] = [dump(by_alias=True), dump(by_alias=False)]
    except ValueError as error:
        raise TypeError(str(error)) from None
    leaves = []
    with suppress(TypeError):  # A set of models has only a JSON form.
        leaves = list(_leaves(fields()))
    if any(isinstance(leaf, float) and not math.isfinite(leaf) for leaf in leaves):
        raise ValueError(f"Invalid number: {type(model).__name__} contains NaN or infinity. Nothing was written.")
    if _MASK in texts[0] and any(hasattr(leaf, "get_secret_value") for leaf in leaves):
        raise TypeError(f"pydantic masks a secret of {type(model).__name__}. Give that field a serializer.")
    return _readable_text(model, *texts).encode()


def _readable_text(model: Any, with_aliases: str, with_names: str) -> str:
    """Choose the text from which pydantic gives each field its own value. Raise TypeError if there is none."""
    kind: Any = type(model)
    misread_aliases, misread_names = _misread_fields(kind)
    if not misread_aliases:
        return with_aliases
    for text in (with_aliases, with_names):  # The misread fields can be absent, or a validator can move them.
        with suppress(ValueError):
            if model_decoder(type(model))(text.encode()) == model:
                return text
    if not misread_names:  # No copy is equal if JSON changes a value, such as a date in an untyped field.
        return with_names
    raise TypeError(
        f"Invalid aliases: {type(model).__name__} cannot be read back, because pydantic would not find "
        f"{', '.join(misread_aliases)} by alias, and would confuse {', '.join(misread_names)} by name. "
        "Nothing was written. Give these fields aliases that are not the names of other fields."
    )


@lru_cache(CACHED_TYPES_MAX)
def _misread_fields(kind: type) -> list[list[str]]:
    """Return the fields, at any depth, that are misread if they are written with aliases, and if with names."""
    classes = list(all_fields(core_schema_of(kind)))
    return [[name for fields in classes for name in misread_fields(fields, by_alias)] for by_alias in (True, False)]


def encode_value(value: object) -> bytes:
    """Encode an instance of another class of pydantic, such as a URL. Raise TypeError for a secret."""
    if hasattr(value, "get_secret_value"):
        raise TypeError(f"pydantic masks a {type(value).__name__}. Store the result of get_secret_value() instead.")
    try:
        return bytes(sys.modules["pydantic"].TypeAdapter(type(value)).dump_json(value, round_trip=True))
    except ValueError as error:
        raise TypeError(str(error)) from None


def _leaves(data: object) -> Iterator[Any]:
    if isinstance(data, _COLLECTIONS):
        for item in data.values() if isinstance(data, Mapping) else data:
            yield from _leaves(item)
    else:
        yield data
