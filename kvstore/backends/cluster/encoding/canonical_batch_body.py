"""Encodes the body of a batch. The bytes must never change, because stored fingerprints of batches are their hashes."""

from collections.abc import Sequence

from kvstore.api.bodies.operation_json import BatchBody, BatchOperation
from kvstore.backends.cluster.encoding.operation_bodies import (
    encode,
    operation_json,
    set_shortest_value,
    set_text_value,
)
from kvstore.values import TxnStep

_TEXT_BODY_BYTES_MAX = 16 << 20
"""The size above which a body uses base64 wherever that is shorter."""


def batch_body(operations: Sequence[TxnStep]) -> bytes:
    """Encode the body of a batch request.

    Every valid UTF-8 value is sent as text, unless the body would then be larger than _TEXT_BODY_BYTES_MAX.
    """
    if sum(len(getattr(step, "value", b"")) for step in operations) <= _TEXT_BODY_BYTES_MAX:
        body = encode(BatchBody([operation_json(BatchOperation, step, set_text_value) for step in operations]))
        if len(body) <= _TEXT_BODY_BYTES_MAX:
            return body
    return encode(BatchBody([operation_json(BatchOperation, step, set_shortest_value) for step in operations]))
