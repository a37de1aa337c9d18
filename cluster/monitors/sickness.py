"""Measures how long this node waits for a CPU and for its disk, and makes it step aside while it is sick.

One timer takes both measurements. If it fires late, the CPU time that the process has used meanwhile explains part of
the delay, and the rest is a stall. A commit is charged only with the timer's planned intervals, so neither a stall nor
a busy event loop looks like a slow disk. membership/sickness.py has the rules for the verdict.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import cycle
from math import inf

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.sickness import (
    DISK_DELAY_S_MIN,
    SICKNESS_DESCRIPTIONS,
    STALLED_COMMIT_S,
    Sickness,
    SicknessJudge,
    is_much_slower,
)
from kvstore.cluster.protocol.messages.heartbeats import Delays

TIMER_INTERVALS_S = (0.017, 0.041, 0.023, 0.037, 0.029)
"""The successive sleep times. They are irregular, so that periodic CPU throttling cannot stay in step with them."""
LAG_WEIGHT = 0.1
"""The weight of the newest sample in the moving average of the event loop's lag."""
JUDGE_INTERVAL_S = 0.1
"""The time between two verdicts. It is shorter than the interval of the heartbeats that report the delays."""
IDLE_PROBE_S = 5.0
"""An idle node makes a commit this often, so that it notices a hung disk before a client does."""
DISK_PROBE_KEY = "disk_probed"
"""A metadata key that is written only to measure the disk."""
log = structlog.get_logger()


