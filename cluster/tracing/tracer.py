"""The tracer: tells afterwards what happened to a request, from this node's recorder and those of the nodes it asked.

Every duration is measured on one clock. What a message took beyond the time that its receiver had it is the network's;
only its split into the way there and the way back is a guess, half and half.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf

from msgspec.structs import replace

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.link.span_recorder import COMMIT, FORWARD, HERE, LONG_S, STALL, Keys, Recorder, Wait
from kvstore.cluster.link.transport import ask
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages import Respond
from kvstore.cluster.protocol.trace_messages import BUDGET_S, Cause, Recount, Recounted, Span
from kvstore.cluster.protocol.versions import INSPECTING_PROTOCOL
from kvstore.cluster.runtime.tasks import until
from kvstore.cluster.tracing.attribution import critical_path, cut, moved

ASIDE_S = 1.0
"""How long a node that was not waited for has to tell its part."""
LATE_S = 0.5
"""What is still under way is given so long to end, so that a slow replica shows even where nobody waited for it."""
WAITS_MAX = 12
"""Shown of one node's part, and asked about. The time of the others, which are shorter, counts as that node's own."""


class Tracer:
    """One node's. Its spans are in milliseconds of this node's monotonic clock."""

    def __init__(
        self, context: ProtocolContext, recorder: Recorder, topology: Callable[[], Topology], own_id: int
    ) -> None:
        self._context = context
        self._recorder = recorder
        self._topology = topology
        self._own_id = own_id
        self._now_s = context.clock.monotonic_s

    def stalled(self, for_s: float) -> None:
        """This process has not got to its work for so long, until now."""
        now_s = self._now_s()
        self._recorder.end(Wait(STALL, b"", now_s - for_s), now_s)

    async def spans(self, keys: Keys, from_s: float, to_s: float) -> tuple[Span, ...]:
        """What a request that came to this node waited for in that time."""
        waits = [one for one in self._recorder.between(from_s, to_s) if one.what != FORWARD or one.began_s >= from_s]
        if keys is not None and (forwards := [one for one in waits if one.what == FORWARD and one.is_for(keys)]):
            # Keys that it has forwarded, this node commits as a replica: their primary tells of that.
            kept = keys.difference(*(one.among(keys) for one in forwards))
            back_s = max(one.ended_s for one in forwards)
            waits = [one for one in waits if one.what != COMMIT or one.began_s > back_s or one.is_for(kept)]
        return await self._spans(waits, keys, from_s, to_s, BUDGET_S)

    async def answer(self, asked: Recount, respond: Respond, token: int) -> None:
        """Tells a peer this node's part."""
        read_s = self._recorder.read_at_s(asked.asker, asked.number)
        if read_s is None:
            respond(token, Recounted(None))
            return
        to_s = asked.replied_s or self._now_s()
        from_s = self._unread_since_s(min(read_s, to_s - asked.took_s), read_s)
        waits = [
            wait
            for wait in self._recorder.between(from_s, to_s)
            if wait.node_id == HERE or (asked.as_primary and wait.what != FORWARD)
        ]
        spans = await self._spans(
            waits, None if asked.key is None else frozenset([asked.key]), from_s, to_s, asked.budget_s
        )
        role = Cause.PRIMARY if asked.as_primary else Cause.REPLICA
        end_s = asked.replied_s or self._now_s()
        part = Span(f"as {role}", self._name(HERE), role, 1000 * from_s, 1000 * end_s, spans=spans)
        respond(token, Recounted(moved(part, -1000 * read_s)))

    def _unread_since_s(self, earliest_s: float, read_s: float) -> float:
        """A message that comes while this process stands still waits for it, and not for the network."""
        stalls = [wait.began_s for wait in self._recorder.between(read_s - LONG_S, read_s) if wait.what == STALL]
        return max(earliest_s, min(stalls, default=read_s))

    async def _spans(
        self, waits: list[Wait], keys: Keys, from_s: float, to_s: float, budget_s: float
    ) -> tuple[Span, ...]:
        stalls = {wait for wait in waits if wait.what == STALL}
        awaited = stalls | critical_path([wait for wait in waits if wait not in stalls], keys, from_s, to_s)
        aside = [one for one in waits if keys and one.began_s >= from_s and one not in awaited and one.is_for(keys)]
        longest_first = sorted(awaited, key=lambda wait: -wait.within_s(from_s, to_s))
        shown = sorted([*longest_first, *aside][:WAITS_MAX], key=lambda wait: wait.began_s)

        async def span_of(wait: Wait) -> Span:
            time_s = budget_s if wait in awaited else min(budget_s, ASIDE_S)
            deadline_s = self._now_s() + time_s
            await until(lambda: wait.ended_s < inf, min(LATE_S, time_s / 2))
            span = await self._span(wait, keys, deadline_s - self._now_s())
            return replace(cut(span, 1000 * from_s), awaited=wait in awaited)

        return tuple(await asyncio.gather(*map(span_of, shown)))

    async def _span(self, wait: Wait, keys: Keys, budget_s: float) -> Span:
        part = None if wait.node_id == HERE else await self._part_of_peer(wait, wait.only_key(keys), budget_s)
        start_ms = 1000 * wait.began_s
        end_ms = 1000 * min(wait.ended_s, self._now_s())
        node = self._name(wait.node_id)
        if wait.node_id == HERE:
            what = wait.what if wait.ended_s < inf else f"{wait.what}: unfinished"
            return Span(what, node, Cause.STALL if wait.what == STALL else Cause.DISK, start_ms, end_ms)
        what = f"{wait.what} from {self._name(HERE)}"
        if part is not None:
            part = moved(part, (start_ms + end_ms - part.start_ms - part.end_ms) / 2)
            return Span(what, node, Cause.NETWORK, start_ms, end_ms, spans=(cut(part, start_ms),))
        if wait.replied_s is None:
            return Span(f"{what}: no answer", node, Cause.SILENCE, start_ms, end_ms)
        role = Cause.PRIMARY if wait.what == FORWARD else Cause.REPLICA
        return Span(f"{what}: no details", node, role, start_ms, end_ms)

    async def _part_of_peer(self, wait: Wait, key: bytes | None, budget_s: float) -> Span | None:
        """None where it can't tell: it is away, of an older version, or has forgotten."""
        transport = self._context.transport
        replied_s = wait.replied_s
        asked_s = self._now_s()
        is_lost = wait.ended_s < inf and replied_s is None
        is_older = self._context.peer_health.protocols.get(wait.node_id, 0) < INSPECTING_PROTOCOL
        if is_lost or is_older or not transport.is_alive(wait.node_id):
            return None
        took_s = min(wait.ended_s, asked_s) - wait.began_s
        recount = Recount(self._name(HERE), wait.number, key, wait.what == FORWARD, replied_s, took_s, budget_s / 2)
        answer = await ask(transport, wait.node_id, recount, budget_s)
        if wait.replied_s != replied_s:  # the reply was on its way, so the peer was done sooner than it has now said
            return await self._part_of_peer(wait, key, budget_s - (self._now_s() - asked_s))
        return answer.span if isinstance(answer, Recounted) else None

    def _name(self, node_id: int) -> str:
        member = self._topology().by_node_id.get(self._own_id if node_id == HERE else node_id)
        return "a former member" if member is None else member.name
