"""Encodes the body of a batch byte for byte as older clients do, and within the size that older nodes accept."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET

from kvstore.api.operation_json import BatchBody, BatchOperation
from kvstore.backends.cluster.encoding.operation_bodies import (
    SHORT_VALUE_BYTES,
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
    shortest = [operation_json(BatchOperation, step, set_shortest_value) for step in operations]
    body = encode(BatchBody(shortest))
    if len(body) > _OLDER_BODY_BYTES_MAX:  # The older encoding is never shorter.
        return body
    if all(item.value_base64 is UNSET or len(item.value_base64) <= SHORT_VALUE_BYTES for item in shortest):
        return body  # The two encodings differ only for long values.
    older = encode(BatchBody([operation_json(BatchOperation, step, set_text_value) for step in operations]))
    return older if len(older) <= _OLDER_BODY_BYTES_MAX else body
