"""Assembles a node from its database, peer transport, cluster components and HTTP server.

This module is the composition root. It connects the components, owns their tasks, and starts and stops them in order.
"""

import asyncio
import dataclasses
import os
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import TYPE_CHECKING

import structlog

from kvstore.api.parsers.addresses import HostPort
from kvstore.cluster.identity.membership_state import MembershipState, check_database
from kvstore.cluster.identity.settings import IdentitySettings
from kvstore.cluster.identity.survey import ClusterSurvey
from kvstore.cluster.link.handshake import HANDSHAKE_TIMEOUT_S, HandshakeRejected
from kvstore.cluster.link.local_node import LocalNode
from kvstore.cluster.link.outgoing import FOUNDER_RETRY_S_MAX
from kvstore.cluster.link.span_recorder import WaitRecorder
from kvstore.cluster.link.transport import PeerTransport
from kvstore.cluster.membership.topology import Member, Topology
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat
from kvstore.cluster.protocol.messages.replication import PeerRequest, Respond, Unhealthy
from kvstore.cluster.runtime.clock import Clock, SystemClock
from kvstore.cluster.runtime.skewed_clock import TEST_CLOCK, SkewedClock
from kvstore.cluster.runtime.tasks import Tasks, poll_until
from kvstore.server.auth.audit import AuditLog
from kvstore.server.config.node_config import NodeConfig
from kvstore.server.http.connections.listening_sockets import reserved_port
from kvstore.server.http.server import HttpServer
from kvstore.server.http.slow_requests import RequestTracer
from kvstore.server.member.cluster_operations import STILL_FORMING, ClusterOperations
from kvstore.server.member.cluster_view import ClusterView
from kvstore.server.member.identity_settings import identity_settings
from kvstore.server.member.member_search import MemberSearch
from kvstore.server.member.sweeper import TokenAndCopySweeper
from kvstore.server.metrics import Metrics
from kvstore.server.node.allocator import trim_when_cache_shrinks
from kvstore.server.node.database import NodeDatabase
from kvstore.server.node.encryption import start_tls, warn_of_second_secret
from kvstore.server.node.metrics import NODE_METRICS, NodeParts
from kvstore.server.node.prerequisites import ListenAddresses
from kvstore.server.node.problem_report import report_problems
from kvstore.server.stats.disk_timing import CommitTimer
from kvstore.server.stats.hot_keys import find_hot_keys
from kvstore.server.stats.node_stats import NodeStats
from kvstore.server.stats.stored_data import StoredData
from kvstore.server.tls.files import HTTP, PEER
from kvstore.storage import disk_faults
from kvstore.storage.file_birth_time import file_birth_time
from kvstore.storage.sqlite.data_directory import DATABASE_NAME

if TYPE_CHECKING:
    from kvstore.server.tls.port import PortTls

READY_WAIT_S = 0.5
"""The longest time that a restarting member waits to become ready before it opens its HTTP port. A client whose
connection is refused tries another node, whereas a 503 response may reach the application as an error."""
READY_POLL_S = 0.005
"""How often a restarting member checks whether it is ready. The interval is short because it delays every restart."""
log = structlog.get_logger()


