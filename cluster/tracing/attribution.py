"""Which waits held a request up, and whose time that was. Pure.

A node waits for several things at once, and needs only some: a slow third replica costs a majority nothing. So the way
is walked backwards from the answer. What ended last before it is what it waited for; what ended last before that one
began is what that waited for, and so on: the critical path.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise, takewhile

import msgspec
from msgspec.structs import replace

from kvstore.cluster.link.span_recorder import FORWARD, HERE, LONG_S, Keys, Wait
from kvstore.cluster.protocol.trace_messages import Cause, Span

MOMENT_S = 0.005
"""What ends within so long may have ended in one turn of the loop, in any order."""
GIVEN_UP_S = 0.25
"""No primary is given up on sooner."""
MOST = 0.8
"""Of a gap between two waits, what a third must cover to explain it."""
ALIKE = 0.25
"""Of the time on the slowest link, what another must take to be slow too."""


class Share(msgspec.Struct, frozen=True):
    """The part of a request's time that has one cause at one node."""

    cause: Cause
    node: str
    asked_by: str | None
    """Of the network: the node at its other end."""
    ms: float


def critical_path(waits: Sequence[Wait], keys: Keys, from_s: float, to_s: float) -> set[Wait]:
    """Those of a node's waits that its work on these keys waited for in that time."""
    own = sorted((wait for wait in waits if wait.is_for(keys)), key=lambda wait: wait.ended_s)
    if keys is None:  # other requests' waits end all the time, and would hide a primary that was given up on
        unanswered = [wait for wait in own if wait.what == FORWARD and wait.ended_s > to_s]
        least_s = max(GIVEN_UP_S, MOST * (to_s - from_s))
        own = [wait for wait in unanswered if wait.within_s(from_s, to_s) > least_s] or own
    others = [wait for wait in waits if wait.node_id == HERE and not wait.is_for(keys)]
    path = set()
    ended = list(own)
    at_s = to_s
    while at_s > from_s:
        while ended and (ended[-1].ended_s > at_s or ended[-1] in path):
            ended.pop()
        gap_from_s = ended[-1].ended_s if ended else from_s
        if at_s - gap_from_s > LONG_S:
            path.update(_across(own, others, gap_from_s, at_s))
        if not ended:
            break
        last = ended[-1] if keys is not None else _likeliest(ended, from_s)
        path.add(last)
        at_s = last.began_s
    return path


def _across(own: Sequence[Wait], others: Sequence[Wait], from_s: float, to_s: float) -> list[Wait]:
    """What explains a time in which nothing of its own ended, if anything does: the disk, which had to finish with
    others first; else what was given up on; else a disk that was slow all that time."""
    before = [[wait] for wait in others if wait.ended_s <= to_s]
    slow_disk = [wait for wait in others if wait.within_s(from_s, to_s) > LONG_S]
    for suspects in (*before, *([wait] for wait in own), slow_disk):
        if sum(wait.within_s(from_s, to_s) for wait in suspects) >= MOST * (to_s - from_s):
            return suspects
    return []


def _likeliest(ended: Sequence[Wait], from_s: float) -> Wait:
    """Without a key to go by, a long wait that ended at about that moment is a better guess than a short one."""
    last = ended[-1]
    together = takewhile(lambda wait: wait.ended_s > last.ended_s - MOMENT_S, reversed(ended))
    return next((wait for wait in together if from_s <= wait.began_s < wait.ended_s - LONG_S), last)


def shares_of(whole: Span) -> list[Share]:
    """All of its time, each moment counted once; the largest first."""
    moments = {at for _, span in walk(whole) for at in (span.start_ms, span.end_ms)}
    spent: dict[tuple[Cause, str, str | None], float] = defaultdict(float)
    for start_ms, end_ms in pairwise(sorted(at for at in moments if whole.start_ms <= at <= whole.end_ms)):
        around, span = _innermost(whole, whole, start_ms)
        spent[span.cause, span.node, around.node if span.cause is Cause.NETWORK else None] += end_ms - start_ms
    return sorted((Share(*whose, round(ms, 3)) for whose, ms in spent.items()), key=lambda share: -share.ms)


def node_to_blame(shares: Sequence[Share], coordinator: str) -> str:
    """That of the largest share; but a far primary is at one end of several slow links, whoever is at the other."""
    largest = shares[0]
    links = [{one.node, one.asked_by} for one in shares if one.asked_by and one.ms >= ALIKE * largest.ms]
    if largest.asked_by and len(links) > 1:
        ends = [end for end in (largest.node, largest.asked_by) if all(end in link for link in links)]
        return min(ends, key=lambda end: end == coordinator, default=largest.node)
    return largest.node


def _innermost(around: Span, span: Span, at_ms: float) -> tuple[Span, Span]:
    within = [one for one in span.spans if one.awaited and one.start_ms <= at_ms < one.end_ms]
    # A process that stands still does not notice that its disk or its peer is done.
    first = min(within, key=lambda one: (one.cause is not Cause.STALL, one.end_ms), default=None)
    return (around, span) if first is None else _innermost(span, first, at_ms)


def walk(span: Span, depth: int = 0) -> Iterator[tuple[int, Span]]:
    """It and all within it, each with how deep it lies."""
    yield depth, span
    for one in span.spans:
        yield from walk(one, depth + 1)


def moved(span: Span, by_ms: float) -> Span:
    """The same so much later, to the microsecond."""
    start_ms = round(span.start_ms + by_ms, 3)
    end_ms = round(span.end_ms + by_ms, 3)
    return replace(span, start_ms=start_ms, end_ms=end_ms, spans=tuple(moved(one, by_ms) for one in span.spans))


def cut(span: Span, from_ms: float) -> Span:
    """The same without what lies before that moment."""
    spans = tuple(cut(one, from_ms) for one in span.spans if one.end_ms > from_ms)
    return replace(span, start_ms=max(span.start_ms, from_ms), spans=spans)
