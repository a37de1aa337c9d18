"""The mirror checker, which tests that reads keep their bound, never go back, and return only written values.

The reads of one process come from one mirror. staleness.py has the rule of the bound.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.tools.verify.checkers.staleness import (
    WRITES,
    Source,
    Violation,
    find_sources,
    is_due,
    precedes,
    requested_bound,
    writes_of_result,
)
from kvstore.tools.verify.describe import describe_value
from kvstore.tools.verify.history import History, Operation, OperationKind, group_by, sort_by_invocation
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "mirror"


def check(history: History) -> CheckResult:
    """Report the first violation of each mirror on each key. The result is undecided if no read tested a bound."""
    reads = [read for read in history.of_kinds(OperationKind.MIRROR_READ) if read.is_ok]
    writes = history.by_key(*WRITES)
    series = group_by(reads, lambda read: (read.process, read.key))
    findings = []
    for (_, key), operations in series.items():
        if violation := _first_violation(operations, writes.get(key, ())):
            findings.append(
                Finding(
                    NAME, key, f"A mirror of {key!r} {violation.predicate}.", sort_by_invocation(violation.operations)
                )
            )
    if not findings and not any(
        is_due(write, read, requested_bound(read)) for read in reads for write in writes.get(read.key, ())
    ):
        return make_result(NAME, (), (), notes=["no mirror answered a read that had to reflect a write"])
    return make_result(NAME, findings, series.values(), keys=len({key for _, key in series}))


def _first_violation(reads: Sequence[Operation], writes: Sequence[Operation]) -> Violation | None:
    """Follow one mirror's reads of one key, keeping the writes that can explain its state."""
    sources: list[Source] = [None]
    last_value: Operation | None = None
    previous: list[Operation] = []
    for read in reads:
        candidates = find_sources(read, writes, requested_bound(read))
        if isinstance(candidates, Violation):
            return candidates
        if last_value is not None:  # A delete with an unknown outcome cannot take a key back to a value that it had.
            was_deleted = previous[-1].result is None
            candidates = [
                each for each in candidates if not (precedes(each, last_value) or (was_deleted and each == last_value))
            ]
        if not (sources := [each for each in candidates if not all(precedes(each, source) for source in sources)]):
            problem = f"went back to an older state, and returned {describe_value(read.result)}"
            return Violation(problem, [*writes_of_result(read, writes), *previous, read])
        previous = [*(each for each in previous if each.result != read.result), read][-2:]
        if read.result is not None:
            last_value = sources[0] if len(sources) == 1 else None
    return None
