"""Measures every container that can be reached from an object, without knowing any of them."""

import asyncio
import gc
import sqlite3
from array import array
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from contextvars import Context
from enum import Enum
from functools import cache, lru_cache
from logging import Logger
from types import CodeType, CoroutineType, FrameType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any

CONTAINERS = (dict, list, set, frozenset, tuple, deque, bytearray, array)
SCALARS = frozenset({int, float, bool, str, bytes, type(None)})
SHARED = (type, ModuleType, CodeType, FrameType, Enum, Logger, Context, asyncio.AbstractEventLoop)
"""These lead to the whole process, including the other nodes and the test."""
_LRU_CACHE = type(lru_cache(len))


def measure_memory(roots: Mapping[str, object]) -> Counter[str]:
    """Return the total length of the containers under each `Class.attribute`, and the number of objects of each class.

    The walk also follows closures and the local variables of tasks. It skips containers whose size Python limits.
    """
    sizes: Counter[str] = Counter()
    pending = deque(roots.items())
    seen = {}
    while pending:
        name, value = pending.popleft()
        if id(value) in seen or isinstance(value, SHARED) or _is_bounded(value):
            continue
        seen[id(value)] = value
        if isinstance(value, CONTAINERS):
            sizes[name] += len(value)
        else:
            sizes[f"{type(value).__qualname__} objects"] += 1
        pending.extend(child for child in _children(name, value) if type(child[1]) not in SCALARS)
    return sizes


def _is_bounded(value: Any) -> bool:
    if isinstance(value, sqlite3.Connection):
        return True  # It caches a limited number of statements.
    if isinstance(value, deque):
        return value.maxlen is not None
    return isinstance(value, _LRU_CACHE) and value.cache_info().maxsize is not None


def _children(name: str, value: Any) -> Iterable[tuple[str, object]]:
    if isinstance(value, FunctionType):
        return [(value.__qualname__, cell) for cell in value.__closure__ or ()]
    if isinstance(value, CoroutineType):
        name = value.__qualname__
    kind = type(value)
    attributes = getattr(value, "__dict__", None) if kind.__dictoffset__ else None
    named = {slot: getattr(value, slot, None) for slot in _slots(kind)} | dict(attributes or {})
    return [
        *((f"{kind.__qualname__}.{attribute}", child) for attribute, child in named.items()),
        *((name, child) for child in gc.get_referents(value) if type(child) not in SCALARS and child is not attributes),
    ]


@cache
def _slots(kind: type) -> list[str]:
    """Return the slots of a class. The garbage collector does not see those of most msgspec structs."""
    members = (member for base in kind.__mro__ for member in vars(base).items())
    return [name for name, each in members if isinstance(each, MemberDescriptorType) and not name.startswith("__")]
