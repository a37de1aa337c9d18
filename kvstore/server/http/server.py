"""HttpServer, which assembles the parts of the HTTP server, starts it, and shuts it down gracefully."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

import structlog
from aiohttp.http_parser import HttpRequestParser, HttpRequestParserPy

from kvstore.api.parsers.addresses import host_name
from kvstore.cluster.locks.service import ClusterLocks
from kvstore.cluster.runtime.tasks import Tasks, poll_until
from kvstore.server.auth.audit import AuditLog
from kvstore.server.auth.keyring import Keyring
from kvstore.server.config.node_config import HostPort, NodeConfig
from kvstore.server.http.access.authorization import AccessControl
from kvstore.server.http.access.cors import CorsPolicy
from kvstore.server.http.access.guard import RequestGuard
from kvstore.server.http.admission.loop_lag import LoopLagMonitor
from kvstore.server.http.admission.overload import OverloadController
from kvstore.server.http.admission.rate_limits import RateLimiter
from kvstore.server.http.admission.value_budget import ValueBudget
from kvstore.server.http.connections.listener import HttpListener
from kvstore.server.http.connections.listening_sockets import ListeningSockets
from kvstore.server.http.connections.paced_tls import PacedTlsLayer
from kvstore.server.http.file_limits import connections_max, sockets_max
from kvstore.server.http.handlers.streams.event_stream import EventStreams
from kvstore.server.http.parsing.bodies import BodyReader
from kvstore.server.http.parsing.parameters import query_parsers
from kvstore.server.http.pipeline.dispatcher import Dispatcher
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.http.routes import build_route_table
from kvstore.server.http.server_metrics import HTTP_METRICS, HttpParts
from kvstore.server.http.slow_requests import RequestTracer
from kvstore.server.member.cluster_operations import ClusterOperations
from kvstore.server.member.cluster_view import ClusterView
from kvstore.server.metrics import Metrics
from kvstore.server.problems.collector import ProblemCollector
from kvstore.server.problems.presentation import ProblemPresenter

if TYPE_CHECKING:
    from kvstore.server.tls.port import PortTls

BODY_TIMEOUT_S = 30.0
"""The time in which a request body must arrive. It allows 16 MiB at about half a megabyte per second."""
WATCHERS_SHARE = 0.9
"""The share of the client sockets that watches may use, so that other requests can connect when sockets are scarce."""
REQUESTS_SHARE = 0.75
"""If the limit on open files is low, requests in flight may use this share of the connections. The others stay idle, so
that a health check or a renewal can replace one.
"""
CLOSE_S = 1.0
"""How long connections may take to write their last responses during shutdown, after all requests have ended."""
NOTICE_S = 0.3
"""How long a node keeps serving after it announces its shutdown. Each further request for keys or locks restarts this
period.

