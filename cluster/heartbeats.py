"""Heartbeats: what each member tells every other several times a second, and what is made of it.

A beat and its reply carry a node's fitness (membership/fitness.py), its wall clock (wall_watch.py), how far its
folder is (repair/amnesia/recollection.py), and whether a restore is unfinished (snapshots/restore_status.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from math import inf

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.monitors.clock_skew import ClockSkewMonitor
from kvstore.cluster.protocol.heartbeat_messages import Heartbeat, HeartbeatReply
from kvstore.cluster.protocol.messages import PeerResult, Respond
from kvstore.cluster.protocol.versions import LATEST_PROTOCOL
from kvstore.cluster.recovery.state_loss import Recollection
from kvstore.cluster.snapshots.restore_status import RestoreStatus

QUICK_BEATS = 100
QUICK_INTERVAL_S = 0.02
"""A node that has just started asks what others remember of it before it takes part, and asks quickly for a while."""
HEARD_S = 1.0
"""How long a node that stops waits for the others to say that they have heard of it."""
LEAVE_S = 0.03
"""For what is on the connections that they have opened, which keep no order with its own."""


class Heartbeats:
    """One node's."""

    def __init__(
        self, parts: NodeServices, recollection: Recollection, wall_watch: ClockSkewMonitor, restore: RestoreStatus
    ) -> None:
        self._restore = restore
        self._parts = parts
        self._recollection = recollection
        self._wall_watch = wall_watch
        self._clock = parts.context.clock
        self._roster = parts.context.peer_health
        self._transport = parts.context.transport
        self._beaten_by_s: dict[int, float] = {}
        self._bars_heard: dict[int, int] = {}
        self.is_leaving = False
        """Whether the others are told that this node stops."""
        self.on_round_trip: Callable[[int, float], None] = lambda node_id, seconds: None

    async def run(self, before_each: Callable[[], None]) -> None:
        """Beats, for ever."""
        beats = 0
        while True:
            before_each()
            self.beat_all()
            self._wall_watch.check()
            beats += 1
            is_asking = self._parts.health.flags & HealthFlag.UNVERIFIED and beats < QUICK_BEATS
            await asyncio.sleep(QUICK_INTERVAL_S if is_asking else HEARTBEAT_INTERVAL_S)

    def beat_all(self) -> None:
        """One beat to each other member."""
        beat = self._beat()
        answered = partial(self._answered, self._clock.monotonic_s(), self._recollection.boot)
        for node_id in self._others:
            self._transport.send(node_id, beat, answered)

    async def be_heard(self, deadline_s: float) -> None:
        """Until the others have read what this node has said so far, and what they had sent before that is here."""
        others = list(filter(self._transport.is_alive, self._others))
        if others and (within_s := min(HEARD_S, deadline_s - self._clock.monotonic_s())) > 0:
            await broadcast(self._transport, dict.fromkeys(others, self._beat()), within_s)
            await asyncio.sleep(LEAVE_S)

    def handle(self, beat: Heartbeat, respond: Respond, token: int) -> None:
        """Answers a peer's beat at once."""
        parts = self._parts
        recollection = self._recollection
        self._beaten_by_s[beat.node_id] = self._clock.monotonic_s()
        self._bars_heard[beat.node_id] = beat.health_flags
        self._note(beat.node_id, beat.protocol)
        self._restore.merge(beat.restore_state)
        told = recollection.beaten_by(beat)
        is_noted = recollection.has_noted(beat.node_id)
        wall_ms = self._clock.wall_ms()
        sequence = recollection.sequence
        highest = parts.context.ballots.highest
        recall = recollection.recall(beat)
        alive = HeartbeatReply(
            wall_ms, sequence, self._bars, told, highest, is_noted, recall, LATEST_PROTOCOL, self._restore.state
        )
        respond(token, alive)

    def _answered(self, sent_s: float, boot: int, node_id: int, answer: PeerResult) -> None:
        if isinstance(answer, HeartbeatReply):
            self.on_round_trip(node_id, self._clock.monotonic_s() - sent_s)
            self._wall_watch.record_sample(node_id, answer.wall_ms, sent_s)
            # A beat that came meanwhile, on the other connection, may be newer: "fit again", or "stopping".
            if self._beaten_by_s.get(node_id, -inf) <= sent_s:
                self._bars_heard[node_id] = answer.health_flags
            self._note(node_id, answer.protocol)
            self._restore.merge(answer.restore_state)
            self._recollection.answered(node_id, answer, sent_s, boot)

    def _note(self, node_id: int, protocol: int) -> None:
        self._roster.note_protocol(node_id, protocol)
        self._roster.note_flags(node_id, self._bars_heard[node_id] | self._wall_watch.peer_flags(node_id))

    def _beat(self) -> Heartbeat:
        boot, sequence = self._recollection.mark()
        node_id = self._parts.node_id
        incarnation = self._parts.engine.incarnation
        return Heartbeat(
            self._clock.wall_ms(),
            sequence,
            self._bars,
            node_id,
            incarnation,
            boot,
            LATEST_PROTOCOL,
            self._restore.state,
        )

    @property
    def _bars(self) -> HealthFlag:
        bars = self._parts.health.flags
        return bars | HealthFlag.LEAVING if self.is_leaving else bars

    @property
    def _others(self) -> list[int]:
        return [node_id for node_id in self._parts.topology().by_node_id if node_id != self._parts.node_id]
