"""Parses the JSON fields that operations in batches and in transactions have in common."""

from binascii import a2b_base64
from typing import Any

from msgspec import UNSET, UnsetType

from kvstore.api.bodies.operation_json import BatchOperation
from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.operations import OPERATIONS, Operands, OperationSpec
from kvstore.api.rules import validation
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.model.consistency import Level, LocalQuorum
from kvstore.cluster.model.operations import Action, AddAction, AtomicOperation, PatchAction
from kvstore.cluster.model.requests import ALWAYS, IF_ABSENT, Condition, FencingToken
from kvstore.server.http.access.authorization import permissions_of
from kvstore.server.http.parsing.conditions import parse_fence, parse_if_match
from kvstore.server.http.parsing.parameters import QueryParams, parse_field, parse_ttl
from kvstore.server.http.responses.failures import require_upgraded_members
from kvstore.server.member.cluster_view import ClusterView


def _own_fields(spec: OperationSpec[Any]) -> set[str]:
    """Return the JSON fields of an operation, besides `op`, `key`, `if_match`, `create` and `fence`."""
    value = ("value", "value_base64", *(() if spec.media_type else ("content_type",)))
    return {*(value if spec.has_value else ()), *spec.integers, *spec.options}


PERMISSIONS = {op: permissions_of(spec) for op, spec in OPERATIONS.items()}
"""The permissions that each operation needs for its key. The audit log shows the first one."""
_ALL_FIELDS = set().union(*map(_own_fields, OPERATIONS.values()))
_FORBIDDEN_FIELDS = {op: tuple(sorted(_ALL_FIELDS - _own_fields(spec))) for op, spec in OPERATIONS.items()}


def parse_atomic(operation: BatchOperation, level: Level, value_bytes_max: int) -> AtomicOperation:
    """Validate an operation of a transaction, or a change of a batch. Raises BadRequest."""
    spec = OPERATIONS[operation.op]
    reject_fields(operation, _FORBIDDEN_FIELDS[spec.name])
    if spec.required and getattr(operation, spec.required) is UNSET:
        hint = ", either a duration such as 30s or the word never" if spec.required == "ttl" else ""
        raise invalid_parameter(spec.required, f"{spec.noun} operation requires a {spec.required}{hint}")
    ttl_ms = 0 if operation.ttl is UNSET else parse_ttl(operation.ttl, may_be_never=spec.required == "ttl")
    value, content_type = b"", ""
    if spec.has_value:
        value = parse_value(operation.value, operation.value_base64, value_bytes_max)
        content_type = validation.content_type(operation.content_type or DEFAULT_CONTENT_TYPE)
    integers = {name: number for name in spec.integers if (number := getattr(operation, name)) is not UNSET}
    keep_ttl = getattr(operation, "keep_ttl", UNSET) is True
    action = validation.action(spec, Operands(value, content_type, keep_ttl, integers, value_bytes_max))
    condition = validation.condition(parse_condition(operation), level)
    return AtomicOperation(action, condition, None, parse_fence_field(operation, level), ttl_ms)


def require_supported(view: ClusterView, action: Action | None) -> None:
    """Raise Problem if a member runs a release that cannot decode the action."""
    if type(action) is PatchAction:
        require_upgraded_members(view, "a patch")


def asks_for_more_replicas(params: QueryParams) -> bool:
    """Return True if a change has a `w` above 1. A default `w` does not apply. Raises BadRequest for `local`."""
    if "w" not in params.named and params.follows_policy:
        return False
    if type(params.writes_needed) is LocalQuorum:
        raise validation.no_local_quorum("w", "an increment, append or patch")
    return params.writes_needed > 1


def check_weak_change(action: Action | None, params: QueryParams) -> None:
    """Raise NeedsStrong if a change has an option that does not work at the request's level."""
    if type(action) is AddAction and (action.minimum or action.maximum):
        validation.require_strong("counter with min or max", params.level, "written")
    if asks_for_more_replicas(params):
        validation.require_strong("change with w above 1", params.level, "written")


def parse_value(text: str | UnsetType, encoded: str | UnsetType, value_bytes_max: int) -> bytes:
    """Return the bytes given in the field `value` or `value_base64`. Raises BadRequest unless exactly one is set."""
    if (text is UNSET) == (encoded is UNSET):
        raise invalid_parameter(
            "value", "give exactly one of the fields value (for text) and value_base64 (for binary data)"
        )
    try:
        value = a2b_base64(encoded, strict_mode=True) if text is UNSET else text.encode()  # type: ignore[arg-type]
    except ValueError:
        raise invalid_parameter("value_base64", "the field must contain base64 (RFC 4648, with padding)") from None
    validation.value_size(len(value), value_bytes_max)
    return value


def parse_condition(operation: BatchOperation) -> Condition:
    """Return the write condition given by the field `if_match` or `create` of an operation. Raises BadRequest."""
    if operation.if_match is UNSET:
        return IF_ABSENT if operation.create is True else ALWAYS
    if operation.create is True:
        raise invalid_parameter(
            "create", "a write can have only one condition, so create cannot be combined with if_match"
        )
    advice = "send the version that a read returned, or * for any version"
    return parse_field("if_match", parse_if_match, operation.if_match, advice)


def parse_fence_field(operation: BatchOperation, level: Level) -> FencingToken | None:
    """Return the fencing token of an operation, or None if the operation has none. Raises BadRequest."""
    if operation.fence is UNSET:
        return None
    return parse_fence(operation.fence, level, is_read=operation.op == "get")


def reject_fields(operation: BatchOperation, names: tuple[str, ...]) -> None:
    """Raise BadRequest if the operation sets one of the named fields, which do not apply to its type."""
    for name in names:
        if getattr(operation, name, UNSET) is not UNSET:
            raise invalid_parameter(name, f"this field is not allowed in a {operation.op} operation")