The client library trusts for less than this time that a node is still up, and that it accepts new connections
(kvstore/backends/cluster/transport/open_ports.py). A slower client gets a 503 response (connections/idle_shutdown.py).
"""
NOTICE_SHARE = 0.1
"""After a node announces its shutdown, new requests can keep it serving for at most this fraction of the graceful
shutdown timeout.
"""
NEW_CONNECTION_GRACE_S = 0.25
"""During shutdown, a client that has just connected gets this long to send its first request."""
NEW_CONNECTION_POLL_S = 0.005
"""How often the server checks during shutdown whether all new connections have sent their first request."""

log = structlog.get_logger()


class HttpServer:
    """Serves the HTTP API of one node. It must run on the same event loop as the rest of the node."""

    def __init__(
        self,
        config: NodeConfig,
        cluster: ClusterOperations,
        locks: ClusterLocks,
        view: ClusterView,
        metrics: Metrics,
        wall_ms: Callable[[], int],
        body_timeout_s: float = BODY_TIMEOUT_S,
        *,
        tracer: RequestTracer | None = None,
    ) -> None:
        """Assemble the server without listening yet. Raises OSError if the audit log cannot be opened.

        `wall_ms` returns the Unix time in milliseconds. Without a `tracer`, slow requests are not logged or traced.
        """
        self._config = config
        self._tracer = tracer
        connections = connections_max(config.connections_max)
        bodies = BodyReader(
            config.body_bytes_in_flight_max, body_timeout_s, lambda: self.service.overload.writes.bytes_limit
        )
        lag = LoopLagMonitor(None if tracer is None else tracer.record_loop_lag)
        requests_max = config.requests_in_flight_max
        if connections < config.connections_max:
            requests_max = min(requests_max, max(int(REQUESTS_SHARE * connections), 1))
        overload = OverloadController(
            requests_max, connections, sockets_max(), bodies, lag, lambda: self._listener.opened, view.disk_stall_s
        )
        audit = AuditLog(config.audit_log) if config.audit_log else None
        tasks = Tasks()
        access = rates = keyring = None
        if config.root_token_file is not None:
            keyring = Keyring(config.root_token_file, cluster.token_store, wall_ms)
            rates = RateLimiter(keyring, lambda: self._listener.opened)
            access = AccessControl(config, keyring, view, wall_ms)
        self.service: HttpService = HttpService(
            cluster=cluster,
            locks=locks,
            view=view,
            bodies=bodies,
            overload=overload,
            metrics=metrics,
            query_parsers=query_parsers(config.consistency),
            value_bytes_max=config.value_bytes_max,
            wall_ms=wall_ms,
            scheme="https" if config.tls_cert else "http",
            access=access,
            cluster_secret=config.cluster_secret,
            rates=rates,
            audit=audit,
            tasks=tasks,
            budget=ValueBudget(cluster, view, config.value_bytes_max, wall_ms),
            address=str(config.advertised_http),
            problems=ProblemCollector(cluster, keyring, tasks, wall_ms),
            problem_presenter=ProblemPresenter(view.outage_start),
        )
        own_hosts = [config.http.host, *(member.host for member in config.members)]
        cors = CorsPolicy(config.cors_origins) if config.cors_origins else None
        guard = RequestGuard(
            own_hosts, config.allowed_hosts, member_hosts=self._member_hosts, scheme=self.service.scheme, cors=cors
        )
        self._streams = EventStreams(int(WATCHERS_SHARE * sockets_max()))
        overload.parked.watches = self._streams.open
        self.routes = build_route_table(self.service, self._streams)
        self._dispatcher = Dispatcher(self.service, guard, self.routes, tracer, config.log_level == "debug")
        self._listener: HttpListener = HttpListener(
            self._dispatcher, connections, sockets_max(), fast_path=not config.disable_http_fast_path
        )
        self._connection_intake = overload.connection_intake
        self._sockets: ListeningSockets | None = None
        self._tls: PortTls | None = None

    @property
    def address(self) -> HostPort:
        """The address that the server listens on. Raises RuntimeError if the server is not listening."""
        if self._sockets is None:
            raise RuntimeError("The HTTP server is not listening.")
        return HostPort(self._config.http.host, self._sockets.port)

    async def start(self, tls: PortTls | None = None, addresses: Sequence[str] = ()) -> None:
        """Listen on the given IP addresses, or else on the configured host. Raises OSError if that fails."""
        if HttpRequestParser is HttpRequestParserPy:
            raise RuntimeError(
                "aiohttp's C parser is missing, and its Python parser treats malformed requests differently. "
                "Install aiohttp with its C extensions."
            )
        self._tls = tls
        if self.service.access is not None:
            await self.service.access.keyring.load()
        http = self._config.http
        sockets = ListeningSockets(
            protocol_factory=self._new_protocol, intake=self._connection_intake, room=self._listener.room
        )
        await sockets.open(addresses or http.host, http.port)
        self._sockets = sockets
        self.service.overload.lag.start()
        if self.service.access is not None:
            self.service.tasks.spawn(self.service.access.keyring.run(), "reload the tokens")
        self._register_metrics()
        log.info("HTTP server is listening", address=str(self.address), tls=tls is not None)

    async def give_notice(self, timeout_s: float) -> None:
        """Announce the shutdown in every response, and keep serving until clients have moved to other nodes.

        `timeout_s` is the graceful shutdown timeout that will be passed to stop().
        """
        if self._sockets is None:
            return
        self._streams.stop()
        dispatcher = self._dispatcher
        clock = dispatcher.clock
        dispatcher.announce_shutdown()
        dispatcher.last_data_request_s = clock()
        end_s = clock() + min(timeout_s, max(NOTICE_S, NOTICE_SHARE * timeout_s))
        while (left_s := min(end_s, dispatcher.last_data_request_s + NOTICE_S) - clock()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(left_s)

    async def stop(self, timeout_s: float) -> None:
        """Stop accepting connections, give requests in flight `timeout_s` to finish, and close every connection.

        Lock waiters get a 503 at once, so they can try another node. This method is idempotent.
        """
        if self._sockets is None:
            return
        sockets = self._sockets
        self._sockets = None
        self.service.overload.lag.stop()
        self._dispatcher.announce_shutdown()
        self.service.overload.waiters.is_stopping = True
        self.service.locks.proxy.stop_waiting("it is stopping")
        self._streams.stop()
        self._listener.close_idle(keep_expected=True)
        await sockets.accept_backlog_and_close(timeout_s)
        grace_s = min(NEW_CONNECTION_GRACE_S, timeout_s)
        await poll_until(lambda: not self._listener.expects_request, grace_s, NEW_CONNECTION_POLL_S)
        self._listener.close_idle()
        try:
            async with asyncio.timeout(timeout_s):
                await self._dispatcher.drain()
        except TimeoutError:
            log.warning("drain timeout: stopping with HTTP requests in flight", requests=self._dispatcher.in_flight)
        await self._listener.shutdown(CLOSE_S)
        await self.service.tasks.cancel_all()
        if self._tracer is not None:
            await self._tracer.close()
        if self.service.audit is not None:
            self.service.audit.close()

    def _new_protocol(self) -> asyncio.Protocol:
        connection = self._listener()
        return connection if self._tls is None else PacedTlsLayer(self._tls, connection, self._connection_intake)

    def _member_hosts(self) -> Iterator[str]:
        """Yield the names in this node's TLS certificate, and the names and host names of all cluster members."""
        if self._tls is not None:
            yield from self._tls.hosts
        for member in self.service.view.members:
            yield member.name
            yield from filter(None, (host_name(address) for address in (member.http, member.peer) if address))

    def _register_metrics(self) -> None:
        tracer = self._tracer
        parts = HttpParts(
            self.service,
            self._dispatcher,
            self._listener,
            self._streams,
            None if tracer is None else lambda: tracer.slow_count,
            self._config.requests_in_flight_max,
        )
        HTTP_METRICS.register(self.service.metrics, parts)
