"""Encodes pydantic's models and other values as JSON."""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import fields as dataclass_fields
from dataclasses import is_dataclass
from functools import partial
from typing import Any, Protocol

from kvstore.values.pydantic_types import given_fields, is_model_class, model_decoder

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
    return (texts[0] if texts[0] == texts[1] else _readable_text(model, *texts)).encode()


def _readable_text(model: Any, with_aliases: str, with_names: str) -> str:
    """Choose the text that preserves the model's fields. An alias for output alone is not read back."""
    copies = {}
    for text in (with_aliases, with_names):
        with suppress(ValueError):
            copies[text] = model_decoder(type(model))(text.encode())
            if copies[text] == model:
                return text
    # No copy is equal if JSON changes a value, such as a date in an untyped field.
    return max(copies, key=lambda text: _fields_read(copies[text]), default=with_aliases)


def _fields_read(data: object) -> int:
    """Count the fields, at any depth, that pydantic has found in its input and has not taken from their defaults."""
    if is_model_class(type(data)):
        names = given_fields(data)
        return sum(1 + _fields_read(value) for name, value in vars(data).items() if name in names)
    if is_dataclass(data):  # It does not record which fields it was given.
        values = [(getattr(data, field.name, None), field.default) for field in dataclass_fields(data)]
        return sum(_differs_from_default(*each) + _fields_read(each[0]) for each in values)
    if isinstance(data, _COLLECTIONS):
        return sum(map(_fields_read, data.values() if isinstance(data, Mapping) else data))
    return 0


def _differs_from_default(value: object, default: object) -> bool:
    return bool(value) and value != getattr(default, "default", default)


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
