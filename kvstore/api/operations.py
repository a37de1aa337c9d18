"""The table of the operations on one key, from which the clients, the backends and the server derive what they need.

An operation has two forms. A caller creates a class of kvstore/values/operations.py, such as `Incr`, and a store
applies an action of cluster/model/operations.py, such as `AddAction`. A row connects the two. CONTRIBUTING.md has the
steps to add an operation.
"""

from collections.abc import Callable, Mapping
from typing import Any, Literal

from msgspec import Struct

from kvstore import values
from kvstore.api.paths import KEYS
from kvstore.cluster.model import operations as model
from kvstore.cluster.model.patches import DOCUMENT_BYTES_MAX, MERGE_PATCH_TYPE, NoObject, checked_patch
from kvstore.errors import BadRequest

PermissionName = Literal["read", "write"]
ResultKind = Literal["value", "old value", "number", "version", "size", "expiry"]
"""What an operation returns: the value that it read or replaced, or the new number, version, size or expiry time.

The Python API returns a `Written` for "version" and "size", and True for "expiry".
"""
NEVER = "never"
"""The `ttl` that removes a key's TTL. Only an operation that requires a `ttl` accepts it."""


class Operands(Struct, frozen=True, gc=False):
    """The validated fields of an operation, from which its action is built."""

    value: bytes
    content_type: str
    keep_ttl: bool
    integers: Mapping[str, int]
    """The integer fields that the caller has set."""
    value_bytes_max: int


class OperationSpec[A: model.Action](Struct, frozen=True, kw_only=True):
    """One row of the table of operations."""

    name: str
    """The `op` of the operation in a transaction. It is part of the fingerprint, so it must never change."""
    noun: str
    """How a message refers to the operation."""
    method: str = "POST"
    path: str
    step: type[values.TxnStep]
    has_value: bool = False
    """Whether the operation has the fields `value` and `content_type`. A route takes them from the request body."""
    media_type: str = ""
    """The type that the value must have, if it is not stored. The operation then has no field `content_type`."""
    integers: Mapping[str, str] = {}
    """The integer fields, each with its description for the OpenAPI schema of a transaction."""
    options: tuple[Literal["ttl", "keep_ttl"], ...] = ()
    required: str = ""
    """The integer field or the option that a request must set, if there is one."""
    permissions: tuple[PermissionName, ...]
    """What the caller needs for the key. An operation that returns its contents needs "read"."""
    result: ResultKind
    action: type[A]
    build: Callable[[Operands], A]
    """Builds the action, or raises BadRequest."""
    fingerprint: Callable[[A], tuple[str | bytes | bool | None, ...]] = lambda _: ()
    """Returns the fields that identify a retry, with the main operand first. Stored hashes depend on them."""


def _addition(given: Operands) -> model.AddAction:
    minimum, maximum = given.integers.get("min"), given.integers.get("max")
    if minimum is not None and maximum is not None and minimum > maximum:
        detail = "Invalid min: the lower bound of an increment must not be greater than its upper bound, max."
        raise BadRequest(detail, code="bad-parameter", parameter="min")
    bounds = (None if bound is None else str(bound) for bound in (minimum, maximum))
    return model.AddAction(str(given.integers.get("by", 1)), *bounds)


def _patch(given: Operands) -> model.PatchAction:
    try:
        return model.PatchAction(checked_patch(given.value), min(given.value_bytes_max, DOCUMENT_BYTES_MAX))
    except NoObject as cause:
        detail = (
            f'Invalid patch: {cause}. A patch must be a JSON object, such as {{"name": "Ada", "phone": null}}. '
            "Nothing was written."
        )
        raise BadRequest(detail, code="bad-parameter", parameter="value") from None


