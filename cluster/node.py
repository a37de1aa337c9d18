"""ClusterNode: one node's part in the cluster, put together from its parts.

Everything that a simulator must own comes in from outside: engine, transport, clock and chance. What applications
ask for comes in through read, write and page; what peers ask for comes in through on_request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from random import Random
from typing import Literal, get_args

import structlog

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.driver import BUDGET_SHARE, ProtocolContext
from kvstore.cluster.coordination.hints import BYTES_MAX, HintedHandoff
from kvstore.cluster.coordination.reading.at_least import read_at_least
from kvstore.cluster.coordination.reading.listing import KeyLister
from kvstore.cluster.coordination.reading.sizes import ValueSizes
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.contention import ContentionTracker
from kvstore.cluster.coordination.writing.displaced_writes import DisplacedWrites
from kvstore.cluster.coordination.writing.forwarding import ForwardHandler
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.coordination.writing.primary_handoff import PrimaryHandoff
from kvstore.cluster.coordination.writing.unprepared import UnpreparedPuts
from kvstore.cluster.coordination.writing.weak_writes import WeakWriter
from kvstore.cluster.heartbeats import Heartbeats
from kvstore.cluster.link.span_recorder import WaitRecorder
from kvstore.cluster.link.transport import Transport, broadcast
from kvstore.cluster.locks.service import ClusterLocks
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S
from kvstore.cluster.membership.health import NodeHealth, PeerHealth
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.cluster.model.requests import FencedReadOutcome, ReadRequest
from kvstore.cluster.model.stats import StatsSample
from kvstore.cluster.monitors.clock_skew import ClockSkewMonitor
from kvstore.cluster.monitors.disk import RESERVE_BYTES, DiskMonitor
from kvstore.cluster.protocol.heartbeat_messages import Heartbeat
from kvstore.cluster.protocol.lock_messages import LockPeerRequest
from kvstore.cluster.protocol.messages import (
    AcceptMany,
    DigestRead,
    Forward,
    ForwardMany,
    IsTxnRunning,
    PeerRequest,
    PeerResult,
    PrepareMany,
    ReadRecord,
    RecordReply,
    ReplicaRequest,
    Respond,
    Scan,
    TopologyRequest,
    UnderEpoch,
    Unhealthy,
    WrongEpoch,
)
from kvstore.cluster.protocol.prepared import PREPARED_MS_MAX, PreparedBallots
from kvstore.cluster.protocol.rebalancing_messages import PrimaryHandoffRequest, ProgressRequest, RebalancingRequest
from kvstore.cluster.protocol.repair_messages import (
    CompareEntries,
    CompareLeaves,
    CompareRoots,
    ConfirmBarrier,
    Inventory,
    PartitionRepaired,
    Purge,
    RaiseBarrier,
    RaisePromise,
    RepairPartition,
)
from kvstore.cluster.protocol.snapshot_messages import SnapshotRequest
from kvstore.cluster.protocol.stats_messages import StatsReply, StatsRequest
from kvstore.cluster.protocol.trace_messages import FetchSpans
from kvstore.cluster.protocol.watch_messages import ListExpiringKeys, ReadChangeLog
from kvstore.cluster.rebalancing.admin import Admin
from kvstore.cluster.rebalancing.epoch_metadata import NEW_FOLDER, facts_of
from kvstore.cluster.rebalancing.rebalancer import Mover
from kvstore.cluster.rebalancing.throttle import BYTES_PER_S, Pace
from kvstore.cluster.rebalancing.topology_register import TopologyRegister
from kvstore.cluster.recovery.state_loss import Recollection
from kvstore.cluster.repair.anti_entropy.loop import INTERVAL_S, AntiEntropy
from kvstore.cluster.repair.tombstone_gc.collector import PURGE_AFTER_S, FloorMember, Floors
from kvstore.cluster.replica.hash_trees import HashTrees
from kvstore.cluster.replica.replica import Replica
from kvstore.cluster.replica.watermarks import PartitionWatermarks
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import Tasks, poll_until, set_result_once
from kvstore.cluster.snapshots.preimages import Cuts
from kvstore.cluster.snapshots.restore import Restoring
from kvstore.cluster.snapshots.restore_status import RestoreStatus
from kvstore.cluster.snapshots.service import Snapshots
from kvstore.cluster.tracing.tracer import Tracer
from kvstore.cluster.transactions.service import Transactions
from kvstore.cluster.watching.peer_requests import Asking
from kvstore.cluster.watching.service import Watches
from kvstore.storage.engine import StorageEngine
from kvstore.storage.group_commit import GroupCommit
from kvstore.storage.record import Record

CLOCK_CEILING = "clock_ceiling_ms"
"""The fact under which the ballot clock's ceiling is on disk."""
OUT_OF_TOUCH_S = 2.5 * HEARTBEAT_INTERVAL_S
"""A node that was paused or cut off for so long may be taken for dead: others suspect it after three intervals."""
DRAIN_STEP_S = 0.01
_OF_ONE_KEY = frozenset(get_args(ReplicaRequest))
_OF_APPLICATIONS = frozenset({DigestRead, AcceptMany, Forward, *_OF_ONE_KEY})
_OF_TOKENS = DigestRead([TOKENS_KEY]), ReadRecord(TOKENS_KEY, value=True), ReadRecord(TOKENS_KEY, value=False)
_COMPARING = frozenset({CompareRoots, CompareLeaves, CompareEntries, RepairPartition})
_FLOORS = frozenset({RaiseBarrier, ConfirmBarrier, Purge})
_LOCKS = frozenset(get_args(LockPeerRequest))
log = structlog.get_logger()


