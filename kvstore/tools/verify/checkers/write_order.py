"""The write-order checker, which tests that an earlier write never replaces a later one, whatever their levels.

The rule holds only if the nodes' clocks agree, so it is checked only for keys that have an operation with the field
`clocks_agree`. A strong read that returns the earlier write shows a violation. If the later write is weak, the read may
simply have missed it, so the earlier write must also have the higher version.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import UNSET

from kvstore.tools.verify.checkers.linearizability.translation import WEAK, WRITES, written_value
from kvstore.tools.verify.history import History, Operation, OperationKind, version_number
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "write-order"
MARGIN_S: Final = 1.0
"""A put or delete is guaranteed to win over the writes that were acknowledged more than this long before it started."""
UNCONDITIONAL: Final = frozenset((OperationKind.PUT, OperationKind.DELETE, *WEAK))


def has_agreeing_clocks(operation: Operation) -> bool:
    return operation.extra.get("clocks_agree") is True and operation.kind != OperationKind.BOUNDED_READ


def check(history: History) -> CheckResult:
    """Report the first violation on each key whose history says that the clocks agreed."""
    keys = [ops for ops in history.by_key(OperationKind.READ, *WRITES).values() if any(map(has_agreeing_clocks, ops))]
    return make_result(NAME, filter(None, (next(_findings(operations), None) for operations in keys)), keys)


def _findings(operations: Sequence[Operation]) -> Iterator[Finding]:
    writes = [op for op in operations if op.kind in WRITES and op.may_have_applied]
    for read in operations:
        if read.kind != OperationKind.READ or not read.is_ok or read.result is UNSET:
            continue
        # Several writes can explain one result, as two deletes do. The rule must then exclude all of them.
        sources = [op for op in writes if op.invoked < (read.completed or 0) and written_value(op) == read.result]
        for later in writes if sources else ():
            has_finished = later.completed is not None and later.completed < read.invoked
            if has_finished and later.kind in UNCONDITIONAL and all(_wrongly_wins(op, later) for op in sources):
                earlier = sources[-1]
                message = (
                    f"An earlier write of {read.key!r} replaced a later one: the {later.kind} started "
                    f"{later.start - (earlier.end or 0):.1f} s after the {earlier.kind} was acknowledged, "
                    f"but a strong read then returned the result of the {earlier.kind}."
                )
                yield Finding(NAME, read.key, message, (earlier, later, read))


def _wrongly_wins(earlier: Operation, later: Operation) -> bool:
    """Return True if a strong read that starts after `later` and returns `earlier` proves a violation."""
    if earlier.end is None or later.start - earlier.end <= MARGIN_S:
        return False
    if later.kind not in WEAK:
        return True
    earlier_version, later_version = version_number(earlier.version), version_number(later.version)
    return earlier_version is not None and later_version is not None and earlier_version > later_version
