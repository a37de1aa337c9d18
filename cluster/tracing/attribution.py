"""Pure functions that find which waits for peers or disks delayed a request, and which node caused each delay.

A node waits for several things at once but needs only some of them: a slow third replica does not delay a majority. The
critical path is therefore found by walking backwards from the response. The wait that ended last before the response is
the one that the response waited for. The wait that ended last before that one began comes next, and so on.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise, takewhile

import msgspec
from msgspec.structs import replace

from kvstore.cluster.link.span_recorder import FORWARD, LONG_WAIT_S, THIS_NODE, RecordedWait, TracedKeys
from kvstore.cluster.protocol.messages.traces import DelayCause, TraceSpan

SAME_TICK_S = 0.005
"""In a trace, waits that end this close together may have ended in the same event loop iteration, in any order."""
FORWARD_TIMEOUT_S_MIN = 0.25
"""The shortest time after which a coordinator gives up on a write that it has forwarded to a primary."""
GAP_COVERAGE_MIN = 0.8
"""A wait is blamed for an unexplained period in a request's trace if it covers at least this fraction of the period."""
SLOW_LINK_FRACTION = 0.25
"""A network link counts as slow if it took at least this fraction of the time spent on the slowest link."""


class TimeShare(msgspec.Struct, frozen=True):
    """The part of a request's duration that is due to one cause at one node."""

    cause: DelayCause
    node: str
    asked_by: str | None
    """For network time, the node that sent the request over the link. None for all other causes."""
    ms: float


def critical_path(waits: Sequence[RecordedWait], keys: TracedKeys, from_s: float, to_s: float) -> set[RecordedWait]:
    """Return the waits for peers or the disk that held up this node's work on `keys` between `from_s` and `to_s`."""
    own = sorted((wait for wait in waits if wait.involves(keys)), key=lambda wait: wait.end_s)
    if keys is None:  # The waits of other requests end all the time, and would hide a primary that timed out.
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
    """Find the cause of a period in a request's trace in which no reply or disk operation of that request finished.

    Return the first of these that covers most of the period, or an empty list: disk work for other keys that had to
    finish first, a wait that the request abandoned, or several slow disk operations in a row.
    """
    before = [[wait] for wait in others if wait.end_s <= to_s]
    slow_disk = [wait for wait in others if wait.overlap_s(from_s, to_s) > LONG_WAIT_S]
    for candidates in (*before, *([wait] for wait in own), slow_disk):
        if sum(wait.overlap_s(from_s, to_s) for wait in candidates) >= GAP_COVERAGE_MIN * (to_s - from_s):
            return candidates
    return []


def _likeliest_wait(ended: Sequence[RecordedWait], from_s: float) -> RecordedWait:
    """Guess which peer reply or disk operation held up a traced request whose keys are unknown.

    Choose the one that finished last. If several finished at about the same time, prefer one that took long.
    """
    last = ended[-1]
    simultaneous = takewhile(lambda wait: wait.end_s > last.end_s - SAME_TICK_S, reversed(ended))
    return next((wait for wait in simultaneous if from_s <= wait.start_s < wait.end_s - LONG_WAIT_S), last)


def time_shares(root: TraceSpan) -> list[TimeShare]:
    """Split the duration of a trace by cause and node, largest share first. Each moment is counted once."""
    boundaries = {at for _, span in walk(root) for at in (span.start_ms, span.end_ms)}
    spent: dict[tuple[DelayCause, str, str | None], float] = defaultdict(float)
    for start_ms, end_ms in pairwise(sorted(at for at in boundaries if root.start_ms <= at <= root.end_ms)):
        parent, span = _innermost(root, root, start_ms)
        spent[span.cause, span.node, parent.node if span.cause is DelayCause.NETWORK else None] += end_ms - start_ms
    return sorted((TimeShare(*owner, round(ms, 3)) for owner, ms in spent.items()), key=lambda share: -share.ms)


def slowest_node(shares: Sequence[TimeShare], coordinator: str) -> str:
    """Return the name of the node that is most responsible for a request's duration.

    Usually this is the node with the largest share. If several slow network links have one node in common, such as a
    distant primary, it is that node.
    """
    largest = shares[0]
    slow = [share for share in shares if share.ms >= SLOW_LINK_FRACTION * largest.ms]
    links = [{share.node, share.asked_by} for share in slow if share.asked_by]
    if largest.asked_by and len(links) > 1:
        ends = [end for end in (largest.node, largest.asked_by) if all(end in link for link in links)]
        return min(ends, key=lambda end: end == coordinator, default=largest.node)
    return largest.node


def _innermost(parent: TraceSpan, span: TraceSpan, at_ms: float) -> tuple[TraceSpan, TraceSpan]:
    """Return the innermost trace span that the request was waiting for at `at_ms`, as (its parent, the span)."""
    children = [child for child in span.spans if child.awaited and child.start_ms <= at_ms < child.end_ms]
    # A stall takes precedence, because a stalled process does not notice that its disk or its peer has finished.
    first = min(children, key=lambda child: (child.cause is not DelayCause.STALL, child.end_ms), default=None)
    return (parent, span) if first is None else _innermost(span, first, at_ms)


def walk(span: TraceSpan, depth: int = 0) -> Iterator[tuple[int, TraceSpan]]:
    """Yield a span and all its descendants, depth first, each as (depth, span)."""
    yield depth, span
    for child in span.spans:
        yield from walk(child, depth + 1)


def shift_span(span: TraceSpan, by_ms: float) -> TraceSpan:
    """Return a copy of a span and its descendants that is `by_ms` later, rounded to microseconds."""
    spans = tuple(shift_span(child, by_ms) for child in span.spans)
    return replace(span, start_ms=round(span.start_ms + by_ms, 3), end_ms=round(span.end_ms + by_ms, 3), spans=spans)


def clip_span(span: TraceSpan, from_ms: float) -> TraceSpan:
    """Return a copy of a span and its descendants without the parts before `from_ms`."""
    spans = tuple(clip_span(child, from_ms) for child in span.spans if child.end_ms > from_ms)
    return replace(span, start_ms=max(span.start_ms, from_ms), spans=spans)
