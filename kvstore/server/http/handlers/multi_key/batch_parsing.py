"""Parses the body of a batch request, and each of its operations."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Raw, Struct

from kvstore.api.bodies.operation_json import BatchBody, BatchOperation
from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.operations import CHANGES, INCR
from kvstore.api.rules import validation
from kvstore.cluster.model.operations import AtomicOperation, GetAction, SetAction
from kvstore.server.http.handlers.keys.operation_fields import (
    check_weak_change,
    parse_atomic,
    parse_condition,
    parse_fence_field,
    parse_value,
    reject_fields,
)
from kvstore.server.http.parsing.json_bodies import decode_json, documented, reject_duplicate_fields
from kvstore.server.http.parsing.json_outline import outline_of
from kvstore.server.http.parsing.parameters import QueryParams, parse_ttl
from kvstore.server.http.responses.problems import Problem

FAST_PARSE_BYTES_MAX = 1 << 20
"""The largest batch body that is decoded in a single step. That way of decoding holds the body in memory three times.
"""
_OPERATION_SCHEMA = {"$ref": "#/components/schemas/Operation"}
"""The OpenAPI schema of one operation. The struct accepts any JSON, so that an invalid operation fails alone."""


class RawBatchBody(Struct, forbid_unknown_fields=True):
    """A batch whose operations are not parsed yet, so that an invalid operation does not fail the other ones."""

    operations: Annotated[list[Raw], documented(override={"items": _OPERATION_SCHEMA})]


ReceivedOperation = BatchOperation | Raw
"""An operation of a batch, which stays raw JSON if it is malformed."""
_decode_batch = msgspec.json.Decoder(BatchBody).decode
_encode = msgspec.json.Encoder().encode
_valid_content_type = lru_cache(64)(validation.content_type)
CHANGE_NAMES = tuple(spec.name for spec in CHANGES)
_PUT_ONLY_FIELDS = ("value", "value_base64", "content_type", "ttl")


class OperationSummary(Struct):
    """The `op` and `key` fields of an operation that may be invalid, for its error result and the audit log."""

    op: Any = None
    key: Any = None


def parse_batch(body: bytes) -> Sequence[ReceivedOperation]:
    """Return the operations of a batch, which are not validated yet. Raises BadRequest (bad-json or too-large)."""
    if len(body) <= FAST_PARSE_BYTES_MAX and (decoded := _parse_fast(body)) is not None:
        validation.operations(len(decoded))
        return decoded
    outline = outline_of(body)
    operations = decode_json(body, RawBatchBody).operations
    validation.operations(len(operations))
    reject_duplicate_fields(outline)
    return [*map(_decoded, operations)]


def _parse_fast(body: bytes) -> Sequence[ReceivedOperation] | None:
    """Decode a whole batch in one step. Return None if an operation is malformed or a field may occur twice.

    The decoder silently drops duplicate fields, so they are detected by counting quotes. In a body without escapes,
    every quote starts or ends a string. If encoding the decoded batch again gives as many quotes as the body has, no
    field was dropped.
    """
    if b"\\" in body:
        return None
    try:
        batch = _decode_batch(body)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    encoded = _encode(batch)  # The Python client sends exactly this encoding.
    return batch.operations if encoded == body or encoded.count(b'"') == body.count(b'"') else None


def _decoded(raw: Raw) -> ReceivedOperation:
    try:
        return decode_json(raw, BatchOperation)
    except Problem:
        return raw


def summarize(received: ReceivedOperation) -> OperationSummary | BatchOperation:
    """Return the `op` and `key` fields of an operation, even if the rest of the operation is invalid."""
    if isinstance(received, BatchOperation):
        return received
    try:
        return decode_json(received, OperationSummary)
    except Problem:
        return OperationSummary()


def parse_operation(
    received: ReceivedOperation, params: QueryParams, value_bytes_max: int
) -> tuple[bytes, AtomicOperation]:
    """Validate one operation of a batch, and return it with its key. Raises BadRequest."""
    operation = received if isinstance(received, BatchOperation) else decode_json(received, BatchOperation)
    key = validation.key(operation.key.encode())
    level = params.level
    if operation.op in CHANGE_NAMES:
        change = parse_atomic(operation, level, value_bytes_max)
        check_weak_change(change.action, params)
        return key, change
    if not operation.by is operation.min is operation.max is UNSET:
        reject_fields(operation, tuple(INCR.integers))
    if operation.op == "get":
        reject_fields(operation, (*_PUT_ONLY_FIELDS, "if_match", "create"))
        fence = parse_fence_field(operation, level)
        if params.max_staleness_s is not None:
            validation.reject_with_bound(fence=fence)
        return key, AtomicOperation(GetAction(), fence=fence)
    if operation.op == "delete":
        reject_fields(operation, _PUT_ONLY_FIELDS)
        action = SetAction(None)
    else:
        value = parse_value(operation.value, operation.value_base64, value_bytes_max)
        action = SetAction(value, _valid_content_type(operation.content_type or DEFAULT_CONTENT_TYPE))
    if operation.if_match is operation.create is operation.ttl is operation.fence is UNSET:  # This is a bulk load.
        return key, AtomicOperation(action)
    condition = validation.condition(parse_condition(operation), level)
    fence = parse_fence_field(operation, level)
    return key, AtomicOperation(
        action, condition, None, fence, 0 if operation.ttl is UNSET else parse_ttl(operation.ttl)
    )
