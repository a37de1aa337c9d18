"""Encodes the body of a batch byte for byte as older clients do, and within the size that older nodes accept."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.api.bodies.operation_json import BatchBody, BatchOperation
from kvstore.backends.cluster.encoding.operation_bodies import (
    encode,
    operation_json,
    set_shortest_value,
    set_text_value,
)
from kvstore.values import TxnStep

_OLDER_BODY_BYTES_MAX = 16 << 20
"""The largest batch body that nodes of older releases accept."""


def batch_body(operations: Sequence[TxnStep]) -> bytes:
    """Encode the body of a batch request.

    A node recognizes a retried batch by a hash of the body, so clients of all releases should encode a batch
    identically. Like older clients, this function therefore sends every valid UTF-8 value as text. It switches such
    values to base64 only if the body would otherwise be too large for an older node.
    """
    if sum(len(getattr(step, "value", b"")) for step in operations) <= _OLDER_BODY_BYTES_MAX:
        older = encode(BatchBody([operation_json(BatchOperation, step, set_text_value) for step in operations]))
        if len(older) <= _OLDER_BODY_BYTES_MAX:
            return older
    return encode(BatchBody([operation_json(BatchOperation, step, set_shortest_value) for step in operations]))
