"""The entry point for checking a history: runs every checker that applies and combines their results."""

from collections.abc import Callable, Sequence
from typing import Any, Final

from kvstore.tools.verify.checkers import (
    bank,
    bounded_reads,
    convergence,
    counters,
    idempotency,
    key_history,
    locks,
    mirrors,
    patches,
    quorums,
    registers,
    sessions,
    sets,
    votes,
    watches,
    weak_changes,
    write_order,
)
from kvstore.tools.verify.checkers.registers import SearchBudget
from kvstore.tools.verify.explain.minimal import explain_register
from kvstore.tools.verify.history import History, Operation, OperationKind
from kvstore.tools.verify.verdict import CheckResult, Verdict


def _has_kind(*kinds: OperationKind) -> Callable[[Operation], bool]:
    return lambda operation: operation.kind in kinds


CHECKERS: Final[Sequence[tuple[Callable[[Operation], bool], Callable[[History], CheckResult]]]] = (
    (_has_kind(OperationKind.ADD, OperationKind.READ_ALL), sets.check),
    (_has_kind(*patches.WRITES, OperationKind.READ_DOCUMENT), patches.check),
    (_has_kind(OperationKind.INCREMENT, OperationKind.COUNT), counters.check),
    (_has_kind(*locks.LEASE_KINDS, OperationKind.FENCED_PUT), locks.check),
    (_has_kind(OperationKind.VOTE, OperationKind.RESULT), votes.check),
    (_has_kind(OperationKind.INSPECT), convergence.check),
    (write_order.has_agreeing_clocks, write_order.check),
    (sessions.has_claims, sessions.check),
    (_has_kind(OperationKind.TRANSFER, OperationKind.AUDIT, OperationKind.MIRROR_AUDIT), bank.check),
    (_has_kind(OperationKind.REPEAT), idempotency.check),
    (watches.is_watch_operation, watches.check),
    (_has_kind(OperationKind.MIRROR_READ), mirrors.check),
    (_has_kind(OperationKind.BOUNDED_READ), bounded_reads.check),
    (_has_kind(*key_history.KINDS), key_history.check),
    (_has_kind(*quorums.READS), quorums.check),
)
"""The fast consistency checkers, each with a predicate that selects the operations it applies to.

A checker runs if any operation in the history matches. The linearizability checker is not listed, because it is slow
and takes an effort limit.
"""


def judge(
    history: History,
    *,
    initial: Any = None,
    budget: SearchBudget | None = None,
    progress: Callable[[int, int], None] = lambda done, total: None,
) -> CheckResult:
    """Check a history with every checker that applies to its operations.

    Args:
        history: The history to check.
        initial: The value that every key holds at the start. None means that the keys are absent.
        budget: Limits the search for a linearization, which can take a long time.
        progress: Called during that search with the number of keys checked so far and the total number of keys.

    Returns:
        The combined result. Its verdict is violated if any checker found a violation. Otherwise it is undecided if any
            checker could not decide or no checker applies, and valid in all other cases.
    """
    parts = []
    if registers.needs_search(history):
        parts += [registers.check(history, initial=initial, budget=budget, progress=progress, explain=explain_register)]
    excused = weak_changes.excuse_losses(history)
    parts += [check(excused) for applies_to, check in CHECKERS if any(map(applies_to, history))]
    if any(map(weak_changes.is_weak_change, history.of_kinds(OperationKind.ADD, OperationKind.INCREMENT))):
        parts += [weak_changes.check(history)]
    if not parts:
        reason = "there are no operations" if not len(history) else "there are no operations with a guarantee to check"
        return CheckResult("nothing", Verdict.UNDECIDED, notes=(*history.notes, f"{reason}, so nothing was checked"))
    verdicts = [part.verdict for part in parts]
    return CheckResult(
        check=" + ".join(part.check for part in parts),
        verdict=next((bad for bad in (Verdict.VIOLATED, Verdict.UNDECIDED) if bad in verdicts), Verdict.VALID),
        findings=tuple(finding for part in parts for finding in part.findings),
        undecided=tuple(key for part in parts for key in part.undecided),
        notes=(*history.notes, *(note for part in parts for note in part.notes)),
        operations=sum(part.operations for part in parts),
        keys=sum(part.keys for part in parts),
        parts=tuple(parts),
    )
