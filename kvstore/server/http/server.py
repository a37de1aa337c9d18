"""HttpServer: what the node starts and stops."""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import socket
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import structlog
from aiohttp.http_parser import HttpRequestParser, HttpRequestParserPy

from kvstore.cluster.link.handshake import misdirected_response
from kvstore.cluster.link.tls_batching import BatchingTlsFactory
from kvstore.cluster.locks.service import ClusterLocks
from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.server.auth.audit import AuditLog
from kvstore.server.auth.keyring import Keyring
from kvstore.server.config.node_config import HostPort, NodeConfig
from kvstore.server.http.access.authorization import AccessControl
from kvstore.server.http.access.guard import RequestGuard, host_name
from kvstore.server.http.admission.overload import OverloadController
from kvstore.server.http.admission.value_budget import ValueBudget
from kvstore.server.http.backend import ClusterView, NodeBackend
from kvstore.server.http.connections.connection import HttpListener
from kvstore.server.http.handlers.watch import WATCHERS_MAX, WatchStreams
from kvstore.server.http.parsing.bodies import BodyReader
from kvstore.server.http.parsing.parameters import query_parsers
from kvstore.server.http.pipeline.context import Dispatcher, HttpService
from kvstore.server.http.routes import routes
from kvstore.server.http.slow_requests import RequestTracer
from kvstore.server.metrics import Metrics

if TYPE_CHECKING:
    from kvstore.server.tls.port import PortTls

BODY_S = 30.0
"""How long a body may take to arrive: 16 MiB at half a megabyte a second."""
FILES_KEPT_FREE = 192
"""Of what the process may open: for the database, peers, logs and the entrance, so that clients can't take the last
one."""
WATCHERS_SHARE = 0.9
"""Of the rest, where that is little: others must get in, too."""
KIND = ("kind",)
"""The label of what is told for each kind of request."""
CLOSE_S = 1.0
"""How long connections may take to write their last answers once all requests are answered."""
NOTICE_S = 0.3
"""How long a node that stops goes on serving after it has said so, and after each request. Longer than the client
library trusts a sign of life, so none of its writes meets a connection that closes."""
NOTICE_SHARE = 0.1
"""Of the time for draining: for so long at most, requests that keep coming prolong the notice."""
NEWCOMER_S = 0.25
NEWCOMER_STEP_S = 0.005
"""How long the request may take to come of a client that connected at the last moment."""
HTTPS_ONLY = misdirected_response("A port for HTTPS", "This port speaks TLS, and nothing was done: write https://.")

log = structlog.get_logger()


