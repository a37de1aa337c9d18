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

from kvstore.cluster.link.span_recorder import FORWARD, LONG_WAIT_S, THIS_NODE, RecordedWait, TracedKeys
from kvstore.cluster.protocol.trace_messages import DelayCause, TraceSpan

SAME_TICK_S = 0.005
"""What ends within so long may have ended in one turn of the loop, in any order."""
FORWARD_TIMEOUT_S_MIN = 0.25
"""No primary is given up on sooner."""
GAP_COVERAGE_MIN = 0.8
"""Of a gap between two waits, what a third must cover to explain it."""
SLOW_LINK_FRACTION = 0.25
"""Of the time on the slowest link, what another must take to be slow too."""


class TimeShare(msgspec.Struct, frozen=True):
    """The part of a request's time that has one cause at one node."""

    cause: DelayCause
    node: str
    asked_by: str | None
    """Of the network: the node at its other end."""
    ms: float


def critical_path(waits: Sequence[RecordedWait], keys: TracedKeys, from_s: float, to_s: float) -> set[RecordedWait]:
    """Those of a node's waits that its work on these keys waited for in that time."""
    own = sorted((wait for wait in waits if wait.involves(keys)), key=lambda wait: wait.end_s)
    if keys is None:  # other requests' waits end all the time, and would hide a primary that was given up on
        unanswered = [wait for wait in own if wait.label == FORWARD and wait.end_s > to_s]
        min_overlap_s = max(FORWARD_TIMEOUT_S_MIN, GAP_COVERAGE_MIN * (to_s - from_s))
        own = [wait for wait in unanswered if wait.overlap_s(from_s, to_s) > min_overlap_s] or own
    others = [wait for wait in waits if wait.node_id == THIS_NODE and not wait.involves(keys)]
    path = set()
    ended = list(own)
    at_s = to_s
    while at_s > from_s:
        while ended and (ended[-1].end_s > at_s or ended[-1] in path):
            ended.pop()
        gap_from_s = ended[-1].end_s if ended else from_s
        if at_s - gap_from_s > LONG_WAIT_S:
            path.update(_explain_gap(own, others, gap_from_s, at_s))
        if not ended:
            break
        last = ended[-1] if keys is not None else _likeliest_wait(ended, from_s)
        path.add(last)
        at_s = last.start_s
    return path


def _explain_gap(
    own: Sequence[RecordedWait], others: Sequence[RecordedWait], from_s: float, to_s: float
) -> list[RecordedWait]:
    """What explains a time in which nothing of its own ended, if anything does: the disk, which had to finish with
    others first; else what was given up on; else a disk that was slow all that time."""
    before = [[wait] for wait in others if wait.end_s <= to_s]
    slow_disk = [wait for wait in others if wait.overlap_s(from_s, to_s) > LONG_WAIT_S]
    for candidates in (*before, *([wait] for wait in own), slow_disk):
        if sum(wait.overlap_s(from_s, to_s) for wait in candidates) >= GAP_COVERAGE_MIN * (to_s - from_s):
            return candidates
    return []


def _likeliest_wait(ended: Sequence[RecordedWait], from_s: float) -> RecordedWait:
    """Without a key to go by, a long wait that ended at about that moment is a better guess than a short one."""
    last = ended[-1]
    simultaneous = takewhile(lambda wait: wait.end_s > last.end_s - SAME_TICK_S, reversed(ended))
    return next((wait for wait in simultaneous if from_s <= wait.start_s < wait.end_s - LONG_WAIT_S), last)


def time_shares(root: TraceSpan) -> list[TimeShare]:
    """All of its time, each moment counted once; the largest first."""
    boundaries = {at for _, span in walk(root) for at in (span.start_ms, span.end_ms)}
    spent: dict[tuple[DelayCause, str, str | None], float] = defaultdict(float)
    for start_ms, end_ms in pairwise(sorted(at for at in boundaries if root.start_ms <= at <= root.end_ms)):
        parent, span = _innermost(root, root, start_ms)
        spent[span.cause, span.node, parent.node if span.cause is DelayCause.NETWORK else None] += end_ms - start_ms
    return sorted((TimeShare(*owner, round(ms, 3)) for owner, ms in spent.items()), key=lambda share: -share.ms)


def slowest_node(shares: Sequence[TimeShare], coordinator: str) -> str:
    """That of the largest share; but a far primary is at one end of several slow links, whoever is at the other."""
    largest = shares[0]
    links = [
        {share.node, share.asked_by}
        for share in shares
        if share.asked_by and share.ms >= SLOW_LINK_FRACTION * largest.ms
    ]
    if largest.asked_by and len(links) > 1:
        ends = [end for end in (largest.node, largest.asked_by) if all(end in link for link in links)]
        return min(ends, key=lambda end: end == coordinator, default=largest.node)
    return largest.node


def _innermost(parent: TraceSpan, span: TraceSpan, at_ms: float) -> tuple[TraceSpan, TraceSpan]:
    children = [child for child in span.spans if child.awaited and child.start_ms <= at_ms < child.end_ms]
    # A process that stands still does not notice that its disk or its peer is done.
    first = min(children, key=lambda child: (child.cause is not DelayCause.STALL, child.end_ms), default=None)
    return (parent, span) if first is None else _innermost(span, first, at_ms)


def walk(span: TraceSpan, depth: int = 0) -> Iterator[tuple[int, TraceSpan]]:
    """It and all within it, each with how deep it lies."""
    yield depth, span
    for child in span.spans:
        yield from walk(child, depth + 1)


def shift_span(span: TraceSpan, by_ms: float) -> TraceSpan:
    """The same so much later, to the microsecond."""
    start_ms = round(span.start_ms + by_ms, 3)
    end_ms = round(span.end_ms + by_ms, 3)
    return replace(
        span, start_ms=start_ms, end_ms=end_ms, spans=tuple(shift_span(child, by_ms) for child in span.spans)
    )


def clip_span(span: TraceSpan, from_ms: float) -> TraceSpan:
    """The same without what lies before that moment."""
    spans = tuple(clip_span(child, from_ms) for child in span.spans if child.end_ms > from_ms)
    return replace(span, start_ms=max(span.start_ms, from_ms), spans=spans)
