"""Runs a real kvstore node in the test's event loop, so that a test can use its HTTP API and inspect its internals.

The node is assembled by the product's own Node class. It differs from a production node in two ways: its storage engine
keeps the data in memory, and the HTTP server calls the cluster through a FaultInjector.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import aiohttp
from yarl import URL

from kvstore.cluster.model.locks.state import RECENT_MAX, LockState, encode, lock_key
from kvstore.cluster.protocol.messages.replication import Accept, Accepted
from kvstore.server.config.node_config import NodeConfig
from kvstore.server.http.server import HttpServer
from kvstore.server.node import database as database_module
from kvstore.server.node import node as node_module
from kvstore.server.node.prerequisites import ListenAddresses
from kvstore.storage.ballot import NONE, ballot_of
from kvstore.storage.record import Record
from tests.integration.kvstore.server.http.fault_injector import FaultInjector, inject_faults
from tests.support.memory_engine import MemoryEngine

WRITTEN_MS = 1_760_000_000_000
"""The write time of the values that HttpNode.store creates: Thu, 09 Oct 2025 08:53:20 GMT."""
STORED_VERSION = ballot_of(WRITTEN_MS, 0, 0)
"""The version of the values that HttpNode.store creates."""


@dataclass
class HttpResponse:
    """A complete response. `json` is the decoded body, or None if the body is not JSON."""

    status: int
    headers: Any
    body: bytes
    json: Any


class HttpNode:
    """A running node and an HTTP client for it. Use an instance as an async context manager."""

    server: HttpServer
    operations: FaultInjector
    """Wraps the ClusterOperations through which the HTTP server reads and writes keys."""
    locks: FaultInjector
    """Wraps the service through which the HTTP server uses locks and votes."""

    def __init__(self, config: NodeConfig, body_timeout_s: float) -> None:
        self._config = config
        self._body_timeout_s = body_timeout_s
        self._frozen_ms: int | None = None
        self._commits_allowed = asyncio.Event()
        self._commits_allowed.set()
        self.engine = MemoryEngine(commit_delay=self._commits_allowed.wait)
        self.is_header_cache_warm = False
        """Whether raw_http.connect has put the headers of its GET and PUT requests into the server's header cache."""

    async def __aenter__(self) -> HttpNode:
        addresses = ListenAddresses((self._config.http.host,), (self._config.peer.host,))
        with (
            patch.object(database_module, "TimedEngine", lambda *_, **__: self.engine),
            patch.object(node_module, "HttpServer", self._create_server),
            patch.object(node_module, "FOUNDER_RETRY_S_MAX", 0),  # Do not wait for members of an earlier cluster.
        ):
            self._node = node_module.Node(self._config, addresses)
            await self._node.start()
        self.cluster = self._node._cluster
        self.port = self.server.address.port
        self.session = aiohttp.ClientSession()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.resume()
        await self.session.close()
        await self.server.stop(1.0)  # Stopping the HTTP server first skips the shutdown notice, which takes 0.3 s.
        await self._node.stop()

    def _create_server(self, config, operations, locks, view, metrics, wall_ms, *, tracer) -> HttpServer:
        self.operations = inject_faults(operations)
        self.locks = FaultInjector(locks)
        self.view = view
        self.metrics = metrics
        self.server = HttpServer(
            config,
            self.operations,
            self.locks,
            view,
            metrics,
            lambda: self._frozen_ms or wall_ms(),
            self._body_timeout_s,
            tracer=tracer,
        )
        return self.server

    async def request(self, method: str, path: str, **options: Any) -> HttpResponse:
        """Send one request and return its response. The path is sent exactly as given, without percent-encoding."""
        url = URL(f"http://127.0.0.1:{self.port}{path}", encoded=True)
        async with self.session.request(method, url, **options) as response:
            body = await response.read()
            decoded = await response.json() if "json" in response.content_type and body else None
            return HttpResponse(response.status, response.headers, body, decoded)

    # -- stored data ---------------------------------------------------------------------------------------------

    @property
    def records(self) -> dict[bytes, Record]:
        """The committed records of application keys on this node, including tombstones."""
        states = self.engine.directory.states
        return {key: state.record for key, state in states.items() if state.record and not key.startswith(b"\0")}

    async def store(self, key: bytes, value: bytes, content_type: str = "text/plain", expires_at_ms: int = 0) -> None:
        """Store a value under a new key with the version STORED_VERSION, bypassing the HTTP server and its limits."""
        record = Record(STORED_VERSION, STORED_VERSION, False, value, content_type, expires_at_ms)
        replied = asyncio.get_running_loop().create_future()
        self.cluster.on_request(Accept(key, record, NONE), 0, lambda _, reply: replied.set_result(reply), 0)
        assert isinstance(await replied, Accepted)

    async def grant_fences(self, highest_by_lock: Mapping[str, int]) -> None:
        """Create locks that are free and have granted every fencing token up to the given number."""
        for name, highest in highest_by_lock.items():
            recent = tuple(range(max(1, highest - RECENT_MAX + 1), highest + 1))
            await self.store(lock_key(name), encode(LockState(highest, recent=recent)))

    # -- time and faults -----------------------------------------------------------------------------------------

    def freeze_http_clock(self, unix_ms: int) -> None:
        """Fix the time from which the HTTP server computes dates, ages, remaining TTLs and the KV-Time header."""
        self._frozen_ms = unix_ms
        self.view.cluster_time_ms = lambda: unix_ms

    def assume_no_policies(self) -> None:
        """Let the writes of a node without a quorum reach `operations`, although it cannot read the policies."""
        policies = self.cluster.policies
        policies.is_current, policies.prefixes, policies._saved = True, (), b""
        self.cluster.pipeline._has_lease = lambda: True

    def pause_commits(self) -> None:
        """Block the storage engine's commits until resume() is called, which keeps every write in flight."""
        self._commits_allowed.clear()

    def resume(self) -> None:
        """Unblock the storage engine's commits, and deliver the outcomes that `operations` holds."""
        self._commits_allowed.set()
        self.operations.release_outcomes()

    # -- cluster state -------------------------------------------------------------------------------------------

    def can_write_to(self, member_count: int) -> bool:
        """Return True if this node considers the first `member_count` members, including itself, fit for writes."""
        return self.cluster.policies.is_loaded and all(map(self.cluster.peer_health.is_writable, range(member_count)))

    async def lock_waiters(self, name: str) -> int:
        """Return the number of clients in the queue of a lock."""
        return (await self.cluster.locks.show(name, 10.0)).waiters

    async def wait_for_lock_waiters(self, name: str, count: int) -> None:
        """Wait until exactly `count` clients are in the queue of a lock."""
        async with asyncio.timeout(10):
            while await self.lock_waiters(name) != count:  # noqa: ASYNC110 - the lock manager has no event for this
                await asyncio.sleep(0.001)


StartNode = Callable[..., Awaitable[HttpNode]]
"""The type of the start_node fixture."""
