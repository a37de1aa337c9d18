"""The node: puts engine, cluster, peers and HTTP together, owns every task, starts and stops them in order.

This is the composition root. Nothing is decided here; each part is told of its neighbours and set going.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import gc
import os
import signal
import sys
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from pathlib import Path
from random import SystemRandom
from typing import Any

import structlog

from kvstore.api.stats_report import StatsReport
from kvstore.cluster.coordination.reading.replica_inspector import ReplicaInspector
from kvstore.cluster.coordination.reading.sizes import SizeEntries
from kvstore.cluster.link.handshake import HandshakeRejected
from kvstore.cluster.link.local_node import LocalNode
from kvstore.cluster.link.outgoing import FOUNDER_RETRY_S_MAX
from kvstore.cluster.link.span_recorder import WaitRecorder
from kvstore.cluster.link.transport import PeerTransport
from kvstore.cluster.membership.topology import Member, Topology
from kvstore.cluster.model.locks.register import NotChanged, Register
from kvstore.cluster.model.requests import (
    ListOutcome,
    ListRequest,
    ReadRequest,
    ReplicasUnavailable,
    WriteOutcomes,
    WriteRequest,
)
from kvstore.cluster.node import ClusterNode, version_of
from kvstore.cluster.protocol.heartbeat_messages import Heartbeat
from kvstore.cluster.protocol.messages import PeerRequest, Respond, Unhealthy
from kvstore.cluster.protocol.repair_messages import PartitionRepaired
from kvstore.cluster.recovery.quarantine import mark_database_corrupt
from kvstore.cluster.recovery.startup_check import RECOVERY
from kvstore.cluster.runtime.clock import Clock, SystemClock
from kvstore.cluster.runtime.skewed_clock import TEST_CLOCK, SkewedClock
from kvstore.cluster.runtime.tasks import Tasks, poll_until, set_result_once
from kvstore.cluster.snapshots.errors import TooFewReplicas
from kvstore.cluster.snapshots.restore import BackupRestorer
from kvstore.cluster.snapshots.service import SnapshotService
from kvstore.cluster.transactions.outcomes import TransactionOutcome, TransactionRequest
from kvstore.cluster.watching.events import WatchSubscriber, WatchUnavailable
from kvstore.cluster.watching.service import WatchSubscription
from kvstore.server.config.node_config import ConfigError, NodeConfig
from kvstore.server.http.backend import Unreachable
from kvstore.server.http.file_limits import raise_open_file_limit
from kvstore.server.http.server import HttpServer
from kvstore.server.http.slow_requests import RequestTracer
from kvstore.server.logs import configure
from kvstore.server.metrics import Metrics
from kvstore.server.node.allocator import return_large_blocks
from kvstore.server.node.cluster_view import NodeView
from kvstore.server.node.encryption import start_tls
from kvstore.server.node.file_birth_time import file_birth_time
from kvstore.server.node.membership_state import MembershipState
from kvstore.server.node.metrics import Measures, register_health, register_tls
from kvstore.server.node.prerequisites import ListenAddresses, wait_for_prerequisites
from kvstore.server.node.timed_engine import TimedEngine
from kvstore.server.stats.collector import collect_cluster_stats
from kvstore.server.stats.node_stats import NodeStats
from kvstore.server.tls.files import HTTP, PEER
from kvstore.storage import engine
from kvstore.storage.ballot import unix_ms_of
from kvstore.storage.group_commit import GroupCommit
from kvstore.storage.sqlite.data_directory import DATABASE_NAME
from kvstore.storage.sqlite.engine import SqliteEngine

EXIT_FAILED = 1
GC_OBJECTS = 50_000
"""Objects between two looks of the cycle collector: some a second under full load, each a few milliseconds."""
SHUT_S = 0.5
SHUT_STEP_S = 0.005
"""How long at most a member that returns opens no HTTP port, until it is ready: whose connection is refused asks
another node, while a 503 is an error to him."""
log = structlog.get_logger()


class Node:
    """One node from start to stop, and what the HTTP layer asks of it (Backend); what it looks at is in view.py."""

    def __init__(self, config: NodeConfig, addresses: ListenAddresses, admitted_to: Topology | None = None) -> None:
        """admitted_to: what the node that ran on this folder a moment ago was told; see Standing.admission."""
        self._config = config
        self._addresses = addresses
        self._admitted_to = admitted_to
        self._clock = _clock()
        self._random = SystemRandom()  # nonces and the marks of this run are among what it is asked for
        self._tasks = Tasks()
        self._recorder = WaitRecorder()
        self._use_folder()
        self._is_draining = False
        self.metrics = Metrics()

    def _use_folder(self) -> None:
        """Whoever of the two writes when it fails, the process ends."""
        self._engine = TimedEngine(self._config.data, self._recorder, on_failure=self._commit_failed)
        self._commits = GroupCommit(self._engine, self._commit_failed)

    async def start(self) -> None:
        """Opens the folder, meets the peers, serves. Raises StorageError or OSError, after which stop() cleans up.

        After CorruptPages, which is raised before anybody heard of it, another start may go well: see condemn.
        """
        config = self._config
        tls = start_tls(config, self._tasks)
        try:
            await self._engine.open()
        except engine.DataDirectoryCorrupt as damage:
            await self._begin_anew(damage)
        place = file_birth_time(config.data / DATABASE_NAME)
        standing = self.standing = MembershipState(config, self._engine, self._commits, self._tasks, tls.get(PEER))
        await standing.load(place, self._clock.wall_ms(), self._admitted_to)
        self.node_id, self._membership, topology = standing.node_id, standing.membership, standing.topology()
        home = LocalNode(
            identity=standing.identity,
            secret=config.cluster_secret,
            tls=tls.get(PEER),
            http_scheme="https" if HTTP in tls else "http",
            clock=self._clock,
            random=self._random,
            topology=standing.topology,
            check_peer=self._membership.check_peer,
            on_request=self._on_request,
            rejection_reason=self._why_refuse,
            commit_position=lambda: self._cluster.state_loss.commit_position(),  # noqa: PLW0108 - it is made with the transport
            on_replies=lambda *told: self._cluster.state_loss.peers.note_commit_sequence(*told),  # noqa: PLW0108
            on_topology=self._learn,
            on_discovery=self._on_knock,
            recorder=self._recorder,
        )
        self._transport = PeerTransport(home, self._tasks)
        self._cluster = ClusterNode(
            node_id=self.node_id,
            topology=standing.topology,
            engine=self._engine,
            commits=self._commits,
            transport=self._transport,
            clock=self._clock,
            random=self._random,
            tasks=self._tasks,
            directory_identity=place,
            data_directory=str(config.data),
            cache_bytes_max=config.cache_bytes_max,
            clock_offset_max_s=config.clock_offset_max_s,
            disk_reserve_bytes=config.disk_reserve_bytes,
            scrub_period_s=config.scrub_period_s,
            hints_bytes_max=config.hints_bytes_max,
            anti_entropy_interval_s=config.anti_entropy_interval_s,
            purge_after_s=config.purge_after_s,
            move_bytes_per_s=config.move_bytes_per_s,
            switch_topology=self._enter,
            recorder=self._recorder,
        )
        self._transport.on_new_process = self._cluster.peer_health.note_restart
        self.admin = self._cluster.admin
        self._commits.start()
        await self._cluster.load()
        self._view = NodeView(config, standing, self._cluster, self._transport, lambda: self._is_draining)
        self._http = HttpServer(
            config,
            self,
            self._cluster.locks,
            self._view,
            self.metrics,
            self._clock.wall_ms,
            tracer=RequestTracer(config, self._cluster.tracer),
        )
        self._measure()
        register_tls(self.metrics, tls)
        listen = config.peer_listen or config.peer
        await self._transport.start(self._addresses.peer, listen.port, self.node_id)
        if standing.is_founding and len(topology.members) == 1:  # has it founded one before, which has grown since?
            await poll_until(lambda: standing.topology().is_changed, 3 * FOUNDER_RETRY_S_MAX)
        if not standing.is_joining:
            await self._cluster.start()
            self._tasks.spawn(self._cluster.restorer.follow_marker(), "follow the restore mark")
        self._view.mark_started()
        if standing.is_member and not standing.is_founding:
            await poll_until(lambda: not self._view.not_ready_reasons(), SHUT_S, SHUT_STEP_S)
        await self._http.start(tls.get(HTTP), self._addresses.http)
        self._http_address = self._http.address
        log.info("serving", http=str(config.http), peer=str(config.peer), epoch=topology.epoch, data=str(config.data))

    def _measure(self) -> None:
        cluster = self._cluster
        topology = self.standing.topology
        vitals = NodeStats(cluster, self._commits, self.metrics, topology)
        self._commits.commit_timer = vitals.commit_timer
        cluster.attach_stats(vitals.record_round_trip, vitals.sample)
        self._tasks.spawn(vitals.run(), "take the pulse")
        Measures(cluster, self._engine, self._commits, topology, self._clock).register(self.metrics)
        register_health(self.metrics, self._view, vitals)

    async def stop(self) -> None:
        """Says that it is not ready, sees its clients off, hands its primaries over, closes links and folder.

        Works after a failed start too.
        """
        self._is_draining = True
        timeout_s = self._config.drain_timeout_s
        if hasattr(self, "_http"):
            await self._http.give_notice(timeout_s)
            await self._http.stop(timeout_s)
        if hasattr(self, "_cluster"):
            await self._cluster.drain(timeout_s)
        if hasattr(self, "_transport"):
            await self._transport.stop()
        await self._tasks.cancel_all()
        await self._commits.stop()
        with contextlib.suppress(engine.CommitFailed):
            await self._engine.close()

    @property
    def _is_held_elsewhere(self) -> bool:
        return bool(self._config.join) or min(self._config.replicas, len(self._config.members)) > 1

    def condemn(self, reason: str) -> bool:
        """Has a damaged database set aside at the next start; False where nobody else holds anything, or it can't."""
        return self._is_held_elsewhere and mark_database_corrupt(self._engine, reason)

    async def _begin_anew(self, damage: engine.DataDirectoryCorrupt) -> None:
        """Sets a damaged database aside and makes a new one, which is filled from the others before it takes part.

        Raises the damage again where nobody else holds anything.
        """
        if not self._is_held_elsewhere:
            raise damage
        await self._engine.close()
        aside = SqliteEngine.set_aside(self._config.data)
        reason = f"its database was damaged, and is set aside as {aside.name}: {damage}"
        log.error("the database is damaged; it is set aside, and all is learned anew from the others", reason=reason)
        self._use_folder()
        await self._engine.open()
        # At once: a folder that looks merely new would count as that of a new cluster where all are damaged.
        await self._engine.write(engine.StorageBatch(metadata={RECOVERY: reason.encode()}))

    # -- membership --------------------------------------------------------------------------------------------

    def _learn(self, topology: Topology) -> None:
        if self.standing.keeps_node_id_in(topology):
            self._cluster.adopt_topology(topology)

    def _enter(self, topology: Topology) -> None:
        self._transport.update_peers(topology)
        self.standing.enter(topology)
        if (reason := self.standing.not_serving_reason()) is not None:
            self._cluster.locks.proxy.stop_waiting(reason)

    def successor(self) -> Node:
        """The member that this node has become, to be started when this one has stopped."""
        config = dataclasses.replace(self._config, http=self._http_address)
        return Node(config, self._addresses, self.standing.admission.result())

    # -- what peers ask ----------------------------------------------------------------------------------------

    def _on_request(self, request: PeerRequest, age_ms: int, respond: Respond, token: int) -> None:
        if self._membership.is_formed or isinstance(request, Heartbeat):
            self._cluster.on_request(request, age_ms, respond, token)
        else:
            respond(token, Unhealthy("this node's topology is still forming"))

    def _on_knock(self, cluster: str, candidate: Member | None) -> HandshakeRejected | None:
        reason = self.standing.check_discovery(cluster)
        if reason is None and candidate is not None:
            self.admin.note_candidate(candidate)
        return reason

    def _why_refuse(self, name: str) -> str | None:
        member = self._membership.topology.by_name.get(name)
        return None if member is None else self._cluster.rejection_reason(member.node_id)

    # -- Backend -----------------------------------------------------------------------------------------------

    def _unavailable(self, needed: int) -> ReplicasUnavailable:
        return ReplicasUnavailable(needed, 0, (), self.standing.not_serving_reason() or "")

    @property
    def snapshots(self) -> SnapshotService:
        """See Backend."""
        return self._as_member().snapshots

    @property
    def restoring(self) -> BackupRestorer:
        """See Backend."""
        return self._as_member().restorer

    def _as_member(self) -> ClusterNode:
        if not self.standing.is_serving:
            raise TooFewReplicas("this node is no member of a cluster just now")
        return self._cluster

    def register(self, key: bytes) -> Register:
        """See Backend."""
        registers = self._cluster.locks.registers
        if not self.standing.is_serving:
            raise NotChanged(self._unavailable(registers.majority))
        return registers.of(key)

    def begin_read(self, request: ReadRequest, on_outcome: Callable[[Any], None]) -> None:
        """See Backend."""
        if not self.standing.is_serving:
            on_outcome(self._unavailable(request.needed))
        elif request.fence is None and not request.at_least:
            self._cluster.begin_read(request, on_outcome)
        else:  # its lock is asked first, or other replicas afterwards
            self._tasks.spawn(_told(self._cluster.read(request), on_outcome), "read in several steps")

    def begin_write(self, request: WriteRequest, on_outcome: Callable[[Any], None]) -> None:
        """See Backend."""
        if not self.standing.is_serving:
            on_outcome(self._unavailable(request.needed))
        elif request.fence is None:
            self._cluster.begin_write(request, on_outcome)
        else:
            self._tasks.spawn(_told(self._cluster.write(request), on_outcome), "write under a fence")

    def begin_writes(
        self, requests: Sequence[WriteRequest], timeout_s: float, on_outcomes: Callable[[WriteOutcomes], None]
    ) -> None:
        """See Backend."""
        if self.standing.is_serving:
            self._cluster.begin_writes(requests, timeout_s, on_outcomes)
        else:
            on_outcomes([(place, self._unavailable(request.needed)) for place, request in enumerate(requests)])

    async def transact(self, request: TransactionRequest) -> TransactionOutcome:
        """See Backend."""
        if not self.standing.is_serving:
            return self._unavailable(request.needed)
        return await self._cluster.transactions.execute(request)

    def known_size(self, key: bytes) -> int | None:
        """See Backend."""
        return self._cluster.sizes.cached_size(key) if self.standing.is_serving else 0

    async def look_up_sizes(self, keys: Collection[bytes], timeout_s: float, *, quorum: bool) -> SizeEntries:
        """See Backend."""
        return await self._cluster.sizes.look_up(keys, timeout_s, quorum=quorum) if self.standing.is_serving else {}

    def write_above(self, version: int) -> None:
        """See Backend."""
        ballots = self._cluster.ballots
        if unix_ms_of(version) <= ballots.now_ms() + 1000 * self._config.clock_offset_max_s:
            ballots.absorb(version)

    async def list(self, request: ListRequest) -> ListOutcome:
        """See Backend."""
        if not self.standing.is_serving:
            return self._unavailable(request.needed)
        return await self._cluster.page(request)

    async def watch(self, prefix: bytes, after: str, watcher: WatchSubscriber, timeout_s: float) -> WatchSubscription:
        """See Backend."""
        if not self.standing.is_serving:
            raise WatchUnavailable(
                self.standing.not_serving_reason() or "the cluster's first topology is still forming"
            )
        return await self._cluster.watches.subscribe(prefix, after, watcher, timeout_s)

    @property
    def copies(self) -> ReplicaInspector:
        """See Backend."""
        return ReplicaInspector(self._cluster.context, lambda: self._membership.topology)

    async def versions(self, key: bytes, timeout_s: float) -> Mapping[str, int | Unreachable | None]:
        """See Backend."""
        by_node_id = self._membership.topology.by_node_id
        answers = await self._cluster.versions(key, timeout_s)
        return {by_node_id[node_id].name: version_of(answer) for node_id, answer in answers.items()}

    async def stats(self) -> StatsReport:
        """See Backend."""
        return await collect_cluster_stats(self._config.name, self._membership.topology.members, self._cluster.context)

    async def repair(self, partition: int, timeout_s: float) -> PartitionRepaired | str:
        """See Backend."""
        if not self.standing.is_serving:
            return self.standing.not_serving_reason() or "the cluster's first topology is still forming"
        return await self._cluster.repair(partition, timeout_s)

    # -- failing -----------------------------------------------------------------------------------------------

    def _commit_failed(self, error: BaseException) -> None:
        """A write may or may not be on disk: nothing in memory can be trusted, so the process ends here and now."""
        try:
            log.error("a commit failed; this node ends, and nothing unacknowledged was promised", error=str(error))
            told = str(error)
            if isinstance(error, engine.CommitHitCorruption) and self.condemn(f"a commit failed: {error.__cause__}"):
                told += ". At the next start this database is set aside, and all is learned anew from the others"
            print(f"kvstore: {told}", file=sys.stderr, flush=True)
        finally:  # whatever becomes of these words: they may go to the disk that has just failed
            os._exit(EXIT_FAILED)