class Node:
    """One running kvstore node. An instance can be started and stopped only once."""

    # `start` sets these attributes in this order. After a failed start, some of them are missing.
    _state: MembershipState
    _transport: PeerTransport
    _cluster: ClusterNode
    _survey: ClusterSurvey
    _view: ClusterView
    _http: HttpServer

    def __init__(self, config: NodeConfig, addresses: ListenAddresses, admitted_to: Topology | None = None) -> None:
        """Create a node without opening any file or socket.

        Args:
            config: The node's settings.
            addresses: The IP addresses to listen on.
            admitted_to: The topology that admitted this node to a cluster, if the node is restarting for that reason.
        """
        self._config = config
        self._addresses = addresses
        self._admitted_to = admitted_to
        self._clock = _create_clock()
        _enable_disk_faults_if_asked()
        self._random = SystemRandom()  # It generates nonces and boot ids, so it must be unpredictable.
        self._tasks = Tasks()
        self._recorder = WaitRecorder()
        self._metrics = Metrics()
        self._commit_timer = CommitTimer(self._clock.monotonic_s, self._metrics, self._recorder)
        self.database = NodeDatabase(config, self._recorder, self._commit_timer)
        self._tls: Mapping[str, PortTls] = {}
        self._audit: AuditLog | None = None
        self._is_draining = False

    async def start(self) -> None:
        """Open the data directory, connect to the other nodes, and start serving HTTP.

        Raises StorageError, ConfigError or OSError, after which the caller must call `stop`. CorruptPages is raised
        before any peer has been contacted, so the caller can mark the database as corrupt and start a new Node.
        """
        if self._config.http.port:
            await self._start()
            return
        # The node advertises its HTTP port to its peers before it listens there, so it picks the port first.
        with reserved_port(self._addresses.http[0]) as port:
            self._config = dataclasses.replace(self._config, http=HostPort(self._config.http.host, port))
            await self._start()

    async def _start(self) -> None:
        config = self._config
        database = self.database
        tls = self._tls = start_tls(config, self._tasks)
        warn_of_second_secret(config)
        settings = identity_settings(config, tls.get(PEER))
        birth_time = partial(file_birth_time, config.data / DATABASE_NAME)
        # A node that has just been admitted replaces its stored topology, so that one need not match the settings.
        await database.open(None if self._admitted_to else partial(check_database, settings, tls.get(PEER), birth_time))
        self._tasks.spawn(database.watch_files(), "watch the database files")
        directory_identity = birth_time()
        await self._create_member(settings, directory_identity)
        topology = self._state.topology()
        search = MemberSearch(config, self._view, self._transport.local, tls.get(HTTP))
        self._cluster.admin.find_running = search.find_running
        self._cluster.admin.is_unfounded = lambda: self._cluster.state_loss.startup_check.is_among_new_directories
        self._http = HttpServer(
            config,
            ClusterOperations(config, self._state, self._cluster),
            self._cluster.locks,
            self._view,
            self._metrics,
            self._clock.wall_ms,
            tracer=RequestTracer(config, self._cluster.tracer),
        )
        self._audit = self._http.service.audit
        self._start_monitoring(tls)
        cache = self._cluster.replica.states.cache
        self._tasks.spawn(trim_when_cache_shrinks(lambda: cache.size_bytes), "return free memory")
        await self._connect_to_peers(topology)
        await self._http.start(tls.get(HTTP), self._addresses.http)
        log.info("serving", http=str(config.http), peer=str(config.peer), epoch=topology.epoch, data=str(config.data))

    async def stop(self, on_drained: Callable[[], None] = lambda: None) -> None:
        """Shut the node down gracefully. This is also safe to call after a failed start.

        The node reports that it is not ready, finishes its HTTP requests, hands its primary role to other replicas,
        and then closes its peer connections and its database. It calls `on_drained` when only local work is left.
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
        on_drained()
        await self._tasks.cancel_all()
        await self.database.close()

    def reload_files(self) -> None:
        """Reload the certificates and reopen the audit log. This is also safe while the node starts or stops."""
        log.info("received SIGHUP; reloading the certificates and reopening the audit log, if there are any")
        for tls in self._tls.values():
            tls.request_reload()
        if self._audit is not None:
            self._audit.reopen()

    @property
    def admission(self) -> asyncio.Future[Topology]:
        """A future that completes when this node has been added to a cluster and must restart as a member."""
        return self._state.admission

    def successor(self) -> Node:
        """Return the Node object that replaces this one after it has joined a cluster.

        Start it after this one stops.
        """
        return Node(self._config, self._addresses, self.admission.result())

    # -- assembly ----------------------------------------------------------------------------------------------

    async def _create_member(self, settings: IdentitySettings, directory_identity: str) -> None:
        """Load the node's identity from the open database, and create the components that talk to other nodes."""
        config, database, tls = self._config, self.database, self._tls
        self._state = MembershipState(settings, database.engine, database.commits, self._tasks, tls.get(PEER))
        await self._state.load(directory_identity, self._clock.wall_ms(), self._admitted_to)
        self._transport = self._create_transport(tls)
        self._cluster = self._create_cluster_node(directory_identity)
        self._cluster.admin.founds_alone = settings.founds_alone
        self._state.subscribe(self._serve_peers_once_formed)
        database.commits.start()
        await self._cluster.load()
        self._survey = ClusterSurvey(settings, self._state, self._cluster, self._transport)
        self._view = ClusterView(config, self._state, self._cluster, self._transport, lambda: self._is_draining)

    def _create_transport(self, tls: Mapping[str, PortTls]) -> PeerTransport:
        # The ClusterNode needs the transport and so does not exist yet. The lambdas look it up when they are called.
        local_node = LocalNode(
            identity=self._state.identity,
            secrets=self._config.cluster_secrets,
            tls=tls.get(PEER),
            http_scheme="https" if HTTP in tls else "http",
            clock=self._clock,
            random=self._random,
            topology=self._state.topology,
            check_peer=self._state.check_peer,
            on_request=self._serve_while_forming,
            rejection_reason=self._rejection_reason,
            commit_position=lambda: self._cluster.state_loss.commit_position(),  # noqa: PLW0108
            on_replies=lambda *position: self._cluster.state_loss.peers.note_commit_sequence(*position),  # noqa: PLW0108
            on_protocol=lambda *announced: self._cluster.gate.note_protocol(*announced),  # noqa: PLW0108
            on_topology=self._on_peer_topology,
            on_discovery=self._on_discovery,
            recorder=self._recorder,
        )
        return PeerTransport(local_node, self._tasks)

    def _create_cluster_node(self, directory_identity: str) -> ClusterNode:
        config = self._config
        return ClusterNode(
            node_id=self._state.node_id,
            topology=self._state.topology,
            engine=self.database.engine,
            commits=self.database.commits,
            direct_transport=self._transport,
            clock=self._clock,
            random=self._random,
            tasks=self._tasks,
            cpu_s=time.process_time,
            directory_identity=directory_identity,
            data_directory=str(config.data),
            cache_bytes_max=config.cache_bytes_max,
            clock_offset_max_s=config.clock_offset_max_s,
            disk_reserve_bytes=config.disk_reserve_bytes,
            scrub_period_s=config.scrub_period_s,
            hints_bytes_max=config.hints_bytes_max,
            anti_entropy_interval_s=config.anti_entropy_interval_s,
            purge_after_s=config.purge_after_s,
            move_bytes_per_s=config.move_bytes_per_s,
            switch_topology=self._switch_topology,
            ticks=self._transport.local.ticks,
            recorder=self._recorder,
        )

    def _start_monitoring(self, tls: Mapping[str, PortTls]) -> None:
        """Start collecting the node's statistics, and register its Prometheus metrics."""
        cluster = self._cluster
        stats = NodeStats(cluster, self._commit_timer, self._metrics, self._config.data)
        cluster.heartbeats.on_round_trip = stats.record_round_trip
        cluster.dispatcher.collect_stats = stats.sample
        cluster.dispatcher.find_hot_keys = partial(find_hot_keys, self._http.service.key_sample)
        cluster.sickness_monitor.on_sample = stats.record_loop_lag
        stored = StoredData(cluster)
        cluster.tasks.spawn(stored.run(), "count the stored data")
        parts = NodeParts(cluster, self._view, stats, stored, tls)
        cluster.dispatcher.report_problems = lambda: report_problems(
            self._config, parts, self._http.service, self._survey
        )
        NODE_METRICS.register(self._metrics, parts)

    async def _connect_to_peers(self, topology: Topology) -> None:
        """Open the peer port and start the cluster components. A restarting member then waits briefly to be ready."""
        state = self._state
        listen = self._config.peer_listen or self._config.peer
        await self._transport.start(self._addresses.peer, listen.port, state.node_id)
        if state.is_founding and len(topology.members) == 1:
            # This node may have founded a cluster that has since grown, and then lost its data directory. Give the
            # members of that cluster time to connect, so that the node recovers without an operator.
            may_have_distant_peers = self._config.peer_listen is not None or not listen.is_loopback
            wait_s = HANDSHAKE_TIMEOUT_S if may_have_distant_peers else 3 * FOUNDER_RETRY_S_MAX
            await poll_until(lambda: state.topology().is_changed, wait_s)
        if self._cluster.admin.founds_alone and len(state.topology().members) > 1:
            log.warning("this node lists only itself, but is a member of a larger cluster; add --join to its flags")
        if not state.is_joining:
            await self._cluster.start()
            self._tasks.spawn(self._survey.run(), "look for a second cluster")
            self._tasks.spawn(self._cluster.token_copies.run(), "keep a copy of the tokens")
            self._tasks.spawn(TokenAndCopySweeper(state, self._cluster).run(), "remove expired tokens and copy marks")
            if self._state.is_founding:
                self._cluster.first_balance.start()
        self._view.mark_started()
        if state.is_member and not state.is_founding:
            await poll_until(lambda: not self._view.not_ready_reasons(), READY_WAIT_S, READY_POLL_S)

    # -- callbacks from the peer transport and the cluster components ------------------------------------------

    def _on_peer_topology(self, topology: Topology) -> None:
        if self._state.keeps_node_id_in(topology):
            self._cluster.adopt_topology(topology)

    def _switch_topology(self, topology: Topology) -> None:
        self._transport.update_peers(topology)
        self._state.enter(topology)
        if (reason := self._state.not_serving_reason()) is not None:
            self._cluster.locks.proxy.stop_waiting(reason)

    def _serve_peers_once_formed(self) -> None:
        """Let the transport call the cluster components directly, as soon as they may serve every request."""
        if self._state.membership.is_formed:
            self._transport.local.on_request = self._cluster.on_request
            self._transport.local.commit_position = self._cluster.state_loss.commit_position
            self._transport.local.on_replies = self._cluster.state_loss.peers.note_commit_sequence

    def _serve_while_forming(self, request: PeerRequest, age_ms: int, respond: Respond, token: int) -> None:
        if isinstance(request, Heartbeat):
            self._cluster.on_request(request, age_ms, respond, token)
        else:
            respond(token, Unhealthy(STILL_FORMING))

    def _on_discovery(self, cluster: str, candidate: Member | None) -> HandshakeRejected | None:
        rejection = self._state.check_discovery(cluster)
        if rejection is None and candidate is not None:
            self._cluster.admin.note_candidate(candidate)
        return rejection

    def _rejection_reason(self, name: str) -> str | None:
        member = self._state.membership.topology.by_name.get(name)
        return None if member is None else self._cluster.rejection_reason(member.node_id)


def _create_clock() -> Clock:
    """Return the system clock, or a skewed clock if a test has set the environment variable that TEST_CLOCK names."""
    file = os.environ.get(TEST_CLOCK)
    return SkewedClock(Path(file)) if file else SystemClock()


def _enable_disk_faults_if_asked() -> None:
    if file := os.environ.get(disk_faults.TEST_DISK):
        log.warning("disk faults are being injected for a test; unset KVSTORE_TEST_DISK in production", file=file)
        disk_faults.enable(Path(file))
