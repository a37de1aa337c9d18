"""Decodes the response to a batch.

Import this module only where a batch is sent, so that single-key commands start without it.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated

import msgspec

from kvstore.backends.cluster.encoding.responses import batch_result_of, error_of_fields, receipt_of
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.store import BatchResults
from kvstore.values import BatchStep, Get, Receipt, Written


class _AppliedWrite(msgspec.Struct, gc=False):
    """The result of a put or a delete that succeeded. The result of a failure does not fit this type."""

    status: Annotated[int, msgspec.Meta(lt=400)]
    version: str
    acks: int


class _AppliedWrites(msgspec.Struct, gc=False):
    """The response to a batch that has only writes, all of which succeeded."""

    results: list[_AppliedWrite]


_decode_applied_writes = msgspec.json.Decoder(_AppliedWrites).decode


def decode(operations: Sequence[BatchStep], has_values: bool, response: NodeResponse) -> BatchResults:
    """Return the result or the error of each operation of a batch. Puts and deletes have no values."""
    receipt = receipt_of(response.headers)
    if not has_values:  # A typed decoder is several times faster than dictionaries.
        with suppress(msgspec.DecodeError, RecursionError):
            return _written(operations, _decode_applied_writes(response.body).results, receipt or Receipt())
    results: BatchResults = []
    for operation, result in zip(operations, response.json()["results"], strict=True):
        is_read = isinstance(operation, Get)
        if result["status"] < 400:
            results.append(batch_result_of(operation, result, receipt))
        elif is_read and result["status"] == 404:
            results.append(None)
        else:
            results.append(error_of_fields(result["status"], result, {}, is_read))
    return results


def _written(operations: Sequence[BatchStep], writes: list[_AppliedWrite], receipt: Receipt) -> BatchResults:
    level = receipt.level or ""
    replicas = receipt.n or 0
    return [
        Written(operation.key, write.version, level, write.acks, replicas, receipt)
        for operation, write in zip(operations, writes, strict=True)
    ]
