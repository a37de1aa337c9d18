"""Detects retries by comparing a request's fingerprint (a hash) with the one stored for its idempotency key.

All backends use `fingerprint()`. It hashes only what the caller sent and what determines the effect of the write. It
leaves out node settings, Python names, and delivery options (consistency level, r, w, timeout).

An idempotency record has two fields for the fingerprint, and both get the same value. Records that 0.6.0 or earlier
wrote have an obsolete 16-byte hash in the first field. Those of 0.1.0 have only that hash, so they cannot be compared.
The first field must not stay empty, because a node treats transactions with equal first fields as retries.
"""

from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import assert_never

from msgspec import UNSET, msgpack

from kvstore import values
from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.operations import fingerprint_fields
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.model.requests import ConditionKind
from kvstore.errors import BadRequest, OutcomeUnknown

VERSION = 1
"""The format version of a request fingerprint (the hash that identifies a retry), which is its first byte.

Hashing other fields needs a new version, and the old version must stay supported.
"""

KEY_REUSED_DETAIL = (
    "Idempotency key reused: it was already used for a different request. Nothing was done. "
    "Use a new idempotency key for each distinct request."
)
_CONDITIONS = {
    ConditionKind.ALWAYS: "always",
    ConditionKind.IF_VERSION: "if-version",
    ConditionKind.IF_EXISTS: "if-exists",
    ConditionKind.IF_ABSENT: "if-absent",
}

Preconditions = tuple[frozenset[int] | str | None, int | None, frozenset[int] | str | None]
"""The If-Match, If-Unmodified-Since and If-None-Match headers of a request that has more than one simple condition.

The date is always None in a request, but stored fingerprints include its position.
"""


def fingerprint(kind: str, *parts: object) -> bytes:
    """Hash a request. Each part must be None, a boolean, a number, text, bytes, or a sequence of such values."""
    return bytes([VERSION]) + blake2b(msgpack.encode((kind, parts)), digest_size=16).digest()


def atomic_write_fingerprint(
    edits: Iterable[tuple[bytes, AtomicOperation]], preconditions: Preconditions | None = None
) -> bytes:
    """Return the fingerprint (the hash that identifies a retry) of a single-key write or a transaction.

    A single-key write has the same fingerprint as a transaction that contains only that write.
    """
    headers = preconditions and [
        sorted(header) if isinstance(header, frozenset) else header for header in preconditions
    ]
    return fingerprint("edits", [_edit_fields(key, edit) for key, edit in edits], headers)


def batch_fingerprint(operations: Sequence[values.BatchStep]) -> bytes:
    """Return the hash that identifies a retry of a batch on a file or an external engine such as etcd.

    The hash includes any operations that fail validation.
    """
    return fingerprint("batch", [*map(_operation_fields, operations)])


def prefix_delete_fingerprint(prefix: bytes, after: bytes | None) -> bytes:
    """Return the hash that identifies a retry of one page of a prefix delete, on a file or an engine such as etcd."""
    return fingerprint("delete-prefix", prefix, after)


def http_request_fingerprint(method: str, path: str, lock_token: str | None, page: object, body: bytes) -> bytes:
    """Return the hash that identifies a retry of a cluster's batch, prefix delete, lock, election or vote call."""
    return fingerprint("http", method, ascii(path), ascii(lock_token), page, body)


def _edit_fields(key: bytes, edit: AtomicOperation) -> tuple[object, ...]:
    condition = _CONDITIONS[edit.condition.kind], edit.condition.version
    fence = None if edit.fence is None else (edit.fence.lock, edit.fence.number)
    action = ("compare",) if edit.action is None else fingerprint_fields(edit.action)
    return key, action, condition, edit.equals, fence, edit.ttl_ms


def _operation_fields(operation: values.BatchStep) -> tuple[object, ...]:
    # The fence number has not been validated yet, so it can be of any type or size.
    fence = (operation.fence.lock, str(operation.fence.fence)) if isinstance(operation.fence, values.Fence) else None
    if isinstance(operation, values.Get):
        return "get", operation.key, fence
    condition = () if operation.if_match is UNSET else (operation.if_match,)
    if isinstance(operation, values.Delete):
        return "delete", operation.key, fence, condition
    if isinstance(operation, values.Incr):
        return "incr", operation.key, fence, condition, str((operation.by, operation.min, operation.max)), operation.ttl
    if isinstance(operation, values.Patch):
        return "patch", operation.key, fence, condition, operation.value
    if isinstance(operation, values.Put | values.Append):
        content_type = operation.content_type or DEFAULT_CONTENT_TYPE
        name = "put" if isinstance(operation, values.Put) else "append"
        return name, operation.key, fence, condition, operation.value, content_type, operation.ttl
    assert_never(operation)


def require_same(request: bytes, stored: bytes) -> None:
    """Raise an error unless a request has the fingerprint that is stored under its idempotency key."""
    if stored != request:
        raise mismatch_error(request, stored)


def mismatch_error(request: bytes, stored: bytes) -> BadRequest | OutcomeUnknown:
    """Return BadRequest, or OutcomeUnknown if the stored fingerprint has another format and so may be the same."""
    if len(stored) == len(request) and stored[0] == VERSION:
        return BadRequest(KEY_REUSED_DETAIL, code="idempotency-key-reused")
    return OutcomeUnknown(
        "Outcome unknown: another release recorded a request with this idempotency key, and that record cannot be "
        "compared with this request. Nothing was written now, but the first request may have been applied. "
        "Read the data before you retry.",
        code="idempotency-key-reused",
    )
