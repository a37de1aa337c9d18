"""Builds the components of one node and connects them to each other.

The storage engine, the transport, the clock and the source of randomness are passed in, so that the simulator can
replace them. The components are built from the bottom layer up. Some constructors read the clock or draw random
numbers, so changing their order changes what a simulator seed does.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import cast

from kvstore.cluster.commands.execution import Executor
from kvstore.cluster.commands.node_access import NodeAccess
from kvstore.cluster.commands.pipeline import Pipeline
from kvstore.cluster.commands.retries.service import Retries
from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.coordination.fencing.fence_guard import FenceGuard
from kvstore.cluster.coordination.forwarding.forward_handler import ForwardHandler
from kvstore.cluster.coordination.forwarding.order_switch import OrderSwitch
from kvstore.cluster.coordination.forwarding.primary_handoff import PrimaryHandoff
from kvstore.cluster.coordination.internal_keys import InternalKeys
from kvstore.cluster.coordination.reading.listing import KeyLister
from kvstore.cluster.coordination.reading.range_comparison import slices_of_digests
from kvstore.cluster.coordination.reading.replicating_read import ReadFunction
from kvstore.cluster.coordination.reading.sizes import ValueSizes
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.weak_writing.displaced_writes import DisplacedWrites
from kvstore.cluster.coordination.weak_writing.hints import BYTES_MAX, HintedHandoff
from kvstore.cluster.coordination.weak_writing.superseded_writes import SupersededWrites
from kvstore.cluster.coordination.weak_writing.weak_write_run import WeakWriteContext
from kvstore.cluster.coordination.weak_writing.weak_writes import WeakWriter
from kvstore.cluster.coordination.write_gate import WriteGate
from kvstore.cluster.coordination.writing.fast_path_rules import FastPathRules
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.heartbeats import Heartbeats
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.history.service import HistoryService
from kvstore.cluster.link.relay import Relays
from kvstore.cluster.link.span_recorder import WaitRecorder
from kvstore.cluster.link.transport import DirectTransport
from kvstore.cluster.locks.service import ClusterLocks
from kvstore.cluster.membership.directory_state import COVERED_BY_AGREED_TIME
from kvstore.cluster.membership.health import NodeHealth
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.membership.upgrade_gate import MEMBER_PROTOCOLS, UpgradeGate, stored_generations
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY
from kvstore.cluster.monitors.agreed_time import AgreedTime
from kvstore.cluster.monitors.clock_skew import ClockSkewMonitor
from kvstore.cluster.monitors.disk import RESERVE_BYTES, DiskMonitor
from kvstore.cluster.monitors.sickness import SicknessMonitor
from kvstore.cluster.outbox.listings import OutboxListings
from kvstore.cluster.outbox.sweeper import MarkerSweeper
from kvstore.cluster.protocol.versions import LATEST_PROTOCOL
from kvstore.cluster.quotas.guard import QuotaGuard
from kvstore.cluster.quotas.ledger import QuotaLedger
from kvstore.cluster.rebalancing.admin import MembershipAdmin
from kvstore.cluster.rebalancing.first_balance import FirstBalance
from kvstore.cluster.rebalancing.rebalancer import Rebalancer
from kvstore.cluster.rebalancing.throttle import BYTES_PER_S, Throttle
from kvstore.cluster.rebalancing.topology_register import TopologyRegister
from kvstore.cluster.recovery.state_loss import StateLossDetector
from kvstore.cluster.repair.anti_entropy.loop import INTERVAL_S, AntiEntropy
from kvstore.cluster.repair.tombstone_gc.collector import PURGE_AFTER_S, TombstoneCollector
from kvstore.cluster.repair.tombstone_gc.fences import FenceRetirer
from kvstore.cluster.repair.tombstone_gc.participant import GcParticipant
from kvstore.cluster.replica.hash_trees import HashTrees
from kvstore.cluster.replica.replica import Replica
from kvstore.cluster.replica.states import KeyStates
from kvstore.cluster.replica.watermarks import PartitionWatermarks
from kvstore.cluster.routing import ReadRouter
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.cluster.runtime.ticks import TickScheduler
from kvstore.cluster.runtime.traffic import TrafficMeter
from kvstore.cluster.snapshots.listings import SnapshotListings
from kvstore.cluster.snapshots.marks import RangeMarks
from kvstore.cluster.snapshots.preimages import SnapshotPreimages
from kvstore.cluster.snapshots.restore import BackupRestorer
from kvstore.cluster.snapshots.restore_status import RestoreStatus
from kvstore.cluster.snapshots.service import SnapshotService
from kvstore.cluster.tokens.copies import TokenCopies
from kvstore.cluster.tracing.tracer import Tracer
from kvstore.cluster.transactions.service import TransactionService
from kvstore.cluster.watching.peer_requests import WatchRequester
from kvstore.cluster.watching.service import WatchService
from kvstore.cluster.write_path.hooks import WriteHooks
from kvstore.storage.engine import StorageEngine
from kvstore.storage.group_commit import GroupCommit
from kvstore.storage.record import Record

CLOCK_CEILING = "clock_ceiling_ms"
"""The node metadata key that stores an upper bound on the timestamps of all Paxos ballots that this node has issued."""


@dataclass(kw_only=True, eq=False, repr=False)
class NodeComponents(ABC):
    """Creates and holds all components of a node. The subclass ClusterNode starts, stops and uses them."""

    node_id: int
    topology: Callable[[], Topology]
    """Returns the current topology."""
    switch_topology: Callable[[Topology], None] = lambda topology: None
    """Must first flush the transport's queued messages, and then make `topology()` return the new topology."""
    engine: StorageEngine
    """The node's storage engine, which must be open."""
    commits: GroupCommit
    direct_transport: DirectTransport
    clock: Clock
    random: Random
    tasks: Tasks
    recorder: WaitRecorder = field(default_factory=WaitRecorder)
    """Collects the trace spans of the transport and the storage engine, if they record any."""
    ticks: TickScheduler = field(default_factory=TickScheduler)
    """The scheduler with which the transport sends its frames."""
    cpu_s: Callable[[], float] = lambda: 0.0
    """Returns the CPU time that the process has used."""
    directory_identity: str = ""
    """A string that differs between a data directory and any copy of that directory."""
    data_directory: str | None = None
    """The path under which snapshots keep their temporary files."""
    cache_bytes_max: int
    clock_offset_max_s: float
    disk_reserve_bytes: int = RESERVE_BYTES
    hints_bytes_max: int = BYTES_MAX
    """The size limit of hints and displaced writes together, and also of the outbox."""
    scrub_period_s: float = 60.0
    anti_entropy_interval_s: float = INTERVAL_S
    purge_after_s: float = PURGE_AFTER_S
    move_bytes_per_s: int = BYTES_PER_S
    protocol: int = LATEST_PROTOCOL
    """The protocol that the node announces. Tests lower it to close the upgrade gate."""

    def __post_init__(self) -> None:
        """Build the components without starting any background task."""
        self.hooks = WriteHooks()
        self.health = NodeHealth(self._on_healthy)
        self.relays = Relays(
            self.direct_transport, self.node_id, self.topology, self.clock, self.random, self.health, self._on_replies
        )
        self.transport = self.relays.transport
        self.peer_health = self.relays.peer_health
        stored, store = stored_generations(self.engine.metadata), partial(self.commits.set_metadata, MEMBER_PROTOCOLS)
        self.gate = UpgradeGate(self.node_id, self.protocol, self.topology, self.transport.is_alive, stored, store)
        self._build_replica()
        self._build_context()
        self._build_writers()
        self._build_coordinator()
        self.disk_monitor = DiskMonitor(self.services, self.disk_reserve_bytes)
        self.clock_monitor = ClockSkewMonitor(self.services, self.clock_offset_max_s, self.agreed_time)
        self.sickness_monitor = SicknessMonitor(self.services, self.cpu_s, self._change_sickness)
        self.transactions = TransactionService(
            self.services, self.coordinator, self.primary.intent_waiters, self.fast_path.unprepared
        )
        self.sizes = ValueSizes(self.services)
        self._build_routing()
        self._build_recovery()
        self._build_snapshots_and_heartbeats()
        self._build_repair()
        self._build_watches()
        self._build_rebalancing()

    @abstractmethod
    def adopt_topology(self, topology: Topology) -> None:
        """Switch to `topology` if it has a later epoch than the current topology."""

    def _build_replica(self) -> None:
        ceiling_ms = int(self.engine.metadata.get(CLOCK_CEILING, b"0"))
        self.ballots = BallotClock(self.clock, self.node_id, ceiling_ms, self._store_clock_ceiling)
        self.ballots.skew_max_ms = int(2000 * self.clock_offset_max_s)
        self.agreed_time = AgreedTime(
            self.clock, self.commits, self.engine.metadata, (CLOCK_CEILING, *COVERED_BY_AGREED_TIME)
        )
        self.trees = HashTrees(self.topology().partitions, self.engine.leaves)
        self.engine.expect_range_slices(slices_of_digests(self.topology()))
        self.watermarks = PartitionWatermarks(self.trees.partition_of, self.engine.metadata)
        states = KeyStates(
            self.hooks,
            self.commits,
            self.trees,
            self.watermarks,
            cache_bytes_max=self.cache_bytes_max,
            on_displaced=self._on_displaced,
        )
        self.replica = Replica(self.engine, states, self.ballots, self.tasks, self.health)

    def _build_context(self) -> None:
        epoch = self.topology().epoch
        self.context = ProtocolContext(
            self.transport, self.ballots, self.clock, self.random, self.peer_health, epoch, self.ticks
        )
        self.services = NodeServices(
            self.context,
            self.replica,
            self.engine,
            self.commits,
            self.watermarks,
            self.trees,
            self.health,
            self.tasks,
            self.topology,
            self.node_id,
            self.hooks,
            self.clock_offset_max_s,
            self.gate,
        )
        self.tracer = Tracer(self.services, self.recorder)

    def _build_writers(self) -> None:
        self.fast_path = FastPathRules(self.services, self.purge_after_s)
        self.prepared = self.fast_path.prepared
        self.primary = Primary(self.services, self.fast_path)
        self.forward_handler = ForwardHandler(self.services, self.primary)
        self.superseded_writes = SupersededWrites(self.services)
        self.hooks.on_weak_overwritten = self.superseded_writes.on_overwritten
        self.displaced_writes = DisplacedWrites(self.services, self.superseded_writes, self._on_undelivered_write)
        self.hints = HintedHandoff(self.services, self.displaced_writes, self.hints_bytes_max)
        self.weak_writes = WeakWriteContext(self.services, self.hints, self.displaced_writes)

    def _build_coordinator(self) -> None:
        coordinator = Coordinator(self.services, WeakWriter(self.weak_writes), self.primary)
        self.coordinator = coordinator
        self.fence_guard = FenceGuard(self.services, coordinator.granted_fences, self.primary)
        self.hooks.guard_fenced = self.fence_guard.submit
        self.write_gate = WriteGate(self.clock, self.hooks, coordinator.running)
        self.context.submit = coordinator.submit_one
        self.primary_handoff = PrimaryHandoff(self.services, self.primary, coordinator.submit)
        self.order_switch = OrderSwitch(self.services, self.primary_handoff, self.fast_path, self._send_heartbeats)
        deferred = self.displaced_writes.deferred
        self.lister = KeyLister(self.services, coordinator.read, self._announce_expiry, deferred)
        internal_keys = self.internal_keys = InternalKeys(self.services, coordinator, self.lister.page)
        self.locks = ClusterLocks(self.services, self.primary, internal_keys)
        self.token_copies = TokenCopies(self.services, internal_keys, was_rolled_back=self.agreed_time.was_rolled_back)

    def _build_routing(self) -> None:
        self.policies = Policies(
            self.services, self.locks.registers, self.coordinator, on_change=self._on_policies_changed
        )
        self.quotas = QuotaLedger(self.services, self.policies)
        guard = QuotaGuard(self.services, self.coordinator, self.sizes, self.quotas)
        executor = Executor(
            self.services,
            self.coordinator,
            self.transactions,
            self.policies,
            self.quotas,
            lambda request: self.pipeline.deliver(request),  # noqa: PLW0108 - the pipeline does not exist yet
            self.hints_bytes_max,
        )
        self.outbox = executor.outbox
        self.weak_writes.minority_writes.longest_patch_wait_s = self.outbox.store.longest_patch_wait_s
        self.router = ReadRouter(self.services, self.coordinator, self.outbox)
        forget_reads = self.router.bounded_reads.forget_everywhere
        self.history = HistoryService(self.services, self.policies, self.locks.registers.keys, forget_reads)
        node = NodeAccess(self.services, self.coordinator, self.router, self.outbox.progress)
        self.pipeline: Pipeline = Pipeline(node, executor, Retries(node, self.history), self.policies, guard)
        read = cast(ReadFunction, self.router.read)  # Only a fenced read has further outcomes.
        self.listings = OutboxListings(self.outbox, self.lister, read)
        self.snapshot_listings = SnapshotListings(
            self.services,
            self.lister,
            announce_expiry=self._announce_expiry,
            deferred=self.displaced_writes.deferred,
            wait_for_outbox=self.listings.wait_for_ranges,
        )
        self.marker_sweeper = MarkerSweeper(self.locks.registers)

    def _build_recovery(self) -> None:
        self.topology_register = TopologyRegister(self.services, self.adopt_topology)
        self.traffic = TrafficMeter(self.clock)
        self.state_loss = StateLossDetector(
            self.services,
            self.traffic,
            self.agreed_time,
            directory_identity=self.directory_identity,
            scrub_period_s=self.scrub_period_s,
            on_changed=self._send_heartbeats,
            on_lost=self._on_state_lost,
        )

    def _build_snapshots_and_heartbeats(self) -> None:
        """Build the snapshot and heartbeat components together, because heartbeats report whether a backup is being
        restored.
        """
        services = self.services
        self.preimages = SnapshotPreimages(services, self.data_directory)
        self.marks = RangeMarks(services, self.data_directory)
        self.snapshots = SnapshotService(services)
        self.restore_status = RestoreStatus(services)
        self.restore_status.on_change = self.router.bounded_reads.forget
        self.heartbeats = Heartbeats(
            services,
            self.state_loss,
            self.clock_monitor,
            self.sickness_monitor,
            self.restore_status,
            self.relays.links,
            self.weak_writes.minority_writes,
            self.fast_path.ballot_expiry,
            self.policies,
            self.token_copies,
            self.order_switch,
        )
        self.restorer = BackupRestorer(
            services, self.locks.registers, self.restore_status, send_heartbeats=self.heartbeats.flush
        )

    def _build_repair(self) -> None:
        # Each name is the subject of the message that says what is holding back tombstone collection.
        oldest_versions = {
            "a hint": self.hints.oldest_version,
            "a displaced write": self.displaced_writes.oldest_version,
            "a running weak write": self.weak_writes.oldest_version,
            "a waiting patch": self.outbox.store.oldest_patch,
            "a running backup": self.preimages.oldest,
        }
        self.gc_participant = GcParticipant(self.services, oldest_versions, self.fence_guard)
        self.anti_entropy = AntiEntropy(
            self.services, self.anti_entropy_interval_s, self.gc_participant.adopt_watermark
        )
        retirer = FenceRetirer(self.services, self.coordinator.reader, self.locks.registers.of(RESTORE_KEY))
        self.tombstone_gc = TombstoneCollector(self.services, self.anti_entropy.comparer, retirer, self.purge_after_s)
        self.state_loss.scrubber.on_marks = self.tombstone_gc.patch_marks.note

    def _build_watches(self) -> None:
        peer_requests = WatchRequester(self.services, self.coordinator.read, self.sizes)
        self.watches = WatchService(peer_requests, self.lister.page, self.state_loss.boot_id, self.purge_after_s)
        self.hooks.on_accepted = self.watches.log.add
        self.hooks.on_restored = self.watches.log.mark_gap

    def _build_rebalancing(self) -> None:
        self.throttle = Throttle(self.clock, self.traffic, self.move_bytes_per_s)
        self.rebalancer = Rebalancer(
            self.services,
            self.topology_register,
            self.throttle,
            self.hints,
            self.displaced_writes,
            count_waiting_changes=self.outbox.acknowledged_count,
            are_watches_behind=self.watches.needs_previous_epoch,
        )
        self.admin = MembershipAdmin(
            self.services, self.topology_register, self.rebalancer, self.policies.current_table
        )
        self.first_balance = FirstBalance(self.services, self.admin)

    # -- callbacks through which a component reaches components that are built after it ------------------------------

    def _store_clock_ceiling(self, ceiling_ms: int, on_durable: Callable[[], None]) -> None:
        self.agreed_time.lower(self.ballots.now_ms(), self.clock.monotonic_s())
        ticket = self.agreed_time.store_with(CLOCK_CEILING, str(ceiling_ms).encode())
        self.commits.on_durable(ticket, on_durable)

    def _on_policies_changed(self) -> None:
        # History dates an unrecorded write by its version, which must therefore not be older than the last policy.
        self.prepared.clear()
        self.quotas.adopt(self.policies.table)

    def _on_state_lost(self) -> None:
        self.topology_register.mark_votes_lost()
        self.token_copies.require_read()

    def _on_replies(self, node_id: int, boot: int, commit_sequence: int) -> None:
        self.state_loss.peers.note_commit_sequence(node_id, boot, commit_sequence)

    def _on_displaced(self, key: bytes, record: Record) -> None:
        self.displaced_writes.add(key, record)

    def _on_undelivered_write(self, partition: int, version: int) -> None:
        """Tell the tombstone collector about a hint or a displaced write that this node has stored.

        Tombstones that are newer than the write must not be purged until the write has been delivered.
        """
        self.gc_participant.note_undelivered_write(partition, version)

    async def _announce_expiry(self, expired_until_ms: int) -> bool:
        return await self.heartbeats.announce_expiry(expired_until_ms)

    def _send_heartbeats(self) -> None:
        self.heartbeats.send_to_all()

    async def _change_sickness(self, apply_verdict: Callable[[], None]) -> None:
        """Hand over the primary role if this node has fallen sick, or take it back if the node is well again."""

        def announce() -> None:
            apply_verdict()
            self.disk_monitor.check_commits()
            self.heartbeats.send_to_all()

        if not self.peer_health.own_sickness:
            await self.primary_handoff.step_aside(announce)
            return
        announce()
        if not self.peer_health.own_sickness:
            self._take_back_primary_role()

    def _on_healthy(self) -> None:
        self._take_back_primary_role()
        self.rebalancer.restart_cleanup()  # A recovery may have fetched rows of partitions that have since moved away.

    def _take_back_primary_role(self) -> None:
        self.fast_path.discard_prepared()
        self.primary_handoff.take_over(range(self.trees.partitions), self.topology().by_node_id)
