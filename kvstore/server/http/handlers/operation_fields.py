"""Parses the JSON fields that operations in batches and in transactions have in common."""

from __future__ import annotations

from binascii import a2b_base64

from msgspec import UNSET, UnsetType

from kvstore.api import validation
from kvstore.api.operation_json import BatchOperation
from kvstore.api.validation import invalid_parameter
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    FencingToken,
)
from kvstore.server.http.parsing.conditions import IF_ABSENT, parse_fence, parse_if_match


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
    if len(value) > value_bytes_max:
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
    try:
        return parse_if_match(operation.if_match)
    except ValueError as error:
        raise invalid_parameter(
            "if_match", f"{error}; send the version that a read returned, or * for any version"
        ) from None


def parse_fence_field(operation: BatchOperation, level: Level) -> FencingToken | None:
    """Return the fencing token of an operation, or None if the operation has none. Raises BadRequest."""
    if operation.fence is UNSET:
        return None
    return parse_fence(operation.fence, level, is_read=operation.op == "get")


def reject_fields(operation: BatchOperation, names: tuple[str, ...]) -> None:
    """Raise BadRequest if the operation sets one of the named fields, which do not apply to its type."""
    for name in names:
        if getattr(operation, name) is not UNSET:
            raise invalid_parameter(name, f"this field is not allowed in a {operation.op} operation")