async def _told(work: Coroutine[Any, Any, Any], on_outcome: Callable[[Any], None]) -> None:
    """Tells what comes of it; an exception, too."""
    try:
        outcome = await work
    except Exception as fault:
        outcome = fault
    on_outcome(outcome)


def _clock() -> Clock:
    """The machine's clock, or for tests one that is bent by the file that the environment names."""
    file = os.environ.get(TEST_CLOCK)
    return SkewedClock(Path(file)) if file else SystemClock()


def _wake_politely() -> None:
    """Asks the kernel not to take the processor from somebody for each message that comes here (Linux, sched(7)).

    Where nodes share a machine, each write to a socket otherwise puts its receiver in the sender's place, to handle
    that one message. Woken when the sender is through, it handles all that came; where a core is idle, at once.
    """
    if hasattr(os, "SCHED_BATCH"):
        with contextlib.suppress(OSError):  # where it is not allowed, it works without
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


async def serve(config: NodeConfig) -> int:
    """Runs a node until SIGTERM or SIGINT; the exit code."""
    loop = asyncio.get_running_loop()
    stop: asyncio.Future[Any] = loop.create_future()
    for sign in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(sign, set_result_once, stop, None)
    waiting = Tasks().spawn(wait_for_prerequisites(config), "wait for the clock and DNS")
    await asyncio.wait([stop, waiting], return_when=asyncio.FIRST_COMPLETED)
    if waiting.cancel():
        log.info("stopped")
        return 0
    try:
        addresses = waiting.result()
    except ConfigError as error:
        print(f"kvstore: {config.name} can't start: {error}", file=sys.stderr)
        return EXIT_FAILED
    node = Node(config, addresses)
    try:
        try:
            await node.start()
        except engine.CorruptPages as damage:
            if not node.condemn(str(damage)):
                raise
            await node.stop()
            node = Node(config, addresses)
            await node.start()
        while stop not in (await asyncio.wait([stop, node.standing.admission], return_when=asyncio.FIRST_COMPLETED))[0]:
            await node.stop()
            node = node.successor()
            await node.start()
    except (engine.StorageError, ConfigError, OSError) as error:
        print(f"kvstore: {config.name} can't start: {error}", file=sys.stderr)
        await node.stop()
        return EXIT_FAILED
    log.info("stopping")
    await node.stop()
    log.info("stopped")
    return 0


def run(config: NodeConfig) -> int:
    """Runs a node in this process, on uvloop where it is installed. Blocks; gives the exit code."""
    configure(config)
    # What is loaded by now lives as long as the process; and the hot path makes no cycles, so looking for some after
    # every 700 objects is for nothing.
    gc.freeze()
    gc.set_threshold(GC_OBJECTS)
    return_large_blocks()
    _wake_politely()
    raise_open_file_limit(config.connections_max)
    try:
        import uvloop  # noqa: PLC0415 - where it is installed
    except ImportError:
        return asyncio.run(serve(config))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(serve(config))
