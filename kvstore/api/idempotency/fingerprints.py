"""Detects retries by comparing a request's fingerprint (a hash) with the one stored for its idempotency key.

All backends use `fingerprint()`. It hashes only what the caller sent and what determines the effect of the write. It
leaves out node settings, Python names, and delivery options (consistency level, r, w, timeout).

A second fingerprint, in the format of older releases (legacy.py), is always stored too, because older releases that
share the store compare only that one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from hashlib import blake2b
from typing import assert_never

from msgspec import UNSET, Struct, msgpack

from kvstore import values
from kvstore.api.idempotency import legacy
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


def fingerprint(kind: str, *parts: object) -> bytes:
    """Hash a request. Each part must be None, a boolean, a number, text, bytes, or a sequence of such values."""
    return bytes([VERSION]) + blake2b(msgpack.encode((kind, parts)), digest_size=16).digest()


def atomic_write_fingerprint(
    edits: Iterable[tuple[bytes, AtomicOperation]], preconditions: legacy.Preconditions | None = None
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


def http_request_fingerprint(request: legacy.HttpRequest) -> bytes:
    """Return the hash that identifies a retry of a cluster's batch, prefix delete, lock, election or vote call."""
    method, path, lock_token, page, body = request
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
    if isinstance(operation, values.Put | values.Append):
        content_type = operation.content_type or DEFAULT_CONTENT_TYPE
        name = "put" if isinstance(operation, values.Put) else "append"
        return name, operation.key, fence, condition, operation.value, content_type, operation.ttl
    assert_never(operation)


class FingerprintMatch(Enum):
    """Whether a request is a retry of the earlier request that used the same idempotency key."""

    SAME = auto()
    DIFFERENT = auto()
    UNSURE = auto()
    """It is unknown whether the request is a retry.

    Another release stored the earlier request's hash, and computed it from information that this process lacks.
    """


class Fingerprints(Struct, frozen=True):
    """The hashes of one request, in the current format and in that of older releases, used to detect a retry."""

    versioned: bytes
    """The hash of the request in the current format, as `fingerprint()` computes it."""
    legacy: bytes
    """The hash that an older release computes for the request, if it has the same settings as this process."""
    other_legacy: Callable[[], Iterable[bytes]] = tuple
    """A function that returns the hashes that an older release computes for the request if it has other settings."""
    is_exhaustive: bool = True
    """False if an older release may compute a hash for this request that is in neither `legacy` nor `other_legacy`."""

    def match(self, stored_versioned: bytes, stored_legacy: bytes) -> FingerprintMatch:
        """Return whether the request is a retry, by comparing it with the hashes stored under its idempotency key.

        `stored_versioned` is empty if an older release stored them.
        """
        if stored_versioned == self.versioned or stored_legacy == self.legacy:
            return FingerprintMatch.SAME
        if stored_versioned[:1] == self.versioned[:1]:
            return FingerprintMatch.DIFFERENT
        if stored_legacy in self.other_legacy():
            return FingerprintMatch.SAME
        return FingerprintMatch.DIFFERENT if self.is_exhaustive else FingerprintMatch.UNSURE

    def require_same(self, stored_versioned: bytes, stored_legacy: bytes) -> None:
        """Raise BadRequest if the idempotency key was used for another request, or OutcomeUnknown if unsure."""
        match = self.match(stored_versioned, stored_legacy)
        if match is FingerprintMatch.UNSURE:
            raise incomparable_record_error()
        if match is FingerprintMatch.DIFFERENT:
            raise BadRequest(KEY_REUSED_DETAIL, code="idempotency-key-reused")


def incomparable_record_error() -> OutcomeUnknown:
    """Return the error for a request that cannot be compared with the record stored under its idempotency key."""
    return OutcomeUnknown(
        "Outcome unknown: an older release recorded a request with this idempotency key, and that record cannot be "
        "compared with this request. Nothing was written now, but the first request may have been applied. "
        "Read the data before you retry.",
        code="idempotency-key-reused",
    )
