"""Module."""

from __future__ import annotations

from base64 import b64decode

from msgspec import UNSET, UnsetType

from kvstore.api import validation
from kvstore.api.operation_json import BatchOperation
from kvstore.api.validation import bad
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    FencingToken,
)
from kvstore.server.http.parsing.conditions import IF_ABSENT, parse_fence, parse_if_match


def parse_value(text: str | UnsetType, encoded: str | UnsetType, value_bytes_max: int) -> bytes:
    """The value that one of the two fields has. This and the next three raise BadRequest."""
    if (text is UNSET) == (encoded is UNSET):
        raise bad("value", "a put has either value, a text, or value_base64")
    try:
        value = (
            b64decode(encoded, validate=True) if encoded is not UNSET else text.encode() if text is not UNSET else b""
        )
    except ValueError:
        raise bad("value_base64", "it is no base64 (RFC 4648, with padding)") from None
    validation.value_size(len(value), value_bytes_max)
    return value


def parse_condition(operation: BatchOperation) -> Condition:
    """What its `if_match` or `create` asks."""
    if operation.if_match is UNSET:
        return IF_ABSENT if operation.create is True else ALWAYS
    if operation.create is True:
        raise bad("create", "not together with if_match: a write has one condition")
    try:
        return parse_if_match(operation.if_match)
    except ValueError as error:
        raise bad("if_match", f"{error}; send the one that was read, or *") from None


def parse_fence_field(operation: BatchOperation, level: Level) -> FencingToken | None:
    """Its fence, if it has one."""
    if operation.fence is UNSET:
        return None
    return parse_fence(operation.fence, level, is_read=operation.op == "get")


def reject_fields(operation: BatchOperation, names: tuple[str, ...]) -> None:
    """Those that mean nothing for it."""
    for name in names:
        if getattr(operation, name) is not UNSET:
            raise bad(name, f"a {operation.op} does not take it")
