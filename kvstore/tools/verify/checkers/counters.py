"""Does a counter stand where its increments can have brought it?

A read shows at least what was acknowledged before it was invoked, and at most what was tried before it was answered:
an unknown increment may be in it or not. Where counters only grow, a later read shows no less than an earlier one.
An increment that is told its `sum` has also read what was there, and where counters only grow no two share a number.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, pairwise
from typing import Any, Final

from kvstore.tools.verify.history import History, Kind, Operation, Outcome, beside_highest, in_order
from kvstore.tools.verify.verdict import Finding, Judgement, judgement_of

NAME: Final = "counter"
SHOWN_MAX: Final = 12
"""Increments that a finding shows; its sentence has the sums of all."""


def check(history: History) -> Judgement:
    """Judges every counter of the history."""
    counters = history.by_key(Kind.INCREMENT, Kind.COUNT)
    findings: list[Finding] = []
    unread: list[str] = []
    for key, operations in counters.items():
        increments = [op for op in operations if op.kind == Kind.INCREMENT and op.may_be_done]
        reads = [op for op in operations if op.kind == Kind.COUNT and op.outcome is Outcome.OK]
        summed = [op for op in increments if op.outcome is Outcome.OK and "sum" in op.more]
        reads += summed
        findings += [*_out_of_bounds(key, increments, reads), *_beyond_limit(key, summed)]
        if all(op.argument >= 0 for op in increments):
            findings += [*_going_back(key, reads), *_shared(key, summed)]
        if not reads:
            unread.append(key)
    notes = [f"counter {key!r} was never read" for key in unread]
    return judgement_of(NAME, findings, counters.values(), undecided=unread, notes=notes)


def _seen(read: Operation) -> Any:
    return read.result if read.kind == Kind.COUNT else read.more["sum"]


def _sums(moments: Iterable[tuple[int, int]]) -> Callable[[int], int]:
    """Tells how much was added before a moment. moments: (order, amount)."""
    ordered = sorted(moments)
    sums = [0, *accumulate(amount for _, amount in ordered)]
    return lambda order: sums[bisect_left(ordered, (order,))]


def _out_of_bounds(key: str, increments: Sequence[Operation], reads: Sequence[Operation]) -> Iterable[Finding]:
    done = [(op.completed, op.argument) for op in increments if op.completed is not None]
    done_up = _sums((order, max(amount, 0)) for order, amount in done)
    done_down = _sums((order, min(amount, 0)) for order, amount in done)
    tried_up = _sums((op.invoked, max(op.argument, 0)) for op in increments)
    tried_down = _sums((op.invoked, min(op.argument, 0)) for op in increments)
    for read in reads:
        ended = read.completed or 0
        seen = _seen(read)
        own = read.argument if read.kind == Kind.INCREMENT else 0
        low = done_up(read.invoked) + tried_down(ended) + max(own, 0)
        high = tried_up(ended) + done_down(read.invoked) + min(own, 0)
        if low <= seen <= high:
            continue
        side = "too low: increments were lost" if seen < low else "too high: some were done twice, or by nobody"
        what = f"Counter {key!r} was read as {seen}, which is {side}. "
        what += f"Acknowledged before the read began: {low}; tried before it was answered: {high}."
        shown = [op for op in increments if op.invoked < ended and op is not read][-SHOWN_MAX:]
        yield Finding(
            NAME,
            key,
            what,
            (*shown, read),
            is_minimal=False,
            details={"read": seen, "low": low, "high": high},
        )


def _going_back(key: str, reads: Sequence[Operation]) -> Iterable[Finding]:
    """Reads that show less than one that was answered before they began."""
    for read, highest in beside_highest(reads, _seen):
        if highest is not None and _seen(read) < _seen(highest):
            what = f"Counter {key!r} went back: {_seen(highest)} was read, and {_seen(read)} later."
            yield Finding(NAME, key, what, (highest, read))


def _shared(key: str, summed: Sequence[Operation]) -> Iterable[Finding]:
    for lower, higher in pairwise(sorted(summed, key=lambda op: (_seen(op), -op.argument))):
        if _seen(higher) - higher.argument < _seen(lower):
            what = f"Two increments of counter {key!r} were told sums of which neither has the other increment in it."
            yield Finding(NAME, key, what, in_order((lower, higher)))


def _beyond_limit(key: str, summed: Sequence[Operation]) -> Iterable[Finding]:
    for op in summed:
        if "max" in op.more and _seen(op) > op.more["max"]:
            yield Finding(NAME, key, f"Counter {key!r} came to {_seen(op)}, above its limit, {op.more['max']}.", (op,))
