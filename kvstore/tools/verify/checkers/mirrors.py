"""The mirror checker, which tests that reads keep their bound, never go back, and return only written values.

The reads of one process come from one mirror. Keys must be absent at the start, and never get the same value twice.
An absent key has no version, so any delete that may have taken effect late enough explains it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import structs

from kvstore.tools.verify.describe import describe_value
from kvstore.tools.verify.history import History, Operation, OperationKind, group_by, sort_by_invocation, version_number
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "mirror"
STRONG_WRITES: Final = (OperationKind.PUT, OperationKind.DELETE, OperationKind.CAS, OperationKind.FENCED_PUT)
WEAK_WRITES: Final = (OperationKind.WEAK_PUT, OperationKind.WEAK_DELETE)
ROUNDING_S: Final = 2e-6
"""A history has its times in whole microseconds."""

Violation = tuple[str, list[Operation]]
"""The end of a sentence that begins "A mirror of KEY", and the operations that demonstrate it."""


def check(history: History) -> CheckResult:
    """Report the first violation of each mirror on each key. The result is undecided if no read tested a bound."""
    reads = [read for read in history.of_kinds(OperationKind.MIRROR_READ) if read.is_ok]
    writes = history.by_key(*STRONG_WRITES, *WEAK_WRITES)
    series = group_by(reads, lambda read: (read.process, read.key))
    findings = []
    for (_, key), operations in series.items():
        if violation := next(_violations(operations, writes.get(key, ())), None):
            findings.append(
                Finding(NAME, key, f"A mirror of {key!r} {violation[0]}.", sort_by_invocation(violation[1]))
            )
    if not findings and not any(_is_due(write, read) for read in reads for write in writes.get(read.key, ())):
        return make_result(NAME, (), (), notes=["no mirror answered a read that had to reflect a write"])
    return make_result(NAME, findings, series.values(), keys=len({key for _, key in series}))


def _violations(reads: Sequence[Operation], writes: Sequence[Operation]) -> Iterator[Violation]:
    """Follow one mirror's reads of one key, keeping the writes that can explain its state. None is the first state."""
    sources: list[Operation | None] = [None]
    last_value: Operation | None = None
    previous: list[Operation] = []
    for read in reads:
        returned = f"returned {describe_value(read.result)}"
        attempts = [
            write for write in writes if write.argument == read.result and write.invoked < (read.completed or 0)
        ]
        candidates: list[Operation | None] = [write for write in attempts if write.may_have_applied]
        if read.result is None:
            candidates.append(None)
        elif not candidates:
            reason = "came from a rejected write" if attempts else "no client had written"
            yield f"{returned}, which {reason}", [*attempts, read]
        elif not (candidates := [_with_version(each, read) for each in candidates if each and _may_match(each, read)]):
            yield f"{returned} with the version {read.version}, which its write did not have", [*attempts, read]
        for write in (write for write in writes if _is_due(write, read)):
            if not (candidates := [each for each in candidates if not _precedes(each, write)]):
                age = f"{read.start - (write.end or 0):.3f} s earlier"
                bound = f"its max_staleness is {read.extra['max_staleness']:g} s"
                problem = f"{returned}, although a newer write was acknowledged {age} and {bound}"
                yield problem, [*(each for each in attempts if each is not write), write, read]
        if last_value is not None:  # A delete with an unknown outcome cannot take a key back to a value that it had.
            was_deleted = previous[-1].result is None
            candidates = [
                each for each in candidates if not (_precedes(each, last_value) or (was_deleted and each == last_value))
            ]
        if not (sources := [each for each in candidates if not all(_precedes(each, source) for source in sources)]):
            yield f"went back to an older state, and {returned}", [*attempts, *previous, read]
        previous = [*(each for each in previous if each.result != read.result), read][-2:]
        if read.result is not None:
            last_value = sources[0] if len(sources) == 1 else None


def _is_due(write: Operation, read: Operation) -> bool:
    """Return whether the read must reflect the write."""
    limit_s: float = read.start - read.extra["max_staleness"] - ROUNDING_S
    return write.is_ok and write.kind in STRONG_WRITES and write.end is not None and write.end < limit_s


def _may_match(write: Operation, read: Operation) -> bool:
    written, seen = version_number(write.version), version_number(read.version)
    return written is None or seen is None or written == seen


def _with_version(write: Operation, read: Operation) -> Operation:
    """Add the version that a read has revealed, which a write with an unknown outcome lacks."""
    return write if version_number(read.version) is None else structs.replace(write, version=read.version)


def _precedes(first: Operation | None, second: Operation | None) -> bool:
    """Return whether one write certainly took effect before another."""
    if first is None or second is None:
        return second is not None
    versions = version_number(first.version), version_number(second.version)
    if versions[0] and versions[1] and versions[0] < versions[1]:
        return True
    are_strong = first.kind in STRONG_WRITES and second.kind in STRONG_WRITES
    return are_strong and first.completed is not None and first.completed < second.invoked
