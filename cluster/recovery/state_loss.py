"""Detects that this node has lost state, starts its recovery, and helps peers to detect their own losses.

For that, each node remembers the id of each peer's data directory and the peer's count of disk commits.

StateLossDetector connects the remembered peers (membership/remembered_peers.py), the startup check, the recovery of
whole partitions, the scrubber, and the quarantine of single keys.

A peer counts as remembered only once its record is on disk. A member that is killed forgets the rest, and would tell
the peer's next data directory that it has never heard of the peer. So the id of a peer's data directory is stored as
soon as it is received, and three rules apply:

- A reply counts for a peer's startup check only once the record of that peer is on disk. Every member that has
  verified a data directory will therefore report it to any later one, even after a crash. If the member crashed
  earlier, its reply did not count and the peer asks again. A record that was stored but never used costs at most an
  unnecessary recovery.
- A recovery does not finish until the records of the peers that it recovers from are on disk. A recovered node
  therefore never tells those peers that it has never heard of them.
- The fact that a peer is recovering is on disk before this node promises anything to that peer, because node metadata
  and promises reach the disk in the order in which they were written.

A loss goes undetected only if none of the members that reply has ever heard of the node. That happens if its first data
directory is lost and those members were cut off from it from the start. With five members, it also happens if the node
was down while those members lost their data directories one after another.
"""

import asyncio
from collections.abc import Callable
from functools import partial

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.remembered_peers import RememberedPeers
from kvstore.cluster.monitors.agreed_time import AgreedTime
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat, HeartbeatReply, RememberedState
from kvstore.cluster.recovery.partition_recovery import PartitionRecovery
from kvstore.cluster.recovery.quarantine import Quarantine
from kvstore.cluster.recovery.rounds import RecoveryRounds
from kvstore.cluster.recovery.scrubber import Scrubber
from kvstore.cluster.recovery.startup_check import CountQuality, StartupCheck, StateIntegrity
from kvstore.cluster.runtime.traffic import TrafficMeter

PERSIST_CHECK_S = 1.0
"""How often a node checks whether to save what it remembers about its peers' data directories and commit counts."""
ALONE_AFTER_S = 1.0
"""How long a restarted node waits for its startup check before it serves weak requests without that check."""
_BOOT_BITS = 63
log = structlog.get_logger()


