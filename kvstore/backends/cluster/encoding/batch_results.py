"""Decodes the response to a batch.

Import this module only where a batch is sent, so that single-key commands start without it.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.backends.cluster.encoding.responses import batch_result_of, error_of_fields, receipt_of
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.store import BatchResults
from kvstore.values import BatchStep, Get


def decode(operations: Sequence[BatchStep], response: NodeResponse) -> BatchResults:
    """Return the result or the error of each operation of a batch."""
    receipt = receipt_of(response.headers)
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
