"""The rules for weak increments and appends, which have the field `outbox` in a history.

The counter and set checkers test that each is applied exactly once. This module tells them which changes may be
missing, and tests the order of appends.
"""

import math
from collections.abc import Iterator
from typing import Final

from kvstore.tools.verify.history import (
    History,
    Operation,
    OperationKind,
    with_highest_predecessor,
    with_unknown_outcome,
)
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "weak-changes"


def is_weak_change(operation: Operation) -> bool:
    return "outbox" in operation.extra


def excuse_losses(history: History) -> History:
    """Return the history with the outcome unknown for each acknowledged change that may never have left its node."""
    excused = _excused(history)
    operations = (with_unknown_outcome(op) if op.invoked in excused else op for op in history)
    return History(operations, history.source, history.notes)


def check(history: History) -> CheckResult:
    """Check that an append comes after those that its node had acknowledged before it began."""
    changes = History(filter(is_weak_change, history))
    appends = changes.by_key(OperationKind.ADD)
    reads = [read for read in history.of_kinds(OperationKind.READ_ALL) if read.is_ok]
    findings = [finding for read in reads for finding in _out_of_order(appends.get(read.key, []), read)]
    excused = len(_excused(history))
    notes = [f"{excused} weak changes were allowed to be missing, because their node was lost"] if excused else []
    return make_result(NAME, findings, changes.by_key(OperationKind.ADD, OperationKind.INCREMENT).values(), notes=notes)


def _out_of_order(appends: list[Operation], read: Operation) -> Iterator[Finding]:
    positions = {str(element): position for position, element in enumerate(read.result)}
    shown = [op for op in appends if op.is_ok and "node" in op.extra and str(op.argument) in positions]
    for node in sorted({str(op.extra["node"]) for op in shown}):
        own = (op for op in shown if str(op.extra["node"]) == node)
        for later, earlier in with_highest_predecessor(own, lambda op: positions[str(op.argument)]):
            if earlier is not None and positions[str(earlier.argument)] > positions[str(later.argument)]:
                message = f"The appends of {node} to {read.key!r} are out of order: "
                message += f"{later.argument!r} was sent after {earlier.argument!r}, but comes before it."
                yield Finding(NAME, read.key, message, (earlier, later, read))


def _excused(history: History) -> set[int]:
    """Return the ids of the acknowledged changes that may have been in an outbox when it was lost.

    A change without a `node` comes from a client that fails over, so it may have been in any outbox.
    """
    acknowledged = [op for op in history if is_weak_change(op) and op.is_ok]
    return {
        op.invoked
        for node, drained, lost in _losses(history)
        for op in acknowledged
        if op.extra.get("node", node) == node and drained < (op.completed or 0) and op.invoked < lost
    }


def _losses(history: History) -> Iterator[tuple[str, int, float]]:
    """Yield each lost outbox as its node, the last event at which it was known to be empty, and the event of the loss.

    The outbox of a node that has stopped responding by the end of the history also counts as lost.
    """
    for node, events in history.by_key(OperationKind.DRAIN, OperationKind.DISK_LOSS).items():
        ends: list[float] = [op.invoked for op in events if op.kind == OperationKind.DISK_LOSS]
        if events[-1].result == "unreachable" and any(op.extra.get("node") == node for op in history):
            ends.append(math.inf)
        for lost in ends:
            empty = (op.invoked for op in events if op.result == "empty" and (op.completed or 0) < lost)
            yield node, max(empty, default=-1), lost