class StateLossDetector:
    """Decides from heartbeats whether this node has lost state, and starts a recovery if it has.

    Creating the detector sets the UNVERIFIED health flag, which keeps the node out of service until the startup check
    has passed.
    """

    def __init__(
        self,
        services: NodeServices,
        traffic: TrafficMeter,
        agreed_time: AgreedTime,
        *,
        directory_identity: str,
        scrub_period_s: float,
        on_changed: Callable[[], None],
        on_lost: Callable[[], None],
    ) -> None:
        """Set up the startup check and the recovery components, without starting any background task.

        Args:
            services: The shared components of this node.
            traffic: The measure of client traffic, for which the scrub slows down.
            agreed_time: The time that is stored together with what this node remembers about its peers.
            directory_identity: A string that differs between a data directory and any copy of that directory.
            scrub_period_s: The period of the scrub.
            on_changed: Called when this node's health flags have changed, and peers should be notified at once.
            on_lost: Called when this node is found to have lost state.
        """
        engine = services.engine
        commits = services.commits
        self._context = services.context
        self._engine = engine
        self._commits = commits
        self._agreed_time = agreed_time
        self._health = services.health
        self._tasks = services.tasks
        self._directory_identity = directory_identity
        self._directory = services.directory
        self._on_changed = on_changed
        self._on_lost = on_lost
        self.boot_id = self._new_boot_id()
        self._is_storing_verified = False
        directory = services.directory()
        self.peers = RememberedPeers(directory.peers)
        self._durable_peers = set(self.peers.node_ids)  # the peers whose record is on disk
        initial_sequence = directory.initial_sequence(engine.commit_sequence)
        commits.change_metadata(directory.begin_check(engine.commit_sequence))
        self._unverified_from: int | None = initial_sequence
        """The node's count of disk commits at startup, which it reports until peers confirm that it lost no state.

        The value becomes None once that confirmation is on disk or a recovery starts.
        """
        self.startup_check = StartupCheck(
            services.node_id,
            services.topology,
            incarnation=engine.incarnation,
            initial_sequence=initial_sequence,
            is_copied=directory.is_copy(directory_identity),
            log_doubt=directory.log.doubt,
            peer_sequences=self.peers.commit_sequences(),
        )
        self._health.awaits_first_check = self.startup_check.is_new
        if directory.loss_reason:
            self.startup_check.mark_lost(directory.loss_reason)
        self.rounds = RecoveryRounds(services)
        if self.startup_check.is_in_doubt:
            self.rounds.randomize_ballots()
        self.recovery = PartitionRecovery(services, self.rounds, self._on_recovered)
        self.quarantine = Quarantine(services, self.rounds, self.recovery, on_state_lost=self.report_loss)
        self.scrubber = Scrubber(
            services, traffic, period_s=scrub_period_s, on_corrupt=self.quarantine.handle_corrupt_rows
        )
        self._holds_partition = services.holds_partition
        services.replica.restorer.leaves.on_mismatch = self._on_stale_rows
        self._health.set_flag(HealthFlag.UNVERIFIED, self.startup_check.waiting_message)

    async def start(self) -> None:
        """Start the background tasks, and start a recovery if this node is already known to have lost state."""
        self.rounds.start()
        if self.startup_check.integrity is StateIntegrity.LOST:
            self._begin_recovery()
        elif self.startup_check.log_doubt:
            log.warning("this node may have lost its latest commits", reason=self.startup_check.log_doubt)
        await self.scrubber.start()
        self._tasks.spawn(self._persist_peers_periodically(), "store the remembered peers")
        if self.startup_check.is_own_directory:
            self._tasks.spawn(self._trust_own_data_later(), "serve weak requests without a majority")
        self._tasks.spawn(self.quarantine.run(), "recover corrupt keys")
        self._apply_integrity(self.startup_check.evaluate())

    async def _trust_own_data_later(self) -> None:
        await asyncio.sleep(ALONE_AFTER_S)
        self._health.trusts_own_data = True

    # -- heartbeats --------------------------------------------------------------------------------------------

    def on_heartbeat(self, heartbeat: Heartbeat) -> RememberedState | None:
        """Record a peer's heartbeat, and return what this node knew about the peer before the peer last started."""
        node_id, boot_id = heartbeat.node_id, heartbeat.boot_id
        remembered = self.peers.state_before(node_id, boot_id)
        if heartbeat.health_flags & int(HealthFlag.RECOVERING):
            self.peers.note_recovering(node_id, boot_id)
        elif heartbeat.health_flags & int(HealthFlag.UNVERIFIED):
            self.peers.note_query(node_id, heartbeat.incarnation, boot_id)
        else:
            self.peers.note_full_member(node_id, heartbeat.incarnation, boot_id, heartbeat.commit_sequence)
        if self.peers.must_persist(node_id):
            self._store_peers()
        return remembered

    def count_quality(self, heartbeat: Heartbeat) -> CountQuality:
        """Return how reliably this node remembers the commit count of the peer that sent the heartbeat."""
        if self.startup_check.is_in_doubt:
            return CountQuality.UNRELIABLE
        may_be_outdated = self.peers.may_be_outdated(heartbeat.node_id, heartbeat.boot_id)
        return CountQuality.LOWER_BOUND if may_be_outdated else CountQuality.EXACT

    def is_remembered_on_disk(self, node_id: int) -> bool:
        """Return True if what this node remembers about a peer is on disk.

        Even after a crash, this node then notices if the peer comes back with a new data directory.
        """
        return node_id in self._durable_peers

    def on_heartbeat_reply(self, node_id: int, reply: HeartbeatReply, sent_s: float, boot_id: int) -> None:
        """Pass a peer's heartbeat reply to the check for lost state, and to any running recovery.

        `sent_s` is the monotonic time at which the heartbeat was sent. `boot_id` is the id that this node had then,
        which changes with every start and every recovery. If the id has changed since, only the reply's ballot is used.
        Otherwise a late reply from before a recovery would mistake the recovered node for another process that has
        replaced it.
        """
        self.rounds.on_heartbeat_reply(node_id, reply)
        if boot_id != self.boot_id:
            return
        if node_id in self._durable_peers:
            self.recovery.note_peer_ballot(node_id, reply.ballot, sent_s)
        self._apply_integrity(self.startup_check.record_reply(node_id, reply))

    def commit_position(self) -> tuple[int, int]:
        """Return this node's boot id (random for each start) and its count of disk commits.

        Every network frame of replies carries both, so that peers can later tell whether this node has lost state.
        """
        return self.boot_id, self.reported_sequence

    @property
    def reported_sequence(self) -> int:
        """Return the count of disk commits to report to peers.

        The result never exceeds the count that this node would have after a restart, which would look like lost state.
        """
        return self._engine.commit_sequence if self._unverified_from is None else self._unverified_from

    # -- state transitions -------------------------------------------------------------------------------------

    def report_loss(self, reason: str) -> None:
        """Start a recovery of all partitions, because this node has lost state and the affected keys are unknown."""
        self.startup_check.mark_lost(reason)
        self._begin_recovery()

    def _on_stale_rows(self, partition: int) -> None:
        """Recover all partitions, because the lost page may also have held promises, which no hash tree covers."""
        if self._holds_partition(partition) and partition not in self._health.recovering:
            self.report_loss(
                f"rows of partition {partition} are missing or out of date: they do not match the stored hash trees, "
                "so the disk has lost a write"
            )

    def on_new_topology(self, replica_sets_changed: bool) -> None:
        """For a new topology, repeat the check for lost state, and restart any recovery if its replicas changed."""
        if replica_sets_changed and self._health.flags & HealthFlag.RECOVERING:
            self.recovery.begin(self.startup_check.reason)
        self.repeat_startup_check()

    def repeat_startup_check(self) -> None:
        """Evaluate the startup check again. A verified node stops voting if the check is now held back."""
        integrity = self.startup_check.evaluate()
        if integrity is StateIntegrity.UNVERIFIED and not self._health.flags & HealthFlag.UNVERIFIED:
            self._is_storing_verified = False
            self._health.set_flag(HealthFlag.UNVERIFIED, self.startup_check.waiting_message)
            self._on_changed()
        self._apply_integrity(integrity)

    def _apply_integrity(self, integrity: StateIntegrity) -> None:
        is_unverified = self._health.reason_for(HealthFlag.UNVERIFIED) is not None
        if integrity is StateIntegrity.LOST:
            if not self._health.flags & HealthFlag.RECOVERING:
                self._begin_recovery()
        elif is_unverified and integrity is StateIntegrity.INTACT:
            # The verified state must reach the disk before any vote does (see `reported_sequence`). On a full disk that
            # write may never finish. Nothing else is committed then either, so the node can start serving reads.
            if not self._is_storing_verified:
                self._is_storing_verified = True
                self.startup_check.log_doubt = ""
                ticket = self._commits.change_metadata(self._directory().pass_check(self._directory_identity))
                self._commits.on_durable(ticket, self._on_verified)
            elif self._commits.blocked_by:
                self._start_serving()
        elif is_unverified and integrity is StateIntegrity.UNVERIFIED:
            self._health.set_flag(HealthFlag.UNVERIFIED, self.startup_check.waiting_message)

    def _on_verified(self) -> None:
        self._unverified_from = None
        self._start_serving()

    def _start_serving(self) -> None:
        if self.startup_check.integrity is StateIntegrity.INTACT and self._health.flags & HealthFlag.UNVERIFIED:
            self._health.awaits_first_check = False
            self._health.clear_flag(HealthFlag.UNVERIFIED)
            self._on_changed()

    def _begin_recovery(self) -> None:
        self._unverified_from = None
        self._health.awaits_first_check = False
        self._on_lost()
        # This node's memory of its peers is as stale as the rest of its state, and must not be used to judge them.
        self.peers.clear()
        self._durable_peers = set()  # a new set, so that pending commit callbacks update only the old one
        self._store_peers()
        self.recovery.begin(self.startup_check.reason)
        self.startup_check.log_doubt = ""
        self._health.clear_flag(HealthFlag.UNVERIFIED)
        self._on_changed()

    def _on_recovered(self) -> None:
        """End a recovery with a new boot id (random for each start), so that peers see this node as restarted."""
        self.boot_id = self._new_boot_id()
        self._commits.change_metadata(self._directory().trust_copy(self._directory_identity))
        self.startup_check.mark_recovered()
        self._on_changed()

    def _new_boot_id(self) -> int:
        return self._context.random.getrandbits(_BOOT_BITS) or 1

    async def _persist_peers_periodically(self) -> None:
        while True:
            await asyncio.sleep(PERSIST_CHECK_S)
            if self.peers.should_persist(lambda node_id: not self._context.transport.is_alive(node_id)):
                self._store_peers()

    def _store_peers(self) -> None:
        node_ids = self.peers.node_ids
        ticket = self._agreed_time.store_with(*self._directory().remember_peers(self.peers.pack()))
        self._commits.on_durable(ticket, partial(self._durable_peers.update, node_ids))
