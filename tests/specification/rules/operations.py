"""Draws operations that sit at the edge of their conditions, and converts them for the client."""

import re
from dataclasses import replace
from datetime import timedelta
from math import inf
from typing import Any

import kvstore
from tests.specification.model.keys import Operation
from tests.specification.model.state import Version
from tests.specification.model.store import Model
from tests.specification.world import Dice

CLASSES = {
    "get": kvstore.Get,
    "put": kvstore.Put,
    "delete": kvstore.Delete,
    "incr": kvstore.Incr,
    "append": kvstore.Append,
    "touch": kvstore.Touch,
    "getset": kvstore.GetSet,
}
"""The operations that fit any value. A patch needs a document, so only patches.py draws one."""

_VALUE = ("value", "content_type", "ttl")
FIELDS = {
    "get": (),
    "put": (*_VALUE, "keep_ttl"),
    "delete": (),
    "incr": ("by", "min", "max", "ttl"),
    "append": _VALUE,
    "touch": ("ttl",),
    "getset": (*_VALUE, "keep_ttl"),
    "patch": ("value",),
}
"""The arguments of each operation, besides its key, its condition and its fencing token."""
AT_LIMIT_SHARE = 0.5
"""This share of the writes under a size limit or a byte quota just fits, or is one byte too large."""
COUNTER_DIGITS_MAX = 9
"""Increments aim only at limits up to this size, which keeps counters far from an overflow."""


def draw_plain(dice: Dice, model: Model, kind: str, key: str) -> Operation:
    """Return an operation that needs no quorum, if its kind allows that."""
    fields = {
        "value": dice.value(),
        "content_type": dice.content_type(),
        "ttl": dice.ttl(),
        "by": dice.one_of(1, -2, 500),
    }
    if (size_max := model.largest_value_size(key)) < inf and dice.chance(AT_LIMIT_SHARE):
        fields |= _draw_at_limit(dice, model, kind, key, int(size_max))
    return Operation(kind, key, **{name: value for name, value in fields.items() if name in FIELDS[kind]})


def _draw_at_limit(dice: Dice, model: Model, kind: str, key: str, size_max: int) -> dict[str, Any]:
    excess, current = dice.one_of(0, 1), model.current(key)
    if kind == "incr" and 0 < size_max <= COUNTER_DIGITS_MAX:
        highest, lowest = 10**size_max - 1, 1 - 10 ** (size_max - 1)
        return {"by": dice.one_of(highest + excess, lowest - excess) - _counter(model, key) or 1}
    kept = len(current.value) if current and kind == "append" else 0
    return {"value": (b"9" if size_max <= COUNTER_DIGITS_MAX else b"x") * (size_max + excess - kept)}


def _counter(model: Model, key: str) -> int:
    current = model.current(key)
    return int(current.value) if current and re.fullmatch(rb"-?\d+", current.value) else 0


def draw(dice: Dice, model: Model, kind: str, key: str) -> Operation:
    """Return an operation that may have a condition, bounds and a fencing token."""
    operation = replace(draw_plain(dice, model, kind, key), fence=draw_fence(dice, model, key))
    if "keep_ttl" in FIELDS[kind]:
        operation = replace(operation, keep_ttl=dice.chance(0.3))
    if kind == "incr":
        total = operation.by + _counter(model, key)
        bounds = dice.one_of({}, {}, {"min": total}, {"max": total}, {"min": total + 1}, {"max": total - 1}, {"min": 0})
        operation = replace(operation, **bounds)
    is_conditional = kind != "get" and dice.chance(0.3)
    return replace(operation, condition=draw_condition(dice, model, key)) if is_conditional else operation


def draw_comparison(dice: Dice, model: Model, key: str) -> Operation:
    if dice.chance(0.5):
        return Operation("compare", key, condition=draw_condition(dice, model, key))
    last = model.state.values.get(key)  # It may have expired.
    value = last.value if last and last.value is not None else b""
    return Operation("compare", key, condition=dice.one_of(value, value, value, b"", value[:-1], value + b"1"))


def draw_condition(dice: Dice, model: Model, key: str) -> Version | str:
    """Return a condition that holds, or else the version before the current one or a wrong claim about existence."""
    current = model.current(key)
    if dice.chance(0.55):
        return dice.one_of(current.version, current.version, "exists") if current and current.version.text else "absent"
    stale = [each for each in model.versions.get(key, ()) if each.text and not (current and each is current.version)]
    return dice.recent(stale) if stale and dice.chance(0.6) else "absent" if current else "exists"


def draw_fence(dice: Dice, model: Model, key: str) -> tuple[str, int] | None:
    """Return no fencing token, one that has been issued, or rarely one that has not."""
    issued = sorted(model.issued_fences, key=lambda fence: fence[1])
    if not issued or dice.chance(0.5):
        return None
    lock, number = dice.recent(issued)
    if dice.chance(0.05):
        return lock, number + 10**12
    return None if model.may_be_fenced(key, lock, number) else (lock, number)


def if_match(condition: Version | str | None) -> dict[str, Any]:
    if isinstance(condition, Version):
        return {"if_match": condition.text}
    return {None: {}, "exists": {"if_match": "*"}, "absent": {"if_match": None}, "create": {"create": True}}[condition]


def arguments(operation: Operation) -> dict[str, Any]:
    """Return the keyword arguments of the operation's client method, which its class for transactions shares."""
    fence = {"fence": kvstore.Fence(*operation.fence)} if operation.fence else {}
    return (
        {"key": operation.key}
        | {name: getattr(operation, name) for name in FIELDS[operation.kind]}
        | fence
        | if_match(operation.condition)
    )


def in_other_types(dice: Dice, given: dict[str, Any]) -> dict[str, Any]:
    """Return the same arguments, with a TTL and a value in any of the types that the client accepts."""
    if ttl := given.get("ttl"):
        given = given | {"ttl": dice.one_of(ttl, ttl, timedelta(seconds=ttl), f"{ttl:g}s", f"{1000 * ttl:.0f}ms")}
    if (value := given.get("value")) is not None:
        is_text = given.get("content_type", True) and value.isascii()  # Without a content type, text would get its own.
        given = given | {"value": dice.one_of(value, value, bytearray(value), value.decode() if is_text else value)}
    return given


def for_client(operation: Operation) -> Any:
    if operation.kind != "compare":
        return CLASSES.get(operation.kind, kvstore.Patch)(**arguments(operation))
    match operation.condition:
        case Version(text=text):
            return kvstore.Compare(operation.key, version=text)
        case bytes() as value:
            return kvstore.Compare(operation.key, value=value)
        case condition:
            return kvstore.Compare(operation.key, exists=condition == "exists")
