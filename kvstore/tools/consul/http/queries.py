"""Runs Consul's reads, with their consistency modes and with blocking.

kvstore has no index that grows with every change to a prefix. A blocking query therefore waits until the index of its
result differs from the caller's index, and not until it is higher.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Hashable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace

from aiohttp import web

from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError, QuorumUnavailable
from kvstore.tools.consul.http import parsing, responses
from kvstore.tools.consul.http.watches import Scope, Watches
from kvstore.tools.consul.store.write_queue import OUTAGE_ERRORS
from kvstore.values import Consistency

WAIT_S_DEFAULT = 300.0
WAIT_S_MAX = 600.0
EMPTY_INDEX = 1
"""The index of a key that does not exist. An index of 0 would tell clients not to block."""
QUORUM_CHECK_S = 0.3
"""When a `stale` read has taken this long, the gateway spends as long again to check whether there is a majority."""


@dataclass(frozen=True)
class Result:
    """The encoded result of a read."""

    index: int
    body: bytes = b""
    status: int = 200
    content_type: str = responses.JSON
    is_stale: bool = False


@dataclass(frozen=True)
class Query:
    """A read. Concurrent requests with equal queries share one execution."""

    scope: Scope
    variant: Hashable
    """Everything besides the scope that affects the result, such as the output format."""
    read: Callable[[Consistency], Awaitable[Result]] = field(compare=False)
    may_be_stale: bool = False


@dataclass
class _SharedRead:
    task: asyncio.Task[Result]
    has_started: bool = False


def digest_index(parts: Iterable[str]) -> int:
    """Return the index of a list of keys and versions. It has 48 bits, so that JavaScript does not round it."""
    digest = hashlib.blake2b("\0".join(parts).encode(), digest_size=6).digest()
    return max(int.from_bytes(digest), EMPTY_INDEX + 1)


class Queries:
    def __init__(self, client: AsyncClient, watches: Watches) -> None:
        self._client = client
        self._watches = watches
        self._reads: dict[Query, _SharedRead] = {}
        self._last_strong_read = asyncio.get_running_loop().time()
        self._is_failing = False
        """True if the most recent strong read failed because kvstore was unavailable."""

    async def respond(self, request: web.Request, query: Query) -> web.Response:
        """Run a query as the parameters `index`, `wait`, `stale` and `consistent` ask."""
        parsing.refuse_conflicting(request, "stale", "consistent")
        # The age of a weak read is unknown, so a request that limits the age gets no weak read.
        query = replace(query, may_be_stale="stale" in request.query and "max_stale" not in request.query)
        known_index = parsing.uint_parameter(request, "index") if request.query.get("index") else 0
        wait_s = parsing.duration_ns("wait time", request.query.get("wait") or "0") / 1e9
        wait_s = min(wait_s, WAIT_S_MAX) if wait_s > 0 else WAIT_S_DEFAULT
        result = await self._read_when_changed(query, known_index, wait_s)
        age_s = asyncio.get_running_loop().time() - self._last_strong_read if result.is_stale else 0
        mode = "stale" if "stale" in request.query else "consistent" if "consistent" in request.query else "leader"
        headers = {
            "X-Consul-Index": str(result.index),
            "X-Consul-KnownLeader": "false" if result.is_stale else "true",
            "X-Consul-LastContact": str(round(age_s * 1000)),
            "X-Consul-Effective-Consistency": mode,
        }
        return responses.response(result.body, result.content_type, result.status, headers)

    async def _read_when_changed(self, query: Query, known_index: int, wait_s: float) -> Result:
        """Return the result once its index differs from `known_index`, or when the waiting time has passed."""
        now = asyncio.get_running_loop().time
        deadline = now() + wait_s
        changed = self._watches.next_change(query.scope)
        result = await self._read(query)
        if result.index != known_index:
            return result
        with self._watches.subscribe(query.scope) as watch:
            changed = changed or watch.opened
            while result.index == known_index and now() < deadline and not self._watches.is_stopping:
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        await changed.wait()
                changed = watch.changed
                result = await self._read(query)
        return result

    async def _read(self, query: Query) -> Result:
        """Return the result of a read that starts after this call, because an earlier one could miss a write."""
        shared = self._reads.get(query)
        if shared is None or shared.has_started:
            task = asyncio.ensure_future(self._run_after(shared, query))
            task.add_done_callback(_ignore_error)
            shared = self._reads[query] = _SharedRead(task)
        return await asyncio.shield(shared.task)

    async def _run_after(self, previous: _SharedRead | None, query: Query) -> Result:
        shared = self._reads[query]
        try:
            if previous is not None:
                await asyncio.wait([previous.task])
            shared.has_started = True
            return await self._run(query)
        finally:
            if self._reads.get(query) is shared:
                del self._reads[query]

    async def _run(self, query: Query) -> Result:
        try:
            result = await (self._read_unless_unavailable(query) if query.may_be_stale else query.read("strong"))
        except OUTAGE_ERRORS:
            self._is_failing = True
            if not query.may_be_stale:
                raise
            return replace(await query.read("weak"), is_stale=True)
        self._last_strong_read = asyncio.get_running_loop().time()
        self._is_failing = False
        return result

    async def _read_unless_unavailable(self, query: Query) -> Result:
        """Run a strong read, but fail early without a majority. The client alone would retry until its timeout."""
        reading = asyncio.ensure_future(query.read("strong"))
        reading.add_done_callback(_ignore_error)
        try:
            await asyncio.wait([reading], timeout=QUORUM_CHECK_S)
            if not reading.done():
                try:
                    await self._client.exists(query.scope.key or "/", timeout=QUORUM_CHECK_S)
                except KvstoreError as error:
                    # A timeout alone may only mean that the cluster is slow, unless an earlier read has failed too.
                    is_outage = isinstance(error, OUTAGE_ERRORS if self._is_failing else QuorumUnavailable)
                    if is_outage and not reading.done():
                        raise
            return await reading
        finally:
            reading.cancel()


def _ignore_error(task: asyncio.Future[Result]) -> None:
    """Keep asyncio from logging the error of a read whose callers have left."""
    if not task.cancelled():
        task.exception()