def raise_open_file_limit(connections: int) -> None:
    """Raises this process's soft limit of open files to what connections and watchers need, as far as it may."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = connections + WATCHERS_MAX + FILES_KEPT_FREE
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    # macOS starts with 256 files and reports no hard limit, but refuses more than kern.maxfilesperproc.
    while soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return
        wanted //= 2


def sockets_max() -> int:
    """How many this process may have for its clients."""
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if files == resource.RLIM_INFINITY else max(1, files - FILES_KEPT_FREE)


def connections_max(wanted: int) -> int:
    """As many connections as wanted, or as this process may open files for."""
    possible = sockets_max()
    if wanted <= possible:
        return wanted
    log.warning("fewer connections than configured", wanted=wanted, possible=possible, raise_with="ulimit -n")
    return possible


class HttpServer:
    """The face that applications see. One per node; start it on the loop that the backend runs on."""

    def __init__(
        self,
        config: NodeConfig,
        backend: NodeBackend,
        locks: ClusterLocks,
        view: ClusterView,
        metrics: Metrics,
        wall_ms: Callable[[], int],
        body_timeout_s: float = BODY_S,
    ) -> None:
        """wall_ms: Unix time in milliseconds, for dates, ages and expiry. Raises OSError of the audit log."""
        self._config = config
        connections = connections_max(config.connections_max)
        bodies = BodyReader(config.body_bytes_in_flight_max, body_timeout_s)
        overload = OverloadController(config.requests_in_flight_max, connections, bodies, lambda: self._listener.opened)
        known = query_parsers(config.consistency)
        value_bytes_max = config.value_bytes_max
        access = None
        audit = AuditLog(config.audit_log) if config.audit_log else None
        if config.root_token_file is not None:
            keyring = Keyring(config.root_token_file, lambda: backend.register(TOKENS_KEY), wall_ms)
            access = AccessControl(config, keyring, wall_ms)
        self._tasks = Tasks()
        scheme = "https" if config.tls_cert else "http"
        self.service = HttpService(
            backend,
            locks,
            view,
            bodies,
            overload,
            metrics,
            known,
            value_bytes_max,
            wall_ms,
            scheme,
            access,
            audit,
            self._tasks,
            ValueBudget(backend, value_bytes_max),
        )
        own_hosts = [config.http.host, *(member.host for member in config.members)]
        guard = RequestGuard(own_hosts, config.allowed_hosts, self._member_hosts, scheme)
        self._streams = WatchStreams(int(WATCHERS_SHARE * sockets_max()))
        self.routes = routes(self.service, self._streams)
        self._dispatcher = Dispatcher(self.service, guard, self.routes, config.log_level == "debug")
        self._listener = HttpListener(self._dispatcher, connections, sockets_max())
        self._sockets: ListeningSockets | None = None
        self._stories: RequestTracer | None = None
        self._tls: PortTls | None = None
        self._accept: Callable[[], asyncio.Protocol] = self._listener

    @property
    def address(self) -> HostPort:
        """Where it listens; raises RuntimeError before start()."""
        if self._sockets is None:
            raise RuntimeError("the HTTP server does not listen")
        return HostPort(self._config.http.host, self._sockets.port)

    def tell_stories(self, stories: RequestTracer) -> None:
        """From now on slow and traced requests are told of."""
        self._stories = self._dispatcher.onlooker = stories
        self.service.overload.lag.on_sample = stories.loop_was_late
        self.service.metrics.counter("kvstore_slow_requests", "Those above --slow-request-s", lambda: stories.slow)

    async def start(self, tls: PortTls | None = None, addresses: Sequence[str] = ()) -> None:
        """Listen on these IP addresses, or else on the configured host. Raises OSError if that fails."""
        if HttpRequestParser is HttpRequestParserPy:
            raise RuntimeError("aiohttp's C parser is missing: the one in Python reads malformed requests differently")
        self._tls = tls
        if tls is not None:
            self._accept = BatchingTlsFactory(tls, self._listener, lambda _: HTTPS_ONLY)
        self._sockets = await ListeningSockets.open(
            self._accept, addresses or self._config.http.host, self._config.http.port
        )
        self.service.overload.lag.start()
        if self.service.access is not None:
            self._tasks.spawn(self.service.access.keyring.run(), "read the tokens")
        self._register()
        log.info("http listens", address=str(self.address), tls=tls is not None)

    async def give_notice(self, timeout_s: float) -> None:
        """Serves on until clients have gone elsewhere; each answer closes its connection. timeout_s: as for stop()."""
        if self._sockets is None:
            return
        self._streams.stop()
        dispatcher = self._dispatcher
        dispatcher.draining, dispatcher.wanted_s = True, dispatcher.clock()
        end_s = dispatcher.clock() + min(timeout_s, max(NOTICE_S, NOTICE_SHARE * timeout_s))
        while (left_s := min(end_s, dispatcher.wanted_s + NOTICE_S) - dispatcher.clock()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(left_s)

    async def stop(self, timeout_s: float) -> None:
        """Accepts nothing new, finishes what is under way for so long, and closes every connection. Idempotent.

        Who waits for a lock is told at once to wait elsewhere.
        """
        if self._sockets is None:
            return
        entrance = self._sockets
        self._sockets = None
        self.service.overload.lag.stop()
        self._dispatcher.draining = True
        self.service.overload.waiters.is_stopping = True
        self.service.locks.stop_waiting()
        self._streams.stop()
        self._listener.close_idle(but_newcomers=True)
        await entrance.accept_backlog_and_close(self._accept)
        await asyncio.sleep(NEWCOMER_STEP_S)  # who was accepted in this turn is a connection in one of the next
        end_s = self._dispatcher.clock() + min(NEWCOMER_S, timeout_s)
        while self._listener.expects_request and self._dispatcher.clock() < end_s:  # noqa: ASYNC110 - this runs once
            await asyncio.sleep(NEWCOMER_STEP_S)
        self._listener.close_idle()
        try:
            async with asyncio.timeout(timeout_s):
                await self._dispatcher.drain()
        except TimeoutError:
            log.warning("http stops with requests under way", requests=self._dispatcher.in_flight)
        await self._listener.shutdown(CLOSE_S)
        await self._tasks.cancel_all()
        if self._stories is not None:
            await self._stories.close()
        if self.service.audit is not None:
            self.service.audit.close()

    def _member_hosts(self) -> Iterator[str]:
        if self._tls is not None:
            yield from self._tls.hosts
        for member in self.service.view.members:
            yield member.name
            for address in (member.http, member.peer):
                name = host_name(address) if address else None
                if name:
                    yield name

    def _register(self) -> None:
        metrics = self.service.metrics
        overload = self.service.overload
        bodies = self.service.bodies
        dispatcher = self._dispatcher
        listener = self._listener
        holding = overload.rejection_delay
        metrics.gauge(
            "kvstore_requests_in_flight",
            "HTTP requests under way",
            lambda: overload.active_requests(dispatcher.in_flight),
        )
        metrics.gauge("kvstore_lock_waiters", "Clients that wait for a lock here", lambda: overload.waiters.count)
        metrics.gauge("kvstore_body_bytes_in_flight", "Request bodies in memory", lambda: bodies.bytes_in_flight)
        metrics.gauge("kvstore_admission_limit", "Requests of a kind that may be under way now", self._limits, KIND)
        metrics.gauge("kvstore_expected_wait_seconds", "How long one that begins now will take", self._waits, KIND)
        metrics.gauge("kvstore_loop_lag_seconds", "How far the event loop is behind", lambda: overload.lag.lag_s)
        metrics.counter("kvstore_requests_refused", "Requests answered overloaded", self._refused, ("reason",))
        metrics.gauge(
            "kvstore_refusals_held", "Refusals that wait a moment before they go out", lambda: holding.delayed_count
        )
        metrics.gauge("kvstore_refusal_hold_seconds", "How long refusals are held", lambda: holding.delay_s)
        metrics.gauge("kvstore_unread_answer_bytes", "Answers not read yet", lambda: listener.send_buffers.bytes)
        metrics.counter(
            "kvstore_slow_readers_cut_off", "To make room for answers", lambda: listener.send_buffers.disconnected
        )
        metrics.gauge("kvstore_http_connections", "HTTP connections open", lambda: len(listener.open))
        metrics.counter(
            "kvstore_http_connections_refused", "HTTP connections closed to make room", lambda: listener.evicted
        )
        metrics.counter("kvstore_auth_failures", "Requests refused for their token", self._failures, ("reason",))
        streams = self._streams
        metrics.gauge("kvstore_watchers", "Streams of events open", lambda: len(streams.open))
        metrics.counter("kvstore_watch_events", "Events, once for each watcher", lambda: streams.events)
        metrics.counter("kvstore_watch_resets", "Watchers told to read anew", lambda: streams.resets)
        audit = self.service.audit
        metrics.counter("kvstore_audit_lines_lost", "Lines not written", lambda: audit.lost if audit else 0)

    def _failures(self) -> Mapping[tuple[str, ...], float]:
        access = self.service.access
        return {} if access is None else {(reason,): count for reason, count in access.failures.items()}

    def _limits(self) -> Mapping[tuple[str, ...], float]:
        most = self._config.requests_in_flight_max
        return {(kind,): min(admission.limit, most) for kind, admission in self.service.overload.kinds.items()}

    def _waits(self) -> Mapping[tuple[str, ...], float]:
        return {(kind,): admission.expected_s() for kind, admission in self.service.overload.kinds.items()}

    def _refused(self) -> Mapping[tuple[str, ...], float]:
        """By what stood against them here; what a primary refuses is its own."""
        refused = {**self.service.overload.rejected, "bodies": self.service.bodies.rejected}
        return {(reason,): count for reason, count in refused.items()}


ACCEPTS_PER_TICK = 32
"""Accepted per turn at most. All handles wake for the first one that comes, some microseconds of calls in vain."""
BACKLOG = 4_096
"""Sockets that wait to be accepted while the loop is busy: a burst of clients that start together. Systems have limits
of their own, such as net.core.somaxconn."""


class ListeningSockets:
    """Where connections are accepted, several in one turn of the event loop, from open() to close().

    libuv accepts one connection per listening handle and turn, since most that come are alone. Under load turns are
    long and connections come by the hundred: clients that find all of theirs waiting open more. One a turn, they would
    wait longer than anyone has patience, and be dropped once the backlog is full, whatever becomes of the requests in
    them. So several handles listen on one socket, and each accepts one.
    """

    def __init__(self, servers: list[asyncio.Server]) -> None:
        """servers: the first has the port, the others are further handles of its sockets."""
        self._servers = servers

    @classmethod
    async def open(cls, make: Callable[[], asyncio.Protocol], host: str | Sequence[str], port: int) -> ListeningSockets:
        """make: asyncio's protocol factory. Raises OSError when the address can't be had."""
        loop = asyncio.get_running_loop()
        entrance = cls([await loop.create_server(make, host, port, backlog=BACKLOG, reuse_address=True)])
        try:
            for bound in list(entrance._servers[0].sockets):
                for _ in range(ACCEPTS_PER_TICK - 1):
                    again = socket.socket(fileno=os.dup(bound.fileno()))
                    entrance._servers.append(await loop.create_server(make, sock=again, backlog=BACKLOG))
        except BaseException:
            entrance.close()
            raise
        return entrance

    @property
    def port(self) -> int:
        """Where it listens."""
        port: int = self._servers[0].sockets[0].getsockname()[1]
        return port

    async def accept_backlog_and_close(self, make: Callable[[], asyncio.Protocol]) -> None:
        """Closes, and lets in who is in the backlog: he would be reset, and not know what became of his request."""
        for further in self._servers[1:]:  # first, for the process may have no file to spare
            further.close()
        last = [socket.socket(fileno=os.dup(bound.fileno())) for bound in self._servers[0].sockets]
        self.close()
        waiting: list[socket.socket] = []
        for bound in last:
            with bound, contextlib.suppress(OSError):  # nobody is left
                bound.setblocking(False)
                while len(waiting) < BACKLOG:
                    waiting.append(bound.accept()[0])
        loop = asyncio.get_running_loop()
        await asyncio.gather(*(loop.connect_accepted_socket(make, one) for one in waiting), return_exceptions=True)

    def close(self) -> None:
        """Lets nobody in any more; those who are in stay."""
        for server in self._servers:
            server.close()
