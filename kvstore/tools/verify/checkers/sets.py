"""Is a set's every acknowledged element still there, and nothing that nobody added?

Jepsen's set-full. An element is *known* from the moment its add was acknowledged, or a read that shows it was: from
then on every read that is invoked later shows it, where the set is strong. Of a weak or eventual set that holds for
the last read alone, which comes after the faults: elements may arrive late, but must arrive.

* lost: known, and absent from the last read that should show it: a violation.
* stale: known, absent from a later read, there again after that: a violation of a strong set.
* recovered: the outcome of its add was unknown, and it is there. never read: no read came after its add. Both are told.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from msgspec import UNSET

from kvstore.tools.verify.history import History, Operation, OperationKind, Outcome, sort_by_invocation
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "set"
STRONG: Final = "strong"
SHOWN_MAX: Final = 5
"""Elements that a sentence names; all are in the details."""
_Reads = list[tuple[Operation, set[Any]]]
"""Each read, and which elements it shows."""


def check(
    history: History, adding: OperationKind = OperationKind.ADD, reading: OperationKind = OperationKind.READ_ALL
) -> CheckResult:
    """Judges every set of the history."""
    sets = history.by_key(adding, reading)
    findings: list[Finding] = []
    notes: list[str] = []
    unread: list[str] = []
    for key, operations in sets.items():
        adds: dict[Any, Operation] = {}
        reads: _Reads = []
        for op in operations:
            if op.kind == adding and op.may_have_applied:
                adds.setdefault(_hashable(op.argument), op)
            elif op.outcome is Outcome.OK and isinstance(op.result, list):
                reads.append((op, set(map(_hashable, op.result))))
        if not reads:
            unread.append(key)
            notes.append(f"set {key!r} was never read")
            continue
        is_strong = all(op.extra.get("level", STRONG) == STRONG for op in operations)
        findings += [*_unexpected(key, adds, reads), *_missing(key, adds, reads, is_strong)]
        notes += _notes(key, adds, reads)
    return make_result(NAME, findings, sets.values(), undecided=unread, notes=notes)


def _unexpected(key: str, adds: Mapping[Any, Operation], reads: _Reads) -> Iterable[Finding]:
    for read, shown in reads:
        early = [
            element
            for element in sorted(shown, key=repr)
            if element not in adds or adds[element].invoked > (read.completed or 0)
        ]
        if early:
            message = f"A read of set {key!r} shows {_describe_elements(early)}, which nobody had added."
            yield Finding(NAME, key, message, (read,), details={"strangers": early})
        if len(read.result) > len(shown):
            yield Finding(NAME, key, f"A read of set {key!r} shows an element more than once.", (read,))


def _missing(key: str, adds: Mapping[Any, Operation], reads: _Reads, is_strong: bool) -> Iterable[Finding]:
    """Elements that were known, and are not in a read that should show them."""
    lost: list[tuple[Any, list[Operation]]] = []
    for element, add in adds.items():
        showing = [read for read, shown in reads if element in shown]
        known = min((op.completed for op in (add, *showing) if op.completed is not None), default=None)
        if known is None:
            continue
        binding_reads = reads if is_strong else reads[-1:]
        missing = next((read for read, shown in binding_reads if read.invoked > known and element not in shown), None)
        if missing is None:
            continue
        proof = [add, *(showing[:1] if add.is_open else []), missing]
        if not any(read.invoked > (missing.completed or 0) for read in showing):
            lost.append((add.argument, proof))
        elif is_strong:
            message = f"Element {element!r} of set {key!r} was known, then absent from a read, then there again."
            yield Finding(NAME, key, message, sort_by_invocation(proof), details={"stale": element})
    if lost:
        elements = [element for element, _ in lost]
        message = (
            f"{_describe_elements(elements)} of set {key!r} {'was' if len(lost) == 1 else 'were'} lost: acknowledged"
        )
        message += f" or read before, and absent from {'the' if len(lost) == 1 else 'a'} read that came later."
        yield Finding(NAME, key, message, sort_by_invocation(lost[0][1]), details={"lost": elements})


def _notes(key: str, adds: Mapping[Any, Operation], reads: _Reads) -> Iterable[str]:
    recovered = [
        add.argument for element, add in adds.items() if add.is_open and any(element in shown for _, shown in reads)
    ]
    if recovered:
        yield f"set {key!r}: {_describe_elements(recovered)} recovered: the outcome of the add was unknown"
    last = reads[-1][0].invoked
    never = [add.argument for add in adds.values() if add.completed is not None and add.completed > last]
    if never:
        yield f"set {key!r}: {_describe_elements(never)} never read: added after the last read began"


def _hashable(element: Any) -> Any:
    return element if isinstance(element, str | int) or element in (None, UNSET) else repr(element)


def _describe_elements(elements: Sequence[Any]) -> str:
    first = ", ".join(map(repr, elements[:SHOWN_MAX]))
    more = f" and {len(elements) - SHOWN_MAX} more" if len(elements) > SHOWN_MAX else ""
    return f"element{'s' if len(elements) > 1 else ''} {first}{more}"
