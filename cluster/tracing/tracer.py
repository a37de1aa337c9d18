"""Builds the trace of a finished request from the waits recorded by this node and by the peers that it called.

Every duration is measured on a single clock. The network time of a message is its round trip minus the time that the
receiver spent on it. Only the split of that time between the two directions is a guess: half each.
"""

import asyncio
from math import inf

from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.span_recorder import (
    COMMIT,
    FORWARD,
    LONG_WAIT_S,
    STALL,
    THIS_NODE,
    RecordedWait,
    TracedKeys,
    WaitRecorder,
)
from kvstore.cluster.protocol.messages.replication import Respond
from kvstore.cluster.protocol.messages.traces import (
    FETCH_SPANS_TIMEOUT_S,
    DelayCause,
    FetchSpans,
    FetchSpansReply,
    TraceSpan,
)
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.cluster.tracing.attribution import clip_span, critical_path, shift_span

UNAWAITED_TIMEOUT_S = 1.0
"""The timeout for fetching spans from a peer whose reply the traced request did not wait for."""
UNFINISHED_WAIT_S = 0.5
"""How long the tracer waits for outstanding replies, so that a trace also shows a slow replica that was not needed."""
WAITS_MAX = 12
"""The most spans that a trace shows for one node. The time of the remaining, shorter ones is attributed to that node.
"""


