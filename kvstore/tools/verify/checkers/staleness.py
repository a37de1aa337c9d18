"""The rule of a staleness bound, which mirrors and bounded reads share.

A read must not return anything older than a strong write that was acknowledged more than the bound before it began.
Keys must be absent at the start, and never get the same value twice. An absent key has no version, so any delete that
may have taken effect late enough explains it.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec import structs

from kvstore.tools.verify.describe import describe_value
from kvstore.tools.verify.history import Operation, OperationKind, version_number

STRONG_WRITES: Final = (OperationKind.PUT, OperationKind.DELETE, OperationKind.CAS, OperationKind.FENCED_PUT)
WRITES: Final = (*STRONG_WRITES, OperationKind.WEAK_PUT, OperationKind.WEAK_DELETE)
ROUNDING_S: Final = 2e-6
"""A history has its times in whole microseconds."""

Source = Operation | None
"""The write that produced a state of a key. None stands for the key's first state."""


class Violation(NamedTuple):
    predicate: str
    """The end of a sentence whose subject is the reader, such as "A mirror of KEY"."""
    operations: list[Operation]


class Bound(NamedTuple):
    seconds: float
    description: str


def requested_bound(read: Operation) -> Bound:
    seconds = read.extra["max_staleness"]
    return Bound(seconds, f"its max_staleness is {seconds:g} s")


def writes_of_result(read: Operation, writes: Sequence[Operation]) -> list[Operation]:
    """Return the writes that tried to store what the read returned, and began before it ended."""
    return [write for write in writes if write.argument == read.result and write.invoked < (read.completed or 0)]


def find_sources(
    read: Operation, writes: Sequence[Operation], bound: Bound, expired: Sequence[Operation] = ()
) -> list[Source] | Violation:
    """Return the writes that can explain the read within the bound, or the violation if there is none.

    `expired` has the puts whose values may have expired, which explain an absent key as a delete does.
    """
    returned = f"returned {describe_value(read.result)}"
    attempts = writes_of_result(read, writes)
    sources: list[Source] = [write for write in attempts if write.may_have_applied]
    if read.result is None:
        sources += [None, *expired]
    elif not sources:
        reason = "came from a rejected write" if attempts else "no client had written"
        return Violation(f"{returned}, which {reason}", [*attempts, read])
    elif not (sources := [_with_version(each, read) for each in sources if each and _may_match(each, read)]):
        return Violation(f"{returned} with the version {read.version}, which its write did not have", [*attempts, read])
    for write in (write for write in writes if is_due(write, read, bound)):
        if not (sources := [each for each in sources if not precedes(each, write)]):
            age = f"{read.start - (write.end or 0):.3f} s earlier"
            problem = f"{returned}, although a newer write was acknowledged {age} and {bound.description}"
            return Violation(problem, [*(each for each in attempts if each is not write), write, read])
    return sources


def is_due(write: Operation, read: Operation, bound: Bound) -> bool:
    """Return whether the read must reflect the write."""
    limit_s = read.start - bound.seconds - ROUNDING_S
    return write.is_ok and write.kind in STRONG_WRITES and write.end is not None and write.end < limit_s


def _may_match(write: Operation, read: Operation) -> bool:
    written, seen = version_number(write.version), version_number(read.version)
    return written is None or seen is None or written == seen


def _with_version(write: Operation, read: Operation) -> Operation:
    """Add the version that a read has revealed, which a write with an unknown outcome lacks."""
    return write if version_number(read.version) is None else structs.replace(write, version=read.version)


def precedes(first: Source, second: Source) -> bool:
    """Return whether one write certainly took effect before another."""
    if first is None or second is None:
        return second is not None
    versions = version_number(first.version), version_number(second.version)
    if versions[0] and versions[1] and versions[0] < versions[1]:
        return True
    are_strong = first.kind in STRONG_WRITES and second.kind in STRONG_WRITES
    return are_strong and first.completed is not None and first.completed < second.invoked
