"""Is a watcher told each key's last state, in order, and nothing that was not written?

States between may be left out, and one may come twice. A read that names a `watcher` says that this one has had its
time: its last event must be what was read.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from kvstore.tools.verify.history import History, Kind, Operation, Outcome, in_order, order_of
from kvstore.tools.verify.verdict import Finding, Judgement, judgement_of, value_of

NAME: Final = "watch"
WRITES: Final = (Kind.PUT, Kind.WEAK_PUT, Kind.CAS, Kind.FENCED_PUT)


def is_of_a_watcher(operation: Operation) -> bool:
    """An event, or a read that events are held against."""
    return operation.kind in (Kind.EVENT, Kind.READ) and "watcher" in operation.more and operation.outcome is Outcome.OK


def check(history: History) -> Judgement:
    """Judges what each watcher was told of each key."""
    watched: dict[tuple[str, str], list[Operation]] = {}
    for operation in filter(is_of_a_watcher, history):
        watched.setdefault((str(operation.more["watcher"]), operation.key), []).append(operation)
    writes = history.by_key(*WRITES)
    findings = [
        Finding(NAME, key, f"Watcher {watcher} of {key!r} {what}.", in_order(shown))
        for (watcher, key), operations in watched.items()
        for what, shown in _wrongs(operations, writes.get(key, ()))
    ]
    return judgement_of(NAME, findings, watched.values(), keys=len({key for _, key in watched}))


def _wrongs(operations: Sequence[Operation], writes: Sequence[Operation]) -> Iterable[tuple[str, list[Operation]]]:
    events = [op for op in operations if op.kind == Kind.EVENT]
    for event in (one for one in events if one.result is not None):
        tries = [op for op in writes if op.argument == event.result and op.invoked < (event.completed or 0)]
        if not any(op.may_be_done for op in tries):
            why = "was refused" if tries else "nobody had written"
            yield f"was told of {value_of(event.result)}, which {why}", [*tries, event]
    for earlier, later in pairwise(events):
        if _rank(later) < _rank(earlier):
            yield f"went back: from version {earlier.version} to {later.version}", [earlier, later]
    for read in (op for op in operations if op.kind == Kind.READ):
        last = [event for event in events if (event.completed or 0) < (read.completed or 0)][-1:]
        if (known := last[0].result if last else None) != read.result:
            yield f"was left with {value_of(known)}, and the last state is {value_of(read.result)}", [*last, read]


def _rank(event: Operation) -> tuple[int, bool]:
    """That a value is gone may be told under its own version."""
    return order_of(event.version) or 0, event.result is None
