"""Encodes batches and transactions as request bodies.

Import this module only where a batch or a transaction is sent, so that single-key commands start without it.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Sequence
from typing import Any, TypeVar, cast

import msgspec
from msgspec import UNSET

from kvstore.api import paths
from kvstore.api.durations import duration_text
from kvstore.api.operation_json import BatchBody, BatchOperation, TxnBody, TxnComparison, TxnOperation
from kvstore.backends.arguments import to_bytes, ttl_seconds
from kvstore.backends.cluster.encoding.requests import JSON, WITH_VALUE, fence_text, query_of, specific_fields
from kvstore.backends.cluster.node_request import Request
from kvstore.backends.store import CallOptions
from kvstore.values import Compare, Delete, Fence, Get, Put, TxnStep

_CONTROL_BYTES = bytes(set(range(32)) - set(b"\b\t\n\f\r"))
"""The control characters that JSON writes as six bytes each."""
_SHORT_VALUE_BYTES = 1_024
"""A text value up to this size is always sent as text, because base64 could save little."""
_OLDER_BODY_BYTES_MAX = 16 << 20
"""The largest batch body that nodes of older releases accept."""

OperationT = TypeVar("OperationT", bound=BatchOperation)
_ValueSetter = Callable[[BatchOperation, bytes], None]

# The hook turns an instance of a subclass of str, which a caller may pass as a key, into a plain string.
_encode = msgspec.json.Encoder(enc_hook=str.__str__).encode


def transaction_of(compare: Sequence[Compare], steps: Sequence[TxnStep], options: CallOptions) -> Request:
    """Build the request for a transaction. A read-only transaction is marked as safe to retry. Raises TooLarge."""
    from kvstore.api.size_limits import check_sent  # noqa: PLC0415 - slow to import, and batches do not need it

    values = (getattr(part, "value", None) for part in (*compare, *steps))
    check_sent(sum(len(to_bytes(value)) for value in values if value is not None))
    operations = tuple(_operation_json(TxnOperation, step, _set_shortest_value) for step in steps)
    body = _encode(TxnBody(tuple(map(_comparison_json, compare)), operations))
    only_reads = all(isinstance(step, Get) for step in steps)
    lowest_key = min([part.key for part in (*compare, *steps)], default="").encode()
    return Request("POST", paths.TXN, query_of(options), JSON, body, only_reads, routing_key=lowest_key)


def batch_body(operations: Sequence[TxnStep]) -> bytes:
    """Encode the body of a batch request.

    A node recognizes a retried batch by a hash of the body, so clients of all releases should encode a batch
    identically. Like older clients, this function therefore sends every valid UTF-8 value as text. It switches such
    values to base64 only if the body would otherwise be too large for an older node.
    """
    shortest = [_operation_json(BatchOperation, step, _set_shortest_value) for step in operations]
    body = _encode(BatchBody(shortest))
    if len(body) > _OLDER_BODY_BYTES_MAX:  # The older encoding is never shorter.
        return body
    if all(item.value_base64 is UNSET or len(item.value_base64) <= _SHORT_VALUE_BYTES for item in shortest):
        return body  # The two encodings differ only for long values.
    older = _encode(BatchBody([_operation_json(BatchOperation, step, _set_value) for step in operations]))
    return older if len(older) <= _OLDER_BODY_BYTES_MAX else body


def _operation_json(json_type: type[OperationT], step: TxnStep, set_value: _ValueSetter) -> OperationT:
    """Convert an operation of the Python API to its JSON form."""
    if type(step) is Put and not step.keep_ttl:  # This is the most frequent operation, and it has no specific fields.
        operation = json_type("put", step.key)
    else:
        operation = json_type(cast(Any, type(step).__name__.lower()), step.key, **cast(Any, specific_fields(step)))
    if isinstance(step.fence, Fence):
        operation.fence = fence_text(step.fence)
    if isinstance(step, WITH_VALUE):
        set_value(operation, step.value if type(step.value) is bytes else to_bytes(step.value))
        if step.content_type is not None:
            operation.content_type = step.content_type
        if (ttl_s := ttl_seconds(step)) is not None:
            operation.ttl = duration_text(ttl_s)
    elif isinstance(step, Get):
        return operation
    elif not isinstance(step, Delete) and (ttl_s := ttl_seconds(step)) is not None:
        operation.ttl = duration_text(ttl_s)
    if step.if_match is None:
        operation.create = True
    elif isinstance(step.if_match, str):
        operation.if_match = step.if_match
    return operation


def _comparison_json(comparison: Compare) -> TxnComparison:
    """Convert a validated comparison of the Python API to its JSON form."""
    if comparison.value is not None:
        with_value = TxnComparison(comparison.key)
        _set_shortest_value(with_value, to_bytes(comparison.value))
        return with_value
    if comparison.version == "*":
        return TxnComparison(comparison.key, exists=True)
    return TxnComparison(comparison.key, version=cast("str | None", comparison.version))


def _set_value(target: BatchOperation | TxnComparison, value: bytes) -> None:
    """Store a value in a JSON object, as text if it is valid UTF-8, and in base64 otherwise."""
    try:
        target.value = value.decode()
    except UnicodeDecodeError:
        target.value_base64 = b64encode(value).decode()


def _set_shortest_value(target: BatchOperation | TxnComparison, value: bytes) -> None:
    """Store a value in a JSON object. Text with many control characters, such as zero bytes, is shorter in base64."""
    if len(value) > _SHORT_VALUE_BYTES and _escape_bytes(value) > len(value) // 3:
        target.value_base64 = b64encode(value).decode()
    else:
        _set_value(target, value)


def _escape_bytes(value: bytes) -> int:
    """Return how many bytes JSON adds for the control characters in a value that is sent as text."""
    return 5 * (len(value) - len(value.translate(None, _CONTROL_BYTES)))
