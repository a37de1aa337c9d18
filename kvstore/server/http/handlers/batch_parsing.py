"""Module."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec import UNSET, Raw, Struct

from kvstore.api import validation
from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.operation_json import BatchBody, BatchOperation
from kvstore.cluster.model.requests import (
    ReadRequest,
    WriteRequest,
)
from kvstore.server.http.handlers.operation_fields import parse_condition, parse_fence_field, parse_value, reject_fields
from kvstore.server.http.parsing.bodies import decode_json, reject_duplicate_fields
from kvstore.server.http.parsing.json_outline import outline_of
from kvstore.server.http.parsing.parameters import QueryParams, parse_ttl
from kvstore.server.http.responses.response import (
    Problem,
)

FAST_PARSE_BYTES_MAX = 1 << 20
"""A larger body is not held three times for the sake of speed."""


class RawBatchBody(Struct, forbid_unknown_fields=True):
    """The request's body. Operations are parsed one by one, so that a bad one leaves the others alone."""

    operations: list[Raw]


ReceivedOperation = BatchOperation | Raw
"""An operation of a body: as it was read, or still to be."""
_decode_batch = msgspec.json.Decoder(BatchBody).decode
_encode = msgspec.json.Encoder().encode
_PUT_ONLY_FIELDS = ("value", "value_base64", "content_type", "ttl")


class OperationSummary(Struct):
    """What of an operation that can't be carried out is still told of it."""

    op: Any = None
    key: Any = None


def parse_batch(body: bytes) -> Sequence[ReceivedOperation]:
    """The operations of a batch, each still to be checked. Raises BadRequest bad-json or too-large."""
    decoded = _parse_fast(body) if len(body) <= FAST_PARSE_BYTES_MAX else None
    outline = outline_of(body)
    operations = decode_json(body, RawBatchBody).operations if decoded is None else decoded
    validation.operations(len(operations))
    if decoded is None:
        reject_duplicate_fields(outline)
    return operations


def _parse_fast(body: bytes) -> Sequence[ReceivedOperation] | None:
    """The operations, where all are well formed and no field stands twice; None where that is not certain.

    Each text of a JSON has two quotes, and where nothing is escaped there are no others: a body of as many quotes as
    what was read of it has no field that was read over.
    """
    if b"\\" in body:
        return None
    try:
        batch = _decode_batch(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
    return batch.operations if _encode(batch).count(b'"') == body.count(b'"') else None


def summarize(received: ReceivedOperation) -> OperationSummary:
    """What the operation says that it is, whatever else is wrong with it."""
    if isinstance(received, BatchOperation):
        return OperationSummary(received.op, received.key)
    try:
        return decode_json(received, OperationSummary)
    except Problem:
        return OperationSummary()


def parse_operation(
    received: ReceivedOperation, params: QueryParams, value_bytes_max: int
) -> ReadRequest | WriteRequest:
    """The request that the operation stands for. Raises BadRequest."""
    operation = received if isinstance(received, BatchOperation) else decode_json(received, BatchOperation)
    key = validation.key(operation.key.encode())
    if operation.op == "get":
        reject_fields(operation, (*_PUT_ONLY_FIELDS, "if_match", "create"))
        return ReadRequest(
            key, params.level, params.reads_needed, params.timeout_s, parse_fence_field(operation, params.level)
        )
    if operation.op == "delete":
        reject_fields(operation, _PUT_ONLY_FIELDS)
        value = None
        content_type = ""
    else:
        value = parse_value(operation.value, operation.value_base64, value_bytes_max)
        content_type = validation.content_type(operation.content_type or DEFAULT_CONTENT_TYPE)
    level = params.level
    needed = params.writes_needed
    timeout_s = params.timeout_s
    if operation.if_match is operation.create is operation.ttl is operation.fence is UNSET:  # as nearly always
        return WriteRequest(key, value, content_type, level, needed, timeout_s)
    condition = validation.condition(parse_condition(operation), level)
    fence = parse_fence_field(operation, level)
    ttl_ms = 0 if operation.ttl is UNSET else parse_ttl(operation.ttl)
    return WriteRequest(key, value, content_type, level, needed, timeout_s, condition, ttl_ms, fence)
