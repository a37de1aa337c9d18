"""Decides whether a request is a retry of the one that an idempotency record was stored for.

The cluster, the file and etcd all use `fingerprint()`. It hashes only what the caller sent and what decides the effect
of the write. It leaves out node settings, Python names, and delivery options (consistency level, r, w, timeout).

Every record also carries the legacy fingerprint (legacy.py), because older releases that share the store compare
only that one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from hashlib import blake2b
from typing import NamedTuple

from msgspec import UNSET, msgpack

from kvstore import values
from kvstore.api.idempotency import legacy
from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.cluster.model.operations import AddAction, AppendAction, AtomicOperation, GetAction, SetAction, TouchAction
from kvstore.cluster.model.requests import ConditionKind
from kvstore.errors import BadRequest, OutcomeUnknown

VERSION = 1
"""The first byte of every fingerprint. Changing what is hashed needs a new version, and the old recipe must stay."""

_CONDITIONS = {
    ConditionKind.ALWAYS: "always",
    ConditionKind.IF_VERSION: "if-version",
    ConditionKind.IF_EXISTS: "if-exists",
    ConditionKind.IF_ABSENT: "if-absent",
}


def fingerprint(kind: str, *parts: object) -> bytes:
    """Hash a request. The parts must be built from None, booleans, numbers, text, bytes and sequences of those."""
    return bytes([VERSION]) + blake2b(msgpack.encode((kind, parts)), digest_size=16).digest()


def atomic_write_fingerprint(
    edits: Iterable[tuple[bytes, AtomicOperation]], preconditions: legacy.Preconditions | None = None
) -> bytes:
    """Fingerprint an atomic write. A single-key write equals the transaction that contains only that operation."""
    headers = preconditions and [sorted(one) if isinstance(one, frozenset) else one for one in preconditions]
    return fingerprint("edits", [_edit_fields(key, edit) for key, edit in edits], headers)


def batch_fingerprint(operations: Sequence[values.Operation]) -> bytes:
    """Fingerprint a batch on a file or an engine, including the operations that fail validation."""
    return fingerprint("batch", [*map(_operation_fields, operations)])


def prefix_delete_fingerprint(prefix: bytes, after: bytes | None) -> bytes:
    """Fingerprint one page of a prefix delete on a file or an engine."""
    return fingerprint("delete-prefix", prefix, after)


def http_request_fingerprint(request: legacy.HttpRequest) -> bytes:
    """Fingerprint a batch, prefix delete, lock, election or vote request to a cluster."""
    method, path, lock_token, page, body = request
    return fingerprint("http", method, ascii(path), ascii(lock_token), page, body)


def _edit_fields(key: bytes, edit: AtomicOperation) -> tuple[object, ...]:
    condition = _CONDITIONS[edit.condition.kind], edit.condition.version
    fence = None if edit.fence is None else (edit.fence.lock, edit.fence.number)
    return key, _action_fields(edit), condition, edit.equals, fence, edit.ttl_ms


def _action_fields(edit: AtomicOperation) -> tuple[object, ...]:
    match action := edit.action:
        case None:
            return ("compare",)
        case GetAction():
            return ("get",)
        case SetAction(value=None):
            return ("delete",)
        case SetAction():
            return "getset" if action.returns_old else "put", action.value, action.content_type, action.keeps_ttl
        case AddAction():
            return "incr", action.by, action.minimum, action.maximum
        case AppendAction():
            return "append", action.value, action.content_type
        case TouchAction():
            return ("touch",)


def _operation_fields(operation: values.Operation) -> tuple[object, ...]:
    # The fence number has not been validated yet, so it can be of any type or size.
    fence = (operation.fence.lock, str(operation.fence.fence)) if isinstance(operation.fence, values.Fence) else None
    if isinstance(operation, values.Get):
        return "get", operation.key, fence
    condition = () if operation.if_match is UNSET else (operation.if_match,)
    if isinstance(operation, values.Delete):
        return "delete", operation.key, fence, condition
    return (
        "put",
        operation.key,
        fence,
        condition,
        operation.value,
        operation.content_type or DEFAULT_CONTENT_TYPE,
        operation.ttl,
    )


class FingerprintMatch(Enum):
    """The result of comparing a request with an idempotency record."""

    SAME = auto()
    DIFFERENT = auto()
    UNSURE = auto()
    """Another release stored the record, and its fingerprint depends on something that is not known here."""


class Fingerprints(NamedTuple):
    """The fingerprints of one request."""

    versioned: bytes
    legacy: bytes
    """The fingerprint that an older release with this process's settings computes."""
    other_legacy: Callable[[], Iterable[bytes]] = tuple
    """Yields the fingerprints that an older release with other settings computes."""
    is_exhaustive: bool = True
    """False if an older release can compute a fingerprint for this request that is in neither of the two."""

    def match(self, stored_versioned: bytes, stored_legacy: bytes) -> FingerprintMatch:
        """Compare with a record. stored_versioned is empty if an older release wrote the record."""
        if stored_versioned == self.versioned or stored_legacy == self.legacy:
            return FingerprintMatch.SAME
        if stored_versioned[:1] == self.versioned[:1]:
            return FingerprintMatch.DIFFERENT
        if stored_legacy in self.other_legacy():
            return FingerprintMatch.SAME
        return FingerprintMatch.DIFFERENT if self.is_exhaustive else FingerprintMatch.UNSURE

    def require_same(self, stored_versioned: bytes, stored_legacy: bytes) -> None:
        """Raise BadRequest if the record belongs to another call, and OutcomeUnknown if that cannot be decided."""
        match = self.match(stored_versioned, stored_legacy)
        if match is FingerprintMatch.UNSURE:
            raise incomparable_record_error()
        if match is FingerprintMatch.DIFFERENT:
            detail = "This idempotency key came with another call, and nothing was done. Give each call one of its own."
            raise BadRequest(detail, code="idempotency-key-reused")


def incomparable_record_error() -> OutcomeUnknown:
    """Return the error for Match.UNSURE."""
    return OutcomeUnknown(
        "An older release recorded a request with this idempotency key, and that record cannot be compared with this "
        "request. Nothing was written now, but the first request may have been applied: read before you repeat it.",
        code="idempotency-key-reused",
    )