class ClusterNode:
    """One node, between its engine and its peers."""

    def __init__(  # noqa: PLR0915
        self,
        *,
        node_id: int,
        topology: Callable[[], Topology],
        engine: StorageEngine,
        commits: GroupCommit,
        transport: Transport,
        clock: Clock,
        random: Random,
        tasks: Tasks,
        directory_identity: str = "",
        data_directory: str | None = None,
        cache_bytes_max: int,
        clock_offset_max_s: float,
        disk_reserve_bytes: int = RESERVE_BYTES,
        hints_bytes_max: int = BYTES_MAX,
        scrub_period_s: float = 60.0,
        anti_entropy_interval_s: float = INTERVAL_S,
        purge_after_s: float = PURGE_AFTER_S,
        move_bytes_per_s: int = BYTES_PER_S,
        switch_topology: Callable[[Topology], None] = lambda topology: None,
        recorder: WaitRecorder | None = None,
    ) -> None:
        """The engine is open, and `commits` writes to it. place: what no copy of its folder shares; see PLACE.

        enter(topology): the transport sends what it has queued, and from then on topology() gives this one.
        recorder: where transport and engine note their times, if they do.
        """
        self._figures: Callable[[], Awaitable[StatsSample]] | None = None
        self.node_id = node_id
        self._topology = topology
        self._engine = engine
        self._commits = commits
        self._transport = transport
        self._clock = clock
        self._tasks = tasks
        self._enter = switch_topology
        ceiling_ms = int(engine.metadata.get(CLOCK_CEILING, b"0"))
        self.ballots = BallotClock(clock, node_id, ceiling_ms, self._reserve)
        self.health = NodeHealth()
        self.peer_health = PeerHealth(transport.is_alive, node_id, self.health)
        self.trees = HashTrees(topology().partitions, engine.leaves)
        self.watermarks = PartitionWatermarks(self.trees.partition_of, engine.metadata)
        self.replica = Replica(
            engine,
            commits,
            self.ballots,
            tasks,
            cache_bytes_max=cache_bytes_max,
            trees=self.trees,
            watermarks=self.watermarks,
            health=self.health,
            on_displaced=self._on_kept_aside,
        )
        self.context = ProtocolContext(transport, self.ballots, clock, random, self.peer_health)
        self.context.epoch = topology().epoch
        self.tracer = Tracer(self.context, recorder or WaitRecorder(), topology, node_id)
        self.prepared = PreparedBallots(self.replica.peek, self._expired_up_to)
        self._company = ContentionTracker(node_id, clock.monotonic_s, self.replica.weak_accepts)
        self.health.on_fit = self._on_fit
        self._in_touch_s = inf
        """When this node ran last and saw a majority; nothing is late before the first beat."""
        self.primary = Primary(
            self.context,
            self.prepared,
            topology,
            self._company,
            clock_offset_max_s=clock_offset_max_s,
            unprepared=UnpreparedPuts(self.ballots, node_id, clock_offset_max_s),
            floor_of=self._floor_of,
            known_state=self.replica.peek_or_new,
        )
        self.forward_handler = ForwardHandler(self.primary, self.health, topology, node_id, clock)
        self.displaced_writes = DisplacedWrites(self.context, topology, commits.drop_displaced)
        self.hints = HintedHandoff(
            self.context,
            engine,
            commits,
            tasks,
            topology=topology,
            own_id=node_id,
            partition_of=self.trees.partition_of,
            keep_aside=self.replica.states.store_displaced,
            kept_aside=lambda: (len(self.displaced_writes), self.displaced_writes.size_bytes),
            bytes_max=hints_bytes_max,
        )
        self.weak_writer = WeakWriter(
            self.context,
            self.replica,
            topology,
            node_id,
            hints=self.hints,
            keep_aside=self.replica.states.store_displaced,
            clock_offset_max_s=clock_offset_max_s,
        )
        self.coordinator = Coordinator(
            self.context, self.replica, self.health, topology, node_id, self.weak_writer, self.primary
        )
        self.context.submit = self.coordinator.submit_one
        self._succession = PrimaryHandoff(self.context, self.primary, self.coordinator.submit, topology, node_id, tasks)
        self.page = KeyLister(self.context, self.coordinator.read, topology, node_id).page
        self.write = self.coordinator.write
        self.begin_write = self.coordinator.begin_write
        self.begin_writes = self.coordinator.begin_writes
        self.begin_read = self.coordinator.begin_read
        self.locks = ClusterLocks(
            self.context,
            self.primary,
            topology,
            node_id,
            tasks,
            read=self.coordinator.read,
            page=self.page,
        )
        self.disk_monitor = DiskMonitor(engine, commits, self.health, tasks, disk_reserve_bytes)
        self.clock_monitor = ClockSkewMonitor(clock, self.ballots, self.health, topology, node_id, clock_offset_max_s)
        parts = NodeServices(
            self.context,
            self.replica,
            engine,
            commits,
            self.watermarks,
            self.trees,
            self.health,
            tasks,
            topology,
            node_id,
        )
        self.transactions = Transactions(parts, self.coordinator, self.primary.intent_waiters)
        self.sizes = ValueSizes(parts)
        self._read_at_least = partial(read_at_least, parts, self.coordinator)
        self.topology_register = TopologyRegister(parts, self.adopt_topology)
        self.state_loss = Recollection(
            parts,
            place=directory_identity,
            clock_offset_max_s=clock_offset_max_s,
            scrub_period_s=scrub_period_s,
            on_changed=lambda: self._heartbeats.beat_all(),  # noqa: PLW0108 - they are made of this
            on_lost=self.topology_register.forget,
        )
        self.preimages = Cuts(parts, data_directory)
        self.snapshots = Snapshots(parts)
        self.restore_status = RestoreStatus(parts)
        self._heartbeats: Heartbeats = Heartbeats(parts, self.state_loss, self.clock_monitor, self.restore_status)
        self.restorer = Restoring(
            parts, self.locks.registers, self.page, self.restore_status, self._heartbeats.be_heard
        )
        self.gc_participant = FloorMember(
            parts,
            {
                "a hint": self.hints.oldest_version,
                "a weak write that waits to be merged back": self.displaced_writes.oldest_version,
                "a weak write under way": self.weak_writer.oldest_version,
                "a backup under way": self.preimages.oldest,
            },
        )
        self.hints.on_added = self.displaced_writes.on_added = self.gc_participant.note
        self.anti_entropy = AntiEntropy(parts, anti_entropy_interval_s, self.gc_participant.adopt)
        self.tombstone_gc = Floors(parts, self.anti_entropy.comparing, purge_after_s, clock_offset_max_s)
        self._pace = Pace(clock, move_bytes_per_s)
        above_all = partial(self.state_loss.rounds.above_all, margin=False)
        self.watches = Watches(Asking(parts, self.coordinator.read, self.sizes), self.state_loss.boot, purge_after_s)
        self.rebalancer = Mover(
            parts,
            self.topology_register,
            self._pace,
            self.hints,
            self.displaced_writes,
            above_all,
            self.watches.are_behind,
        )
        self.admin = Admin(parts, self.topology_register, self.rebalancer, self.adopt_topology)
        self.replica.states.on_accepted = self.watches.log.add

    def attach_stats(
        self, on_round_trip: Callable[[int, float], None], figures: Callable[[], Awaitable[StatsSample]]
    ) -> None:
        """Who is told the slot and the seconds of each heartbeat's round trip, and who answers StatsRequest."""
        self._heartbeats.on_round_trip = on_round_trip
        self._figures = figures

    async def load(self) -> None:
        """Brings into memory what is on disk; to be awaited before anything is asked of this node. Commits must run."""
        if self._engine.leaves_are_corrupt:
            log.warning("the hash trees on disk are damaged; they are built anew from all rows")
            await self._commits.wait(self._commits.set_all_leaves(await self.trees.rebuild(self._engine)))
        for (key, _), record in (await self._engine.displaced_writes()).items():
            self.displaced_writes.add(key, record)
        await self.hints.load()

    async def start(self) -> None:
        """Begins to beat, to replay hints and to merge back what was kept aside before."""
        self._tasks.spawn(self.disk_monitor.run(), "watch the disk")
        self._tasks.spawn(self.replica.states.cache.key_filter.fill(self._engine), "learn which keys are on disk")
        self._tasks.spawn(self.displaced_writes.run(), "merge back")
        self._tasks.spawn(self.hints.run(), "replay hints")
        self.state_loss.start()
        self._tasks.spawn(self.anti_entropy.run(), "compare with peers")
        self._tasks.spawn(self.tombstone_gc.run(), "raise floors")
        self._tasks.spawn(self.locks.keeper.run(), "watch leases")
        self._tasks.spawn(self._heartbeats.run(self._keep_in_touch), "heartbeat")
        self._tasks.spawn(self.rebalancer.run(), "change the members")
        self._tasks.spawn(self.transactions.run(), "finish transactions")
        self.rebalancer.entered()

    def adopt_topology(self, topology: Topology) -> None:
        """Enters that topology's epoch, if it is a later one. It is on disk before anything that is decided in it."""
        before = self._topology()
        recollection = self.state_loss
        if not topology.is_changed or topology.epoch <= before.epoch or topology.cluster_id != before.cluster_id:
            return
        is_stranger = not (before.is_changed or recollection.peers.node_ids or self.topology_register.state.record)
        for fact in facts_of(topology, self.node_id).items():
            self._commits.set_metadata(*fact)
        self._enter(topology)
        self.context.epoch = topology.epoch
        self.primary.unprepared.topology_changed()
        move = topology.last_change
        log.info("entered an epoch", epoch=topology.epoch, phase=move and move.phase.value, steps=move and move.steps)
        pairs = zip(before.replica_ids, topology.replica_ids, strict=True)
        changed = [old for old, new in pairs if old != new and self.node_id in (*old, *new)]
        if is_stranger:
            recollection.lose(NEW_FOLDER)
        elif self.topology_register.is_forgotten and any(self.node_id not in old for old in changed):
            recollection.lose("it has recovered without partitions that it may have had")
        recollection.entered(has_other_sets=bool(changed))
        if topology.owners != before.owners:
            self._others_proposed()
            self._succession.entered(before)
        if topology.replica_sets != before.replica_sets or topology.leaving != before.leaving:
            self.hints.retarget()
        self.topology_register.entered()
        self.watches.entered()
        self.rebalancer.entered()
        self._heartbeats.beat_all()

    # -- what applications ask ---------------------------------------------------------------------------------

    async def read(self, request: ReadRequest) -> FencedReadOutcome:
        """Reads a key."""
        if request.fence is not None:
            return await self.coordinator.read_fenced(request, request.fence)
        return await (self._read_at_least if request.at_least else self.coordinator.read)(request)

    async def versions(self, key: bytes, timeout_s: float) -> dict[int, PeerResult | None]:
        """What each replica of the key holds, by slot: a Held without the value, another answer, or None for one that
        seems to be away."""
        node_ids = self._topology().replicas_of(key)
        alive = list(filter(self._transport.is_alive, node_ids))
        read = ReadRecord(key, value=False)
        return dict.fromkeys(node_ids) | await broadcast(self._transport, dict.fromkeys(alive, read), timeout_s)

    async def repair(self, partition: int, timeout_s: float) -> PartitionRepaired | str:
        """Compares a partition's replicas now and brings them together; why not, where none of them could be asked."""
        topology = self._topology()
        node_id = next(iter(self.peer_health.readable(topology.replica_ids[partition])), None)
        if node_id is None:
            return "no replica of this partition seems to be alive and fit"
        answered: asyncio.Future[PeerResult] = asyncio.get_running_loop().create_future()
        request = RepairPartition(partition, int(timeout_s * BUDGET_SHARE * 1000))
        self._transport.send(node_id, request, lambda _, answer: set_result_once(answered, answer))
        name = topology.by_node_id[node_id].name
        try:
            async with asyncio.timeout(timeout_s):
                answer = await answered
        except TimeoutError:
            return f"{name} did not answer in time; what it found differing may be repaired all the same"
        if isinstance(answer, PartitionRepaired):
            return answer
        return f"{name} {answer.reason}" if isinstance(answer, Unhealthy) else f"the connection to {name} was lost"

    # -- what peers ask ----------------------------------------------------------------------------------------

    def on_request(self, request: PeerRequest, age_ms: int, respond: Respond, token: int) -> None:
        """Handles one request of a peer, or of this node to itself; respond(token, reply) follows."""
        kind = type(request)
        self._pace.requests += kind in _OF_APPLICATIONS and request not in _OF_TOKENS
        self._handle(kind, request, age_ms, respond, token)

    def _handle(self, kind: type, request: PeerRequest, age_ms: int, respond: Respond, token: int) -> None:
        if kind is DigestRead:
            self._handle_digest_read(request, respond, token)  # type: ignore[arg-type]
        elif kind is AcceptMany:
            self.replica.handle_accepts(request, respond, token)  # type: ignore[arg-type]
        elif kind is PrepareMany:
            self.replica.handle_prepares(request, respond, token)  # type: ignore[arg-type]
        elif kind is Forward or kind is ForwardMany:
            self.forward_handler.handle(request, age_ms, respond, token)  # type: ignore[arg-type]
        elif kind in _OF_ONE_KEY:
            self._handle_one(request, respond, token)  # type: ignore[arg-type]
        elif kind is Scan:
            self._tasks.spawn(self._scan(request, respond, token), "scan")  # type: ignore[arg-type]
        elif kind is Heartbeat:
            self._heartbeats.handle(request, respond, token)  # type: ignore[arg-type]
        elif kind is RaisePromise or kind is Inventory:
            self.state_loss.witness.handle(request, respond, token)  # type: ignore[arg-type]
        elif kind in _FLOORS:
            self.gc_participant.handle(request, respond, token)  # type: ignore[arg-type]
        elif kind in _COMPARING:
            self.anti_entropy.handle(request, respond, token)  # type: ignore[arg-type]
        elif kind in _LOCKS:
            why_unfit = self.health.write_rejection(needs_space=False) if self.health.flags else None
            self.locks.handle(request, age_ms, why_unfit, respond, token)  # type: ignore[arg-type]
        else:
            self._handle_rare(request, age_ms, respond, token)  # type: ignore[arg-type]

    def _handle_digest_read(self, request: DigestRead, respond: Respond, token: int) -> None:
        if request.wants_sizes:
            self._tasks.spawn(self.sizes.handle(request, respond, token), "tell the sizes of values")
        else:
            self.replica.handle_digest_read(request, respond, token)

    def _handle_one(self, request: ReplicaRequest, respond: Respond, token: int) -> None:
        """Rounds ask whom their topology names; a repair may come to who has dropped the partition since it began."""
        topology = self._topology()
        if topology.is_changed and not topology.holds_partition(self.node_id, self.trees.partition_of(request.key)):
            respond(token, Unhealthy("this node holds no replica of the key"))
        else:
            self.replica.handle(request, respond, token)

    def _handle_rare(
        self,
        request: UnderEpoch
        | TopologyRequest
        | IsTxnRunning
        | StatsRequest
        | FetchSpans
        | ReadChangeLog
        | ListExpiringKeys
        | SnapshotRequest
        | RebalancingRequest,
        age_ms: int,
        respond: Respond,
        token: int,
    ) -> None:
        match request:
            case UnderEpoch(epoch, inner) if self._topology().serves(epoch):
                self._handle(type(inner), inner, age_ms, respond, token)
            case UnderEpoch():
                respond(token, WrongEpoch(self._topology().epoch, b""))
            case TopologyRequest():
                self.topology_register.handle(request, respond, token)
            case IsTxnRunning():
                self.transactions.handle(request, respond, token)
            case ReadChangeLog() | ListExpiringKeys():
                self._tasks.spawn(self.watches.answer(request, respond, token), "answer a node with watchers")
            case StatsRequest():
                self._tasks.spawn(self._tell_figures(respond, token), "tell the figures")
            case FetchSpans():
                self._tasks.spawn(self.tracer.handle(request, respond, token), "tell of a request's time")
            case _ if isinstance(request, SnapshotRequest):
                self.preimages.handle(request, respond, token)
            case ProgressRequest():
                self.rebalancer.report(request, respond, token)
            case PrimaryHandoffRequest():
                self._tasks.spawn(self._succession.hand_over(request, respond, token), "hand over as primary")
            case _:
                self._tasks.spawn(self.rebalancer.holdings.answer(request, respond, token), "answer a stream")

    def _floor_of(self, key: bytes) -> int:
        """Return the ballot up to which some replica may have purged the tombstones of the key's partition."""
        partition = self.trees.partition_of(key)
        floor = self.watermarks.gc_watermarks.get(partition, 0)
        seal = self.replica.barriers.committed_ballot(partition)
        return max(floor, seal, self.tombstone_gc.highest_before_start())

    async def _tell_figures(self, respond: Respond, token: int) -> None:
        respond(token, StatsReply(await self._figures()) if self._figures else Unhealthy("nobody measures this node"))

    async def _scan(self, scan: Scan, respond: Respond, token: int) -> None:
        reason = self.health.read_rejection() if self.health.flags else None
        if reason is None:
            epoch = self._topology().epoch
            reply = await self.replica.scan(scan)
            if not self._topology().serves(epoch):
                reply = Unhealthy("partitions have moved meanwhile")
            reason = self.health.read_rejection() if self.health.flags else None  # rows may have gone meanwhile
        respond(token, Unhealthy(reason) if reason is not None else reply)

    def rejection_reason(self, node_id: int) -> str | None:
        """Why nothing that changes anything is taken from this peer now; None when it is."""
        return self.clock_monitor.rejection_reason(node_id)

    # -- being a primary ---------------------------------------------------------------------------------------

    def _keep_in_touch(self) -> None:
        self._forget_if_replaced()
        if self.is_majority_visible():
            self._in_touch_s = self._clock.monotonic_s()

    def _forget_if_replaced(self) -> None:
        """Where others may have taken this node for dead, they proposed in its place."""
        if self._clock.monotonic_s() - self._in_touch_s > OUT_OF_TOUCH_S:
            self._others_proposed()

    def _on_fit(self) -> None:
        self._others_proposed()
        self._succession.succeed(range(self.trees.partitions), self._topology().by_node_id)
        self.rebalancer.tidy_up()  # a recovery may have brought rows of partitions that moved meanwhile

    def _others_proposed(self) -> None:
        """What was promised to this node before is worth nothing now: accepts under it would be refused, and whose
        writes they bear would be told that nobody knows."""
        self.prepared.clear()
        self._company.note_other_proposer()

    def _expired_up_to(self) -> int:
        self._forget_if_replaced()
        return self.ballots.ballot_at_age(PREPARED_MS_MAX)

    def _on_kept_aside(self, key: bytes, record: Record) -> None:
        self.displaced_writes.add(key, record)

    def _reserve(self, ceiling_ms: int, done: Callable[[], None]) -> None:
        ticket = self._commits.set_metadata(CLOCK_CEILING, str(ceiling_ms).encode())
        self._commits.on_durable(ticket, done)

    async def drain(self, timeout_s: float) -> None:
        """Tells the others to hand over nothing more, for whose write is here when the connection ends does not know
        what became of it. Waits for the conversations under way, then leaves the clock's exact ceiling behind.
        """
        deadline_s = self._clock.monotonic_s() + timeout_s

        def announce() -> None:
            self.forward_handler.is_closed = self._heartbeats.is_leaving = True
            self._heartbeats.beat_all()

        def is_through() -> bool:
            return not (self.context.deadlines or self.locks.keeper.unanswered)

        self.locks.keeper.retire()
        await self._succession.retire(announce)
        await self._heartbeats.be_heard(deadline_s)
        await poll_until(is_through, deadline_s - self._clock.monotonic_s(), DRAIN_STEP_S)
        await self._heartbeats.be_heard(deadline_s)  # the last replies must not be lost with their connections
        self._commits.set_metadata(CLOCK_CEILING, str(self.ballots.close()).encode())

    def is_majority_visible(self) -> bool:
        """Whether any replica set has a majority that seems alive from here."""
        topology = self._topology()
        alive = {member.node_id for member in topology.members if self.peer_health.is_writable(member.node_id)}
        sets = zip(topology.replica_ids, topology.votes, strict=True)
        return any(votes(alive.intersection(node_ids)) >= topology.majority for node_ids, votes in sets)


def version_of(answer: PeerResult | None) -> int | Literal["unreachable"] | None:
    """What `versions` shows of one replica: its origin, None where it holds nothing, or "unreachable"."""
    if isinstance(answer, RecordReply):
        return answer.record.version if answer.record is not None else None
    return "unreachable"
