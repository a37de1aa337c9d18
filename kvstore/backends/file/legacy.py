"""The validation order and the fingerprints that a file must keep, because older releases may share it."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from kvstore import values
from kvstore.api import limits
from kvstore.api.idempotency import legacy
from kvstore.api.idempotency.fingerprints import Fingerprints
from kvstore.api.rules import validation
from kvstore.backends.arguments import to_bytes, ttl_seconds
from kvstore.backends.local_ops import BatchItem, ValidatedOp, parse_condition, validate_operation
from kvstore.cluster.model.consistency import Level
from kvstore.errors import KvstoreError


def validate_file_operation(operation: values.TxnStep, level: Level) -> ValidatedOp:
    """Validate an operation like validate_operation(), but check its fields in the order that the file backend uses.

    The order decides which error an invalid operation gets. Older releases include that error in the hash that
    identifies a retried batch, so neither function may change its order.
    """
    try:
        return validate_operation(operation, level)
    except KvstoreError as error:
        last_checked = error
    validation.key(operation.key.encode())
    if isinstance(operation, values.Put):
        validation.value_size(len(to_bytes(operation.value)), limits.VALUE_BYTES_MAX)
        validation.content_type(operation.content_type or limits.DEFAULT_CONTENT_TYPE)
        if (ttl_s := ttl_seconds(operation)) is not None:
            validation.ttl_ms(ttl_s * 1000)
    if not isinstance(operation, values.Get):
        validation.condition(parse_condition(operation.if_match), level)
    raise last_checked


def with_legacy_fingerprints(versioned: bytes, items: Sequence[BatchItem], level: Level) -> Fingerprints:
    """Combine a request's hash with the hashes that older releases compute for it, one per consistency level.

    The hashes show whether a reused idempotency key belongs to the same put, delete or batch.
    """
    at_level = partial(legacy.file_operations, items)
    # The legacy fingerprint includes the error of each invalid operation. An older release may have found a different
    # error, because it ran the checks in another order or at another consistency level.
    has_errors = any(isinstance(item, KvstoreError) for item in items)
    return Fingerprints(versioned, at_level(level.value), lambda: map(at_level, legacy.LEVELS), not has_errors)
