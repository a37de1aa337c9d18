"""Sends and receives the heartbeats that every member exchanges with every other member several times a second.

A heartbeat and its reply carry the node's health flags (membership/health.py), its wall clock (monitors/clock_skew.py),
its delays (monitors/sickness.py), the progress of its data directory, from which peers detect state loss
(recovery/state_loss.py), and whether a restore is unfinished (snapshots/restore_status.py). A reply also reports the
node's missing links (membership/links.py), and its weak writes that no majority has yet
(coordination/weak_writing/minority_writes.py), and renews the sender's leases on its policies and its access tokens
(membership/table_lease.py).
"""

import asyncio
from collections.abc import Callable, Container
from functools import partial
from math import inf

from kvstore.cluster.coordination.forwarding.order_switch import OrderSwitch
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.weak_writing.minority_writes import MinorityWrites
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.link.transport import ask_live_nodes
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S, half_rate_peers
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.links import LinkReports
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.monitors.clock_skew import ClockSkewMonitor
from kvstore.cluster.monitors.sickness import SicknessMonitor
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat, HeartbeatReply
from kvstore.cluster.protocol.messages.replication import PeerResult, Respond
from kvstore.cluster.protocol.prepared import BallotExpiry
from kvstore.cluster.recovery.state_loss import StateLossDetector
from kvstore.cluster.runtime.clock import sleep_to_tick
from kvstore.cluster.snapshots.restore_status import RestoreStatus
from kvstore.cluster.tokens.copies import TokenCopies

STARTUP_HEARTBEATS = 100
"""How many heartbeats a starting node sends at the shorter startup interval, at most."""
STARTUP_INTERVAL_S = 0.02
"""The heartbeat interval of a starting node. It is short because the node cannot serve requests until its peers have
confirmed that it has not lost state."""
FLUSH_TIMEOUT_S = 1.0
"""How long a node waits for its peers to confirm that they have received its latest heartbeat."""
FLUSH_DELAY_S = 0.03
"""How long a node keeps waiting after its peers have confirmed a heartbeat. Requests that the peers sent earlier travel
on other connections, so they may arrive after the confirmation.
"""
STARTING_FLAGS = HealthFlag.UNVERIFIED | HealthFlag.RECOVERING


