"""Encodes transactions, and the operations of batches, as JSON.

Import this module only where a batch or a transaction is sent, so that single-key commands start without it.
"""

from base64 import b64encode
from collections.abc import Callable, Sequence
from typing import Any, cast

import msgspec

from kvstore.api import paths
from kvstore.api.bodies.operation_json import BatchOperation, TxnBody, TxnComparison, TxnOperation
from kvstore.api.operations import spec_of
from kvstore.api.parsers.durations import duration_text
from kvstore.api.rules.size_limits import check_sent
from kvstore.backends.arguments import to_bytes, ttl_seconds
from kvstore.backends.cluster.encoding.requests import JSON, fence_text, query_of, specific_fields
from kvstore.backends.cluster.node_request import Request
from kvstore.backends.store import CallOptions
from kvstore.values import Compare, Fence, Get, Put, TxnStep

_CONTROL_BYTES = bytes(set(range(32)) - set(b"\b\t\n\f\r"))
"""The control characters that JSON writes as six bytes each."""
SHORT_VALUE_BYTES = 1_024
"""A text value up to this size is always sent as text, because base64 could save little."""

_ValueSetter = Callable[[BatchOperation, bytes], None]

# The hook turns an instance of a subclass of str, which a caller may pass as a key, into a plain string.
encode = msgspec.json.Encoder(enc_hook=str.__str__).encode


def transaction_of(compare: Sequence[Compare], steps: Sequence[TxnStep], options: CallOptions) -> Request:
    """Build the request for a transaction. A read-only transaction is marked as safe to retry. Raises TooLarge."""
    parts = (*compare, *steps)
    check_sent(sum([len(to_bytes(value)) for part in parts if (value := getattr(part, "value", None)) is not None]))
    operations = tuple([operation_json(TxnOperation, step, set_shortest_value) for step in steps])
    body = encode(TxnBody(tuple(map(_comparison_json, compare)), operations))
    only_reads = all(isinstance(step, Get) for step in steps)
    lowest_key = min([part.key for part in parts], default="").encode()
    headers = {**JSON, paths.REGISTRATION: "true"} if options.is_registration else JSON
    return Request("POST", paths.TXN, query_of(options), headers, body, only_reads, routing_key=lowest_key)


def operation_json[OperationT: BatchOperation](
    json_type: type[OperationT], step: Any, set_value: _ValueSetter
) -> OperationT:
    """Convert an operation of the Python API to its JSON form."""
    if type(step) is Put and step == Put(step.key, step.value):  # The puts of a bulk load have no options.
        operation = json_type("put", step.key)
        set_value(operation, to_bytes(step.value))
        return operation
    spec = spec_of(step)
    operation = json_type(cast(Any, spec.name), step.key, **specific_fields(spec, step))
    if isinstance(step.fence, Fence):
        operation.fence = fence_text(step.fence)
    if spec.has_value:
        set_value(operation, to_bytes(step.value))
        if not spec.media_type and step.content_type is not None:
            operation.content_type = step.content_type
    elif isinstance(step, Get):
        return operation
    if (ttl_s := ttl_seconds(step)) is not None:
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
        set_shortest_value(with_value, to_bytes(comparison.value))
        return with_value
    if comparison.version == "*":
        return TxnComparison(comparison.key, exists=True)
    return TxnComparison(comparison.key, version=cast("str | None", comparison.version))


def set_text_value(target: BatchOperation | TxnComparison, value: bytes) -> None:
    """Store a value in a JSON object, as text if it is valid UTF-8, and in base64 otherwise."""
    try:
        target.value = value.decode()
    except UnicodeDecodeError:
        target.value_base64 = b64encode(value).decode()


def set_shortest_value(target: BatchOperation | TxnComparison, value: bytes) -> None:
    """Store a value in a JSON object. Text with many control characters, such as zero bytes, is shorter in base64."""
    if len(value) > SHORT_VALUE_BYTES and _escape_bytes(value) > len(value) // 3:
        target.value_base64 = b64encode(value).decode()
    else:
        set_text_value(target, value)


def _escape_bytes(value: bytes) -> int:
    """Return how many bytes JSON adds for the control characters in a value that is sent as text."""
    return 5 * (len(value) - len(value.translate(None, _CONTROL_BYTES)))
