"""The watch checker, which tests that events arrive in order, were really written, and end with the final state.

A watch may skip intermediate states and may deliver an event twice. A read with a `watcher` field marks that the
watcher has had enough time to catch up: the watcher's last event must match the result of that read.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from kvstore.tools.verify.describe import describe_value
from kvstore.tools.verify.history import (
    History,
    Operation,
    OperationKind,
    group_by,
    sort_by_invocation,
    version_number,
)
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "watch"
WRITES: Final = (OperationKind.PUT, OperationKind.WEAK_PUT, OperationKind.CAS, OperationKind.FENCED_PUT)


def is_watch_operation(operation: Operation) -> bool:
    """Return True for a watch event, or for a final read that checks whether a watcher received a key's last value."""
    is_observation = operation.kind in (OperationKind.EVENT, OperationKind.READ)
    return is_observation and "watcher" in operation.extra and operation.is_ok


def check(history: History) -> CheckResult:
    """Check the events that each watcher received for each key."""
    watched = group_by(filter(is_watch_operation, history), lambda op: (str(op.extra["watcher"]), op.key))
    writes = history.by_key(*WRITES)
    findings = [
        Finding(NAME, key, f"Watcher {watcher} of {key!r} {problem}.", sort_by_invocation(shown))
        for (watcher, key), operations in watched.items()
        for problem, shown in _violations(operations, writes.get(key, ()))
    ]
    return make_result(NAME, findings, watched.values(), keys=len({key for _, key in watched}))


def _violations(operations: Sequence[Operation], writes: Sequence[Operation]) -> Iterable[tuple[str, list[Operation]]]:
    """Yield each violation in the events that one watcher received, with the operations that demonstrate it.

    Each description continues a sentence that begins "Watcher W of KEY".
    """
    events = [op for op in operations if op.kind == OperationKind.EVENT]
    for event in (op for op in events if op.result is not None):
        attempts = [op for op in writes if op.argument == event.result and op.invoked < (event.completed or 0)]
        if not any(op.may_have_applied for op in attempts):
            reason = "came from a rejected write" if attempts else "no client had written"
            yield f"received the value {describe_value(event.result)}, which {reason}", [*attempts, event]
    for earlier, later in pairwise(events):
        if _rank(later) < _rank(earlier):
            yield f"received events out of order: version {earlier.version}, then {later.version}", [earlier, later]
    for read in (op for op in operations if op.kind == OperationKind.READ):
        last = [event for event in events if (event.completed or 0) < (read.completed or 0)][-1:]
        if (known := last[0].result if last else None) != read.result:
            problem = f"last received {describe_value(known)}, but the final state is {describe_value(read.result)}"
            yield problem, [*last, read]


def _rank(event: Operation) -> tuple[int, bool]:
    """Return a sort key for a watch event. A deletion sorts after a value that has the same version."""
    return version_number(event.version) or 0, event.result is None