class Heartbeats:
    """Exchanges heartbeats with the other members, and passes what they report to the components that need it."""

    def __init__(
        self,
        services: NodeServices,
        state_loss: StateLossDetector,
        clock_monitor: ClockSkewMonitor,
        sickness_monitor: SicknessMonitor,
        restore: RestoreStatus,
        links: LinkReports,
        minority_writes: MinorityWrites,
        ballot_expiry: BallotExpiry,
        policies: Policies,
        token_copies: TokenCopies,
        order_switch: OrderSwitch,
    ) -> None:
        self.services = services
        self.state_loss = state_loss
        self.clock_monitor = clock_monitor
        self.sickness_monitor = sickness_monitor
        self.restore = restore
        self.links = links
        self.minority_writes = minority_writes
        self.ballot_expiry = ballot_expiry
        self.policies = policies
        self.token_copies = token_copies
        self.order_switch = order_switch
        self._clock = self.services.context.clock
        self._ballots = self.services.context.ballots
        self._peer_health = self.services.context.peer_health
        self._transport = self.services.context.transport
        self._gate = self.services.gate
        self._reported_flags: dict[int, int] = {}
        self.unaware_peers_s: dict[int, float] = {}
        """The peers that may not use this node yet, with the time of its start or its last report of STARTING_FLAGS.

        A peer is removed once it has connected to this node, and has replied to a heartbeat without those flags.
        """
        self._is_shutting_down = False
        self.on_round_trip: Callable[[int, float], None] = lambda node_id, seconds: None
        """Receives the peer's node id and the round-trip time, in seconds, of each heartbeat."""

    async def run(self, before_each: Callable[[], None]) -> None:
        """Send heartbeats until cancelled, and call `before_each` before each round of heartbeats."""
        self.unaware_peers_s |= dict.fromkeys(self._peers, self._clock.monotonic_s())
        rounds = 0
        while True:
            before_each()
            self._check_own_writes()
            is_starting = rounds < STARTUP_HEARTBEATS and HealthFlag.UNVERIFIED in self.services.health.flags
            self.send_to_all(half_rate_peers(self.services.topology(), self.services.node_id) if rounds % 2 else ())
            self.clock_monitor.check()
            rounds += 1
            await sleep_to_tick(self._clock, STARTUP_INTERVAL_S if is_starting else HEARTBEAT_INTERVAL_S)

    def _check_own_writes(self) -> None:
        wait_ms = self.minority_writes.longest_wait_ms()
        self.ballot_expiry.note_report(self.services.node_id, self._clock.monotonic_s(), wait_ms)
        self.minority_writes.store_overdue()

    def send_to_all(self, skipped: Container[int] = ()) -> None:
        heartbeat = self._new_heartbeat()
        on_reply = partial(self._on_reply, self._clock.monotonic_s(), heartbeat)
        for node_id in self._peers:
            if node_id not in skipped:
                self._transport.send(node_id, heartbeat, on_reply)
        if heartbeat.health_flags and heartbeat.health_flags & STARTING_FLAGS:
            live_peers = filter(self._transport.is_alive, self._peers)
            self.unaware_peers_s |= dict.fromkeys(live_peers, self._clock.monotonic_s())

    def announce_shutdown(self) -> None:
        """Tell the other members, now and in every later heartbeat, that this node is shutting down."""
        self._is_shutting_down = True
        self.send_to_all()

    async def flush(self, deadline_s: float) -> None:
        """Wait until the messages that are in flight between this node and its live peers have arrived, in both
        directions.
        """
        timeout_s = min(FLUSH_TIMEOUT_S, deadline_s - self._clock.monotonic_s())
        if any(map(self._transport.is_alive, self._peers)) and timeout_s > 0:
            await ask_live_nodes(self._transport, self._peers, self._new_heartbeat(), timeout_s)
            await asyncio.sleep(FLUSH_DELAY_S)

    async def announce_expiry(self, expired_until_ms: int) -> bool:
        """Make the clocks of the live members catch up with a time up to which a listing will skip expired values.

        A member that misses this heartbeat learns the time from the next heartbeat of any other member. Return False
        if a member has refused the time as too far ahead, and no majority has accepted it.
        """
        self._ballots.catch_up(expired_until_ms)
        replies = await ask_live_nodes(self._transport, self._peers, self._new_heartbeat(), 2 * HEARTBEAT_INTERVAL_S)
        floors_ms = [reply.expired_until_ms for reply in replies.values() if isinstance(reply, HeartbeatReply)]
        accepted = [floor_ms >= expired_until_ms for floor_ms in (self._ballots.floor_ms, *floors_ms)]
        return all(accepted) or sum(accepted) >= majority(1 + len(replies))

    def handle(self, heartbeat: Heartbeat, respond: Respond, token: int) -> None:
        """Record a peer's heartbeat, and reply at once with this node's own status."""
        state_loss = self.state_loss
        self._peer_health.last_heartbeat_s[heartbeat.node_id] = self._clock.monotonic_s()
        was_unverified = self._reported_flags.get(heartbeat.node_id, 0) & int(HealthFlag.UNVERIFIED)
        self._reported_flags[heartbeat.node_id] = heartbeat.health_flags
        self._peer_health.note_delays(heartbeat.node_id, heartbeat.delays)
        self._gate.merge(heartbeat.protocol_generations)
        self._update_peer(heartbeat.node_id, heartbeat.protocol)
        self.order_switch.on_heartbeat(heartbeat)
        self.restore.merge(heartbeat.restore_state)
        self._ballots.catch_up(heartbeat.expired_until_ms)
        remembered = state_loss.on_heartbeat(heartbeat)
        is_recorded = state_loss.is_remembered_on_disk(heartbeat.node_id)
        reply = HeartbeatReply(
            wall_ms=self._clock.wall_ms(),
            commit_sequence=state_loss.reported_sequence,
            health_flags=self._health_flags,
            remembered=remembered,
            ballot=self._ballots.highest,
            is_remembered_on_disk=is_recorded and state_loss.startup_check.may_confirm(heartbeat),
            count_quality=state_loss.count_quality(heartbeat),
            protocol=self._gate.own_protocol,
            restore_state=self.restore.state,
            expired_until_ms=self._ballots.floor_ms,
            minority_wait_ms=self.minority_writes.longest_wait_ms(),
            missing_links=self.links.missing_at(self.services.node_id),
            delays=self.sickness_monitor.delays(),
            has_read_errors=self.services.engine.recent_read_error is not None,
            agreed_ms=self.clock_monitor.agreed_time.now_ms(),
            policies_version=self.policies.reported_version(),
            policy_lease_ms=self.policies.grant_ms(heartbeat.node_id),
            tokens_version=self.token_copies.lease.report(),
            is_gate_open=True,
        )
        if reply.health_flags and reply.health_flags & STARTING_FLAGS:
            self.unaware_peers_s[heartbeat.node_id] = self._clock.monotonic_s()
        respond(token, reply)
        if was_unverified and not heartbeat.health_flags:
            self.send_to_all()  # If the peer knows that this node has lost state, its report counts from now on.

    def _on_reply(self, sent_s: float, heartbeat: Heartbeat, node_id: int, reply: PeerResult) -> None:
        if isinstance(reply, HeartbeatReply):
            round_trip_s = self._clock.monotonic_s() - sent_s
            self.on_round_trip(node_id, round_trip_s)
            lag_s = self.sickness_monitor.lag_s + (0 if reply.delays is None else reply.delays.lag_ms / 1000)
            self._peer_health.distances.record(node_id, round_trip_s, lag_s)
            self.clock_monitor.record_sample(node_id, reply.wall_ms, reply.agreed_ms, sent_s)
            # A heartbeat that the peer has since sent on the other connection may have newer health flags.
            if self._peer_health.last_heartbeat_s.get(node_id, -inf) <= sent_s:
                self._reported_flags[node_id] = reply.health_flags
                self._peer_health.note_delays(node_id, reply.delays)
            self._update_peer(node_id, reply.protocol)
            self.order_switch.check()
            self.restore.merge(reply.restore_state)
            self._ballots.catch_up(reply.expired_until_ms)
            self._peer_health.has_read_errors[node_id] = reply.has_read_errors
            self._peer_health.highest_ballots[node_id] = reply.ballot
            self.policies.on_heartbeat_reply(node_id, reply, sent_s, heartbeat.wall_ms)
            self.token_copies.on_heartbeat_reply(node_id, reply, sent_s, heartbeat.wall_ms)
            self.links.record(node_id, reply.missing_links)
            if reply.minority_wait_ms is not None:
                self.ballot_expiry.note_report(node_id, sent_s, reply.minority_wait_ms)
            has_connected = node_id in self._peer_health.last_heartbeat_s
            if node_id in self.unaware_peers_s and has_connected and not heartbeat.health_flags & STARTING_FLAGS:
                del self.unaware_peers_s[node_id]
            self.state_loss.on_heartbeat_reply(node_id, reply, sent_s, heartbeat.boot_id)

    def _update_peer(self, node_id: int, protocol: int) -> None:
        self._gate.note_protocol(node_id, protocol)
        self._peer_health.note_flags(node_id, self._reported_flags[node_id] | self.clock_monitor.peer_flags(node_id))

    def _new_heartbeat(self) -> Heartbeat:
        boot, sequence = self.state_loss.commit_position()
        return Heartbeat(
            wall_ms=self._clock.wall_ms(),
            commit_sequence=sequence,
            health_flags=self._health_flags,
            node_id=self.services.node_id,
            incarnation=self.services.engine.incarnation,
            boot_id=boot,
            protocol=self._gate.own_protocol,
            restore_state=self.restore.state,
            expired_until_ms=self._ballots.floor_ms,
            delays=self.sickness_monitor.delays(),
            members_of_protocol_22={} if self._gate.is_open else dict.fromkeys(self._gate.generations, 1),
            protocol_generations=self._gate.generations,
            has_far_member=self.order_switch.has_far_member,
            ownership_lease=None if self._health_flags else self.order_switch.leases.lend(),
            asks_for_lease=self.order_switch.leases.is_asking,
        )

    @property
    def _health_flags(self) -> HealthFlag:
        flags = self.services.health.flags
        return flags | HealthFlag.LEAVING if self._is_shutting_down else flags

    @property
    def _peers(self) -> list[int]:
        return self.services.topology().peers_of(self.services.node_id)
