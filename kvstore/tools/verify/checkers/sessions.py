"""The session checker, which tests the guarantees read-your-writes and monotonic reads.

It checks reads of any consistency level whose invocation has the field `claims`, a list of `monotonic-reads` and
`read-your-writes`. A session consists of one process's operations on one key. The checker compares versions, so reads
and writes must record theirs. An absent key counts as older than every version, unless the key may have been deleted.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import UNSET

from kvstore.tools.verify.checkers.linearizability.translation import WRITES, written_value
from kvstore.tools.verify.history import History, Operation, OperationKind, group_by, version_number
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "session"
MONOTONIC_READS: Final = "monotonic-reads"
READ_YOUR_WRITES: Final = "read-your-writes"
DELETED: Final = 1 << 64
"""The version number assumed for a read that found no key, if the key may have been deleted.

It is above every real version, so such a read never counts as stale.
"""


def has_claims(operation: Operation) -> bool:
    return "claims" in operation.extra


def check(history: History) -> CheckResult:
    """Check read-your-writes and monotonic reads for each client whose reads are recorded with those guarantees."""
    operations = history.of_kinds(OperationKind.READ, OperationKind.WEAK_READ, *WRITES)
    deleted = {op.key for op in operations if op.kind in WRITES and (written_value(op) is None or "ttl" in op.extra)}
    sessions = group_by(operations, lambda op: (op.process, op.key)).values()
    claiming = [session for session in sessions if any(map(has_claims, session))]
    findings = [finding for session in claiming for finding in _findings(session, session[0].key in deleted)]
    return make_result(NAME, findings, claiming)


def _findings(operations: Sequence[Operation], may_be_deleted: bool) -> Iterable[Finding]:
    newest_read: Operation | None = None
    newest_write: Operation | None = None
    read_rank = write_rank = -1
    for op in operations:
        rank = _version_rank(op, may_be_deleted)
        if not op.is_ok or rank is None:
            continue
        if op.kind in WRITES:
            if rank >= write_rank:
                newest_write = op
                write_rank = rank
            continue
        claims = op.extra.get("claims", ())
        description = f"Process {op.process} read version {op.version} of {op.key!r}"
        if MONOTONIC_READS in claims and newest_read is not None and rank < read_rank:
            message = f"{description} after it had read version {newest_read.version}, which is newer."
            yield Finding(NAME, op.key, message, (newest_read, op))
        if READ_YOUR_WRITES in claims and newest_write is not None and rank < write_rank:
            message = f"{description} after it had written version {newest_write.version} itself, which is newer."
            yield Finding(NAME, op.key, message, (newest_write, op))
        if rank != DELETED and rank >= read_rank:
            newest_read = op
            read_rank = rank


def _version_rank(operation: Operation, may_be_deleted: bool) -> int | None:
    """Return the version that an operation read or wrote as a comparable number, or None if none was recorded."""
    is_absent = operation.version is None or (operation.version is UNSET and operation.result is None)
    if is_absent and operation.kind not in WRITES:
        return DELETED if may_be_deleted else -1
    return version_number(operation.version)