class SicknessMonitor:
    """Measures this node's delays for its heartbeats, and keeps its own entry in PeerHealth.sick up to date."""

    def __init__(
        self,
        services: NodeServices,
        cpu_s: Callable[[], float],
        on_change: Callable[[Callable[[], None]], Awaitable[None]],
    ) -> None:
        """`cpu_s` returns the CPU time of the process. `on_change` is awaited with a function that makes a new verdict
        take effect, and must call that function once.
        """
        self._services = services
        self._commits = services.commits
        self._peer_health = services.context.peer_health
        self._now_s = services.context.clock.monotonic_s
        self._cpu_s = cpu_s
        self._on_change = on_change
        self._judge = SicknessJudge()
        self._disk_used_s = self._checked_s = self._now_s()
        self.lag_s = 0.0
        """A moving average of how late the timer fires."""
        self._peers: list[int] = []
        self._change: asyncio.Task[None] | None = None
        self.on_sample: Callable[[float, float, float], None] = lambda now_s, late_s, stalled_s: None
        """Receives the time, how late the timer fired, and how much of that was a stall."""

    def delays(self) -> Delays:
        """Return what the next heartbeat reports."""
        now_s = self._now_s()
        disk_s, process_s = self._judge.disk_delay_s(now_s), self._judge.process.high_estimate_s(now_s)
        sickness = self._peer_health.own_sickness
        return Delays(round(disk_s * 1000), round(process_s * 1000), sickness, round(self.lag_s * 1000))

    def probe_disk(self) -> int:
        """Queue a small write, and return the number of its commit."""
        return self._commits.set_metadata(DISK_PROBE_KEY, b"%d" % self._commits.open_batch)

    async def run(self) -> None:
        commits, judge = self._commits, self._judge
        now_s, cpu_s = self._now_s(), self._cpu_s()
        for pause_s in cycle(TIMER_INTERVALS_S):
            due_s, cpu_before_s, committed = now_s + pause_s, cpu_s, commits.committed
            was_committing = commits.ticket > committed
            await asyncio.sleep(pause_s)
            now_s, cpu_s = self._now_s(), self._cpu_s()
            late_s = max(0.0, now_s - due_s)
            stalled_s = max(0.0, late_s - (cpu_s - cpu_before_s))
            self.on_sample(now_s, late_s, stalled_s)
            self.lag_s += LAG_WEIGHT * (late_s - self.lag_s)
            judge.process.add(now_s, stalled_s)
            if commits.blocked_by is not None:  # The disk is full or the database is locked, which disk.py reports.
                judge.running_commit_s = 0.0
            elif commits.committed > committed:
                self._disk_used_s = now_s
                judge.end_commit(now_s)
            elif was_committing:
                judge.running_commit_s += pause_s
            if now_s - self._checked_s >= JUDGE_INTERVAL_S:
                self._check(now_s, stalled_s > HEARTBEAT_INTERVAL_S)

    def _check(self, now_s: float, has_stalled: bool) -> None:
        services, peer_health = self._services, self._peer_health
        topology = services.topology()
        peer_health.forget_departed(topology.by_node_id)
        is_alive = self._was_alive_in_stall if has_stalled else services.context.transport.is_alive
        peers = list(filter(is_alive, topology.peers_of(services.node_id)))
        self._peers, self._checked_s = peers, now_s
        others = [peer_health.delays[node_id] for node_id in peers if node_id in peer_health.delays]
        self._judge.judge(now_s, others, peer_health.distances.longest_s(peers), self._is_needed)
        peer_health.stalled_disks = self._stalled_disks(now_s)
        if self._judge.sickness is not peer_health.own_sickness:
            self._change = services.tasks.keep_running(self._change, self._announce, "announce a change of sickness")
        if self._is_probe_due(now_s, others) and not services.health.flags & ~HealthFlag.STUCK:
            self.probe_disk()

    def _stalled_disks(self, now_s: float) -> dict[int, float]:
        services, peer_health = self._services, self._peer_health
        delays_s = {node_id: d.disk_ms / 1000 for node_id, d in peer_health.delays.items() if d is not None}
        delays_s[services.node_id] = self._judge.disk_delay_s(now_s)
        is_alive = services.context.transport.is_alive
        stalled = {node_id for node_id, delay_s in delays_s.items() if delay_s >= STALLED_COMMIT_S}
        stalled = {node_id for node_id in stalled if node_id == services.node_id or is_alive(node_id)}
        if not stalled:
            return {}
        topology = services.topology()
        others = set(peer_health.writable(list(topology.by_node_id))) - stalled
        return {
            node_id: delays_s[node_id]
            for node_ids, votes in zip(topology.replica_ids, topology.votes, strict=True)
            if votes(others.intersection(node_ids)) < topology.majority
            for node_id in stalled.intersection(node_ids)
        }

    def _was_alive_in_stall(self, node_id: int) -> bool:
        """Judge a peer after a stall of this node, when all peers seem to be down until their messages are read."""
        is_heard = self._peer_health.last_heartbeat_s.get(node_id, -inf) >= self._checked_s
        return is_heard or node_id in self._peers or self._services.context.transport.is_alive(node_id)

    def _is_probe_due(self, now_s: float, others: list[Delays | None]) -> bool:
        unused_s = now_s - self._disk_used_s
        if unused_s < HEARTBEAT_INTERVAL_S or self._commits.ticket > self._commits.committed:
            return False
        return unused_s >= IDLE_PROBE_S or self._is_some_disk_suspect(now_s, others)

    def _is_some_disk_suspect(self, now_s: float, others: list[Delays | None]) -> bool:
        """Return True if this node's disk and a peer's seem to differ, so that the comparison needs fresh figures."""
        own_s = self._judge.disk_delay_s(now_s)
        others_ms = [0 if delays is None else delays.disk_ms for delays in others]
        slowest_s = max(others_ms, default=0) / 1000
        return (
            self._judge.sickness in (Sickness.SLOW_DISK, Sickness.HUNG_DISK)
            or (own_s >= DISK_DELAY_S_MIN and is_much_slower(own_s, others_ms))
            or (slowest_s >= DISK_DELAY_S_MIN and is_much_slower(slowest_s, [round(own_s * 1000)]))
        )

    def _is_needed(self) -> bool:
        topology, own_id = self._services.topology(), self._services.node_id
        others = set(self._peer_health.writable(list(topology.by_node_id))) - {own_id}
        return any(
            own_id in node_ids and votes(others.intersection(node_ids)) < topology.majority
            for node_ids, votes in zip(topology.replica_ids, topology.votes, strict=True)
        )

    async def _announce(self) -> None:
        await self._on_change(self._apply)

    def _apply(self) -> None:
        sickness = self._judge.sickness
        self._peer_health.note_sickness(self._services.node_id, sickness)
        if sickness:
            log.warning("this member is sick, and has stepped aside as primary", cause=SICKNESS_DESCRIPTIONS[sickness])
        else:
            log.info("this member is well again, and takes back its role as primary")
