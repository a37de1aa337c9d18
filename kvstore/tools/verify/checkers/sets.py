"""The set checker, which tests that no acknowledged element is lost and that no element appears without an add.

It follows Jepsen's set-full checker. An element is *known* once its add is acknowledged or a read has returned it. In a
strong set, every read invoked after that must return the element. In a weak or eventual set, elements may arrive late,
so only the last read, which comes after the faults, must return it.

- lost: The element is known, but a read that must return it does not, and no later read does. This is a violation.
- stale: The element is known, is missing from a later read, and then reappears. This is a violation in a strong set.
- recovered: The outcome of the add was unknown, and the element is present. This is reported as a note.
- never read: No read was invoked after the add completed. This is reported as a note.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from msgspec import UNSET

from kvstore.tools.verify.history import History, Operation, OperationKind, sort_by_invocation
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "set"
STRONG: Final = "strong"
SHOWN_MAX: Final = 5
"""The most set elements that the message about a violation lists.

The violation's `details` hold all of them.
"""
_Reads = list[tuple[Operation, set[Any]]]
"""The successful reads of a set, each with the elements that it returned."""


def check(
    history: History, adding: OperationKind = OperationKind.ADD, reading: OperationKind = OperationKind.READ_ALL
) -> CheckResult:
    """Check every set in the history. `adding` and `reading` are the operation kinds that add to and read a set."""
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
            elif op.is_ok and isinstance(op.result, list):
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
    """Yield a finding for each read that returned a duplicate element, or an element that no client had added."""
    for read, shown in reads:
        ended = read.completed or 0
        if early := sorted((each for each in shown if each not in adds or adds[each].invoked > ended), key=repr):
            message = f"A read of set {key!r} shows {_describe_elements(early)}, which no client had added."
            yield Finding(NAME, key, message, (read,), details={"strangers": early})
        if len(read.result) > len(shown):
            yield Finding(NAME, key, f"A read of set {key!r} shows an element more than once.", (read,))


def _missing(key: str, adds: Mapping[Any, Operation], reads: _Reads, is_strong: bool) -> Iterable[Finding]:
    """Report set elements that a read failed to return although they had been acknowledged or read before."""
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
            message = (
                f"Element {element!r} of set {key!r} was missing from a read after it was added, and then reappeared."
            )
            yield Finding(NAME, key, message, sort_by_invocation(proof), details={"stale": element})
    if lost:
        elements = [element for element, _ in lost]
        message = f"Set {key!r} lost {_describe_elements(elements)}: "
        message += f"{'it was' if len(lost) == 1 else 'they were'} acknowledged or read, but missing from a later read."
        yield Finding(NAME, key, message, sort_by_invocation(lost[0][1]), details={"lost": elements})


def _notes(key: str, adds: Mapping[Any, Operation], reads: _Reads) -> Iterable[str]:
    recovered = [
        add.argument for element, add in adds.items() if add.is_open and any(element in shown for _, shown in reads)
    ]
    if recovered:
        yield f"set {key!r}: {_describe_elements(recovered)} recovered (present although the add's outcome was unknown)"
    last = reads[-1][0].invoked
    never = [add.argument for add in adds.values() if add.completed is not None and add.completed > last]
    if never:
        yield f"set {key!r}: {_describe_elements(never)} never read (added after the last read began)"


def _hashable(element: Any) -> Any:
    return element if isinstance(element, str | int) or element in (None, UNSET) else repr(element)


def _describe_elements(elements: Sequence[Any]) -> str:
    first = ", ".join(map(repr, elements[:SHOWN_MAX]))
    more = f" and {len(elements) - SHOWN_MAX} more" if len(elements) > SHOWN_MAX else ""
    return f"element{'s' if len(elements) > 1 else ''} {first}{more}"
