"""Is a watcher told each key's last state, in order, and nothing that was not written?

States between may be left out, and one may come twice. A read that names a `watcher` says that this one has had its
time: its last event must be what was read.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from kvstore.tools.verify.describe import describe_value
from kvstore.tools.verify.history import History, Operation, OperationKind, Outcome, sort_by_invocation, version_number
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "watch"
WRITES: Final = (OperationKind.PUT, OperationKind.WEAK_PUT, OperationKind.CAS, OperationKind.FENCED_PUT)


def is_watch_operation(operation: Operation) -> bool:
    """An event, or a read that events are held against."""
    return (
        operation.kind in (OperationKind.EVENT, OperationKind.READ)
        and "watcher" in operation.extra
        and operation.outcome is Outcome.OK
    )


def check(history: History) -> CheckResult:
    """Judges what each watcher was told of each key."""
    watched: dict[tuple[str, str], list[Operation]] = {}
    for operation in filter(is_watch_operation, history):
        watched.setdefault((str(operation.extra["watcher"]), operation.key), []).append(operation)
    writes = history.by_key(*WRITES)
    findings = [
        Finding(NAME, key, f"Watcher {watcher} of {key!r} {problem}.", sort_by_invocation(shown))
        for (watcher, key), operations in watched.items()
        for problem, shown in _violations(operations, writes.get(key, ()))
    ]
    return make_result(NAME, findings, watched.values(), keys=len({key for _, key in watched}))


def _violations(operations: Sequence[Operation], writes: Sequence[Operation]) -> Iterable[tuple[str, list[Operation]]]:
    events = [op for op in operations if op.kind == OperationKind.EVENT]
    for event in (op for op in events if op.result is not None):
        attempts = [op for op in writes if op.argument == event.result and op.invoked < (event.completed or 0)]
        if not any(op.may_have_applied for op in attempts):
            reason = "was refused" if attempts else "nobody had written"
            yield f"was told of {describe_value(event.result)}, which {reason}", [*attempts, event]
    for earlier, later in pairwise(events):
        if _rank(later) < _rank(earlier):
            yield f"went back: from version {earlier.version} to {later.version}", [earlier, later]
    for read in (op for op in operations if op.kind == OperationKind.READ):
        last = [event for event in events if (event.completed or 0) < (read.completed or 0)][-1:]
        if (known := last[0].result if last else None) != read.result:
            yield (
                f"was left with {describe_value(known)}, and the last state is {describe_value(read.result)}",
                [*last, read],
            )


def _rank(event: Operation) -> tuple[int, bool]:
    """That a value is gone may be told under its own version."""
    return version_number(event.version) or 0, event.result is None