GET = OperationSpec(
    name="get",
    noun="a read",
    method="GET",
    path=KEYS,
    step=values.Get,
    permissions=("read",),
    result="value",
    action=model.GetAction,
    build=lambda _: model.GetAction(),
)
PUT = OperationSpec(
    name="put",
    noun="a put",
    method="PUT",
    path=KEYS,
    step=values.Put,
    has_value=True,
    options=("ttl", "keep_ttl"),
    permissions=("write",),
    result="version",
    action=model.SetAction,
    build=lambda given: model.SetAction(given.value, given.content_type, given.keep_ttl),
    fingerprint=lambda action: (action.value, action.content_type, action.keeps_ttl),
)
DELETE = OperationSpec(
    name="delete",
    noun="a delete",
    method="DELETE",
    path=KEYS,
    step=values.Delete,
    permissions=("write",),
    result="version",
    action=model.SetAction,
    build=lambda _: model.SetAction(None),
)
INCR = OperationSpec(
    name="incr",
    noun="an increment",
    path="/v1/incr/",
    step=values.Incr,
    integers={
        "by": "For an incr: the amount to add. The default is 1.",
        "min": "For an incr: fail if the result would be smaller.",
        "max": "For an incr: fail if the result would be larger.",
    },
    options=("ttl",),
    permissions=("write", "read"),
    result="number",
    action=model.AddAction,
    build=_addition,
    fingerprint=lambda action: (action.by, action.minimum, action.maximum),
)
APPEND = OperationSpec(
    name="append",
    noun="an append",
    path="/v1/append/",
    step=values.Append,
    has_value=True,
    options=("ttl",),
    permissions=("write",),
    result="size",
    action=model.AppendAction,
    build=lambda given: model.AppendAction(given.value, given.content_type, given.value_bytes_max),
    fingerprint=lambda action: (action.value, action.content_type),
)
PATCH = OperationSpec(
    name="patch",
    noun="a patch",
    method="PATCH",
    path=KEYS,
    step=values.Patch,
    has_value=True,
    media_type=MERGE_PATCH_TYPE,
    permissions=("write",),
    result="size",
    action=model.PatchAction,
    build=_patch,
    fingerprint=lambda action: (action.value,),
)
TOUCH = OperationSpec(
    name="touch",
    noun="a touch",
    path="/v1/touch/",
    step=values.Touch,
    options=("ttl",),
    required="ttl",
    permissions=("write",),
    result="expiry",
    action=model.TouchAction,
    build=lambda _: model.TouchAction(),
)
GETSET = OperationSpec(
    name="getset",
    noun="a getset",
    path="/v1/getset/",
    step=values.GetSet,
    has_value=True,
    options=("ttl", "keep_ttl"),
    permissions=("write", "read"),
    result="old value",
    action=model.SetAction,
    build=lambda given: model.SetAction(given.value, given.content_type, given.keep_ttl, returns_old=True),
    fingerprint=PUT.fingerprint,
)

ATOMIC: tuple[OperationSpec[Any], ...] = (INCR, APPEND, PATCH, TOUCH, GETSET)
"""The operations that depend on the key's current value. Each has its own route."""
CHANGES: tuple[OperationSpec[Any], ...] = (INCR, APPEND, PATCH)
"""The atomic operations that also work at the weak and eventual levels, and in a batch."""
ATOMIC_PATHS = tuple(spec.path for spec in ATOMIC if spec.path != KEYS)
_ALL: tuple[OperationSpec[Any], ...] = (GET, PUT, DELETE, *ATOMIC)
OPERATIONS = {spec.name: spec for spec in _ALL}
_BY_STEP: Mapping[type, OperationSpec[Any]] = {spec.step: spec for spec in _ALL}
_BY_ACTION: Mapping[type, OperationSpec[Any]] = {spec.action: spec for spec in _ALL}


def spec_of(step: values.TxnStep) -> OperationSpec[Any]:
    """Return the row of an operation of the Python API, whose class may be a caller's subclass."""
    return _BY_STEP.get(type(step)) or next(_BY_STEP[base] for base in type(step).__mro__ if base in _BY_STEP)


def spec_of_action(action: model.Action) -> OperationSpec[Any]:
    """Return the row of the operation that builds this action."""
    if type(action) is model.SetAction:  # Three operations share this action.
        return DELETE if action.value is None else GETSET if action.returns_old else PUT
    return _BY_ACTION[type(action)]


def fingerprint_fields(action: model.Action) -> tuple[Any, ...]:
    """Return the name of the action's operation, followed by the fields that identify a retry."""
    spec = spec_of_action(action)
    return spec.name, *spec.fingerprint(action)


def returns_stored_value(operation: model.AtomicOperation) -> bool:
    """Return True for an operation such as a get or a getset, whose result can be as large as a value."""
    return operation.action is not None and spec_of_action(operation.action).result in ("value", "old value")
