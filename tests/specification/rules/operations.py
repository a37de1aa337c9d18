"""Draws operations as plain data, and converts them for the model and for the client."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st

import kvstore
from tests.specification.machine import keys, pick
from tests.specification.model.keys import Operation
from tests.specification.model.locks import Model
from tests.specification.model.state import Version

CLASSES = {
    "get": kvstore.Get,
    "put": kvstore.Put,
    "delete": kvstore.Delete,
    "incr": kvstore.Incr,
    "append": kvstore.Append,
    "touch": kvstore.Touch,
    "getset": kvstore.GetSet,
}

values = st.sampled_from([b"1", b"99", b"x", b"", "large"])
"""The values include numbers, and one that an increment makes longer."""
LARGE = b"\xff" * 600
"""A value that is too large to be stored inline. Steps call it "large", so that they stay readable."""
ttls = st.sampled_from([None, 3.0, 100.0])
levels = st.sampled_from(["strong", "weak", "eventual"])
content_types = st.sampled_from([None, "text/html"])
conditions = st.sampled_from([None, None, None, None, "current", "stale", "exists", "absent"])
fences = st.sampled_from([None, None, 0, 1, 2])

_GUARDS = {"condition": conditions, "fence": fences}
_VALUE = {"value": values, "content_type": content_types, "ttl": ttls}
_FIELDS = {
    "get": {"fence": fences},
    "put": _VALUE | _GUARDS | {"keep_ttl": st.sampled_from([False, False, True])},
    "delete": _GUARDS,
    "incr": _GUARDS
    | {
        "by": st.sampled_from([1, -2, 500]),
        "min": st.sampled_from([None, 0]),
        "max": st.sampled_from([None, 1]),
        "ttl": ttls,
    },
    "append": _VALUE | _GUARDS,
    "touch": _GUARDS | {"ttl": ttls},
    "getset": _VALUE | _GUARDS | {"keep_ttl": st.booleans()},
    "compare": {"condition": st.sampled_from(["current", "stale", "exists", "absent", b"1"])},
}


def drawn(*kinds: str, without: tuple[str, ...] = ()) -> st.SearchStrategy[dict[str, Any]]:
    """Return a strategy for the fields of an operation of one of these kinds."""
    return st.one_of(
        st.fixed_dictionaries(
            {"kind": st.just(kind), "key": keys}
            | {name: each for name, each in _FIELDS[kind].items() if name not in without}
        )
        for kind in kinds
    )


def resolve(fields: dict[str, Any], model: Model, fences: list[tuple[str, int]]) -> Operation:
    """Replace the drawn condition and fence with a version and a fencing token that exist now."""
    number = fields.get("fence")
    fence = pick(fences, number) if fences and number is not None else None
    fence = None if fence and model.may_be_fenced(fields["key"], *fence) else fence
    fields = fields | {"value": LARGE} if fields.get("value") == "large" else fields
    return Operation(**fields | {"condition": resolve_condition(fields, model), "fence": fence})


def resolve_condition(fields: dict[str, Any], model: Model) -> Version | bytes | str | None:
    condition, current = fields.get("condition"), model.current(fields["key"])
    if condition == "current":
        return current.version if current else "absent"
    if condition == "stale":
        shown = [each for each in model.versions if each.key == fields["key"] and each.text]
        return next((each for each in reversed(shown) if not current or each is not current.version), None) or "exists"
    return condition


def if_match(condition: Version | str | None) -> dict[str, Any]:
    if isinstance(condition, Version):
        return {"if_match": condition.text}
    return {None: {}, "exists": {"if_match": "*"}, "absent": {"if_match": None}, "create": {"create": True}}[condition]


def arguments(operation: Operation) -> dict[str, Any]:
    """Return the keyword arguments of the operation's client method, which its class for transactions shares."""
    names = _FIELDS[operation.kind].keys() - {"condition", "fence"}
    fence = {"fence": kvstore.Fence(*operation.fence)} if operation.fence else {}
    return (
        {"key": operation.key}
        | {name: getattr(operation, name) for name in names}
        | fence
        | if_match(operation.condition)
    )


def for_client(operation: Operation) -> Any:
    if operation.kind != "compare":
        return CLASSES[operation.kind](**arguments(operation))
    match operation.condition:
        case Version(text=text):
            return kvstore.Compare(operation.key, version=text)
        case bytes() as value:
            return kvstore.Compare(operation.key, value=value)
        case condition:
            return kvstore.Compare(operation.key, exists=condition == "exists")