class Tracer:
    """Builds request traces on one node. Span times are milliseconds on this node's monotonic clock."""

    def __init__(self, services: NodeServices, recorder: WaitRecorder) -> None:
        self._services = services
        self._recorder = recorder
        self._now_s = services.context.clock.monotonic_s

    def record_stall(self, duration_s: float) -> None:
        """Record that this node's event loop was blocked or paused for the last `duration_s` seconds."""
        # The server samples the event loop's lag every 50 ms, so a shorter stall can go unrecorded.
        now_s = self._now_s()
        self._recorder.end(RecordedWait(STALL, b"", now_s - duration_s), now_s)

    async def spans(self, keys: TracedKeys, from_s: float, to_s: float) -> tuple[TraceSpan, ...]:
        """Return the spans of a client request for `keys` that this node coordinated between `from_s` and `to_s`."""
        recorded = self._recorder.waits_between(from_s, to_s)
        waits = [wait for wait in recorded if wait.label != FORWARD or wait.start_s >= from_s]
        if keys is not None and (forwards := [wait for wait in waits if wait.label == FORWARD and wait.involves(keys)]):
            # This node commits forwarded keys only as a replica, and the primary's spans already show those commits.
            local_keys = keys.difference(*(wait.matching_keys(keys) for wait in forwards))
            end_s = max(wait.end_s for wait in forwards)
            waits = [
                wait for wait in waits if wait.label != COMMIT or wait.start_s > end_s or wait.involves(local_keys)
            ]
        return await self._spans(waits, keys, from_s, to_s, FETCH_SPANS_TIMEOUT_S)

    async def handle(self, request: FetchSpans, respond: Respond, token: int) -> None:
        """Send a peer the trace spans that show how this node spent its time on one of that peer's earlier requests."""
        read_s = self._recorder.request_read_s(request.requester, request.number)
        if read_s is None:
            respond(token, FetchSpansReply(None))
            return
        to_s = request.replied_s or self._now_s()
        from_s = self._unread_since_s(min(read_s, to_s - request.took_s), read_s)
        recorded = self._recorder.waits_between(from_s, to_s)
        waits = [
            wait for wait in recorded if wait.node_id == THIS_NODE or (request.as_primary and wait.label != FORWARD)
        ]
        keys = None if request.key is None else frozenset([request.key])
        spans = await self._spans(waits, keys, from_s, to_s, request.budget_s)
        role = DelayCause.PRIMARY if request.as_primary else DelayCause.REPLICA
        end_s = request.replied_s or self._now_s()
        peer_span = TraceSpan(f"as {role}", self._name(THIS_NODE), role, 1000 * from_s, 1000 * end_s, spans=spans)
        respond(token, FetchSpansReply(shift_span(peer_span, -1000 * read_s)))

    def _unread_since_s(self, earliest_s: float, read_s: float) -> float:
        """Estimate when a peer's message arrived. If this process was stalled, that is earlier than when the message
        was read.
        """
        waits = self._recorder.waits_between(read_s - LONG_WAIT_S, read_s)
        return max(earliest_s, min((wait.start_s for wait in waits if wait.label == STALL), default=read_s))

    async def _spans(
        self, waits: list[RecordedWait], keys: TracedKeys, from_s: float, to_s: float, budget_s: float
    ) -> tuple[TraceSpan, ...]:
        stalls = {wait for wait in waits if wait.label == STALL}
        awaited = stalls | critical_path([wait for wait in waits if wait not in stalls], keys, from_s, to_s)
        related = [wait for wait in waits if keys and wait.start_s >= from_s and wait.involves(keys)]
        unawaited = [wait for wait in related if wait not in awaited]
        longest_first = sorted(awaited, key=lambda wait: -wait.overlap_s(from_s, to_s))
        shown = sorted([*longest_first, *unawaited][:WAITS_MAX], key=lambda wait: wait.start_s)

        async def span_of(wait: RecordedWait) -> TraceSpan:
            time_s = budget_s if wait in awaited else min(budget_s, UNAWAITED_TIMEOUT_S)
            deadline_s = self._now_s() + time_s
            await poll_until(lambda: wait.end_s < inf, min(UNFINISHED_WAIT_S, time_s / 2))
            span = await self._span(wait, keys, deadline_s - self._now_s())
            return replace(clip_span(span, 1000 * from_s), awaited=wait in awaited)

        return tuple(await asyncio.gather(*map(span_of, shown)))

    async def _span(self, wait: RecordedWait, keys: TracedKeys, budget_s: float) -> TraceSpan:
        is_local = wait.node_id == THIS_NODE
        peer_span = None if is_local else await self._fetch_peer_span(wait, wait.only_key(keys), budget_s)
        start_ms = 1000 * wait.start_s
        end_ms = 1000 * min(wait.end_s, self._now_s())
        node = self._name(wait.node_id)
        if is_local:
            label = wait.label if wait.end_s < inf else f"{wait.label}: unfinished"
            cause = DelayCause.STALL if wait.label == STALL else DelayCause.DISK
            return TraceSpan(label, node, cause, start_ms, end_ms)
        label = f"{wait.label} from {self._name(THIS_NODE)}"
        if peer_span is not None:
            peer_span = shift_span(peer_span, (start_ms + end_ms - peer_span.start_ms - peer_span.end_ms) / 2)
            return TraceSpan(label, node, DelayCause.NETWORK, start_ms, end_ms, spans=(clip_span(peer_span, start_ms),))
        if wait.replied_s is None:
            return TraceSpan(f"{label}: no answer", node, DelayCause.SILENCE, start_ms, end_ms)
        role = DelayCause.PRIMARY if wait.label == FORWARD else DelayCause.REPLICA
        return TraceSpan(f"{label}: no details", node, role, start_ms, end_ms)

    async def _fetch_peer_span(self, wait: RecordedWait, key: bytes | None, budget_s: float) -> TraceSpan | None:
        """Ask a peer for the trace span that shows how it spent its time on one request from this node.

        Return None if the peer is down or no longer remembers the request.
        """
        replied_s = wait.replied_s
        requested_s = self._now_s()
        is_lost = wait.end_s < inf and replied_s is None
        if is_lost or not self._services.context.transport.is_alive(wait.node_id):
            return None
        took_s = min(wait.end_s, requested_s) - wait.start_s
        as_primary = wait.label == FORWARD
        request = FetchSpans(self._name(THIS_NODE), wait.number, key, as_primary, replied_s, took_s, budget_s / 2)
        reply = await self._services.send(wait.node_id, request, budget_s)
        if wait.replied_s != replied_s:  # The reply was in transit, so the peer finished earlier than its span says.
            return await self._fetch_peer_span(wait, key, budget_s - (self._now_s() - requested_s))
        return reply.span if isinstance(reply, FetchSpansReply) else None

    def _name(self, node_id: int) -> str:
        member = self._services.topology().by_node_id.get(self._services.node_id if node_id == THIS_NODE else node_id)
        return "a removed member" if member is None else member.name
