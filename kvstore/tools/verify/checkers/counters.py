"""The counter checker, which tests that no increment is lost or applied twice.

A read must return at least the sum of the increments acknowledged before it was invoked, and at most the sum of the
increments attempted before it completed. An increment with an unknown outcome may or may not be included. An increment
that returns the new `sum` also counts as a read.

If no increment is negative, two more rules apply. A later read never returns less than an earlier one. And of any two
increments that return a sum, one sum includes the other increment.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, pairwise
from typing import Any, Final

from kvstore.tools.verify.history import History, Operation, OperationKind, sort_by_invocation, with_highest_predecessor
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "counter"
SHOWN_MAX: Final = 12
"""The most increments that the report of a wrong counter value lists.

The expected range that the report states is still computed from all increments.
"""


def check(history: History) -> CheckResult:
    """Check the increments and reads of every counter in the history."""
    counters = history.by_key(OperationKind.INCREMENT, OperationKind.COUNT)
    findings: list[Finding] = []
    unread: list[str] = []
    for key, operations in counters.items():
        increments = [op for op in operations if op.kind == OperationKind.INCREMENT and op.may_have_applied]
        reads = [op for op in operations if op.kind == OperationKind.COUNT and op.is_ok]
        summed = [op for op in increments if op.is_ok and "sum" in op.extra]
        reads += summed
        findings += [*_out_of_bounds(key, increments, reads), *_beyond_limit(key, summed)]
        if all(op.argument >= 0 for op in increments):
            findings += [*_decreasing_reads(key, reads), *_overlapping_sums(key, summed)]
        if not reads:
            unread.append(key)
    notes = [f"counter {key!r} was never read" for key in unread]
    return make_result(NAME, findings, counters.values(), undecided=unread, notes=notes)


def _observed_value(read: Operation) -> Any:
    return read.result if read.kind == OperationKind.COUNT else read.extra["sum"]


def _prefix_sums(amounts: Iterable[tuple[int, int]]) -> Callable[[int], int]:
    """Return a function that gives the total of a counter's increments before a given event in the history.

    `amounts` holds an (event index, amount) pair for each increment.
    """
    ordered = sorted(amounts)
    sums = [0, *accumulate(amount for _, amount in ordered)]
    return lambda position: sums[bisect_left(ordered, (position,))]


def _out_of_bounds(key: str, increments: Sequence[Operation], reads: Sequence[Operation]) -> Iterable[Finding]:
    done = [(op.completed, op.argument) for op in increments if op.completed is not None]
    done_up = _prefix_sums((position, max(amount, 0)) for position, amount in done)
    done_down = _prefix_sums((position, min(amount, 0)) for position, amount in done)
    tried_up = _prefix_sums((op.invoked, max(op.argument, 0)) for op in increments)
    tried_down = _prefix_sums((op.invoked, min(op.argument, 0)) for op in increments)
    for read in reads:
        ended = read.completed or 0
        seen = _observed_value(read)
        own = read.argument if read.kind == OperationKind.INCREMENT else 0
        low = done_up(read.invoked) + tried_down(ended) + max(own, 0)
        high = tried_up(ended) + done_down(read.invoked) + min(own, 0)
        if low <= seen <= high:
            continue
        problem = (
            "too low: increments were lost" if seen < low else "too high: increments were applied twice or never sent"
        )
        message = f"Counter {key!r} was read as {seen}, which is {problem}. "
        message += f"The value must be between {low} (acknowledged increments) and {high} (attempted increments)."
        shown = [op for op in increments if op.invoked < ended and op is not read][-SHOWN_MAX:]
        details = {"read": seen, "low": low, "high": high}
        yield Finding(NAME, key, message, (*shown, read), is_minimal=False, details=details)


def _decreasing_reads(key: str, reads: Sequence[Operation]) -> Iterable[Finding]:
    """Report each read of a counter that returned less than an earlier, already completed read."""
    for read, highest in with_highest_predecessor(reads, _observed_value):
        if highest is not None and (later := _observed_value(read)) < (earlier := _observed_value(highest)):
            message = f"Counter {key!r} decreased: {earlier} was read, and {later} later."
            yield Finding(NAME, key, message, (highest, read))


def _overlapping_sums(key: str, summed: Sequence[Operation]) -> Iterable[Finding]:
    for lower, higher in pairwise(sorted(summed, key=lambda op: (_observed_value(op), -op.argument))):
        if _observed_value(higher) - higher.argument < _observed_value(lower):
            message = f"Two increments of counter {key!r} overlap: neither one's sum includes the other increment."
            yield Finding(NAME, key, message, sort_by_invocation((lower, higher)))


def _beyond_limit(key: str, summed: Sequence[Operation]) -> Iterable[Finding]:
    for op in summed:
        if "max" in op.extra and _observed_value(op) > op.extra["max"]:
            message = f"Counter {key!r} reached {_observed_value(op)}, above its limit of {op.extra['max']}."
            yield Finding(NAME, key, message, (op,))
