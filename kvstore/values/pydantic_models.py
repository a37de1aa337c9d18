"""Converts pydantic models to and from JSON. It uses pydantic only if the application has imported it."""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

_MASK = "**********"
"""What pydantic writes in place of a secret."""


class PydanticModel(Protocol):
    def model_dump_json(self) -> str: ...


def is_model_class(kind: object) -> bool:
    modules = (sys.modules.get(name) for name in ("pydantic.main", "pydantic.v1.main"))
    return isinstance(kind, type) and any(getattr(module, "BaseModel", None) in kind.__mro__ for module in modules)


def model_decoder(kind: Any) -> Callable[[bytes], Any]:
    """Return pydantic's JSON decoder for a model, or for a type that contains models."""
    if not is_model_class(kind):
        decode = sys.modules["pydantic"].TypeAdapter(kind).validate_json
    else:
        decode = getattr(kind, "model_validate_json", None) or kind.parse_raw
    accepts_names = "by_name" in (getattr(decode, "__kwdefaults__", None) or ())  # It does since pydantic 2.11.
    return partial(decode, by_name=True) if accepts_names else partial(decode)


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
    if texts[0] != texts[1]:
        for text in texts:
            with suppress(ValueError):
                if model_decoder(type(model))(text.encode()) == model:
                    return text.encode()
    return texts[0].encode()


def _leaves(data: object) -> Iterator[Any]:
    if isinstance(data, Mapping | list | tuple | set | frozenset | deque):
        for item in data.values() if isinstance(data, Mapping) else data:
            yield from _leaves(item)
    else:
        yield data
