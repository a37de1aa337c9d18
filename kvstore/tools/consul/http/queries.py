"""Runs Consul's reads, with their consistency modes and with blocking.

kvstore has no index that grows with every change to a prefix. A blocking query therefore waits until the index of its
result differs from the caller's index, and not until it is higher.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any
from weakref import WeakValueDictionary

from aiohttp import web

from kvstore.api.failures.outages import OUTAGES
from kvstore.tools.consul.http import parsing, responses
from kvstore.tools.consul.http.watches import POLL_S, Scope, Watches
from kvstore.tools.consul.store.quorum import Quorum
from kvstore.tools.consul.store.write_queue import is_outage
from kvstore.tools.web_application import long_wait
from kvstore.values import Consistency

WAIT_S_DEFAULT = 300.0
WAIT_S_MAX = 600.0
EMPTY_INDEX = 1
"""The index of a key that does not exist. An index of 0 would tell clients not to block."""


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


def digest_index(parts: Iterable[str]) -> int:
    """Return the index of a list of keys and versions. It has 48 bits, so that JavaScript does not round it."""
    digest = hashlib.blake2b("\0".join(parts).encode(), digest_size=6).digest()
    return max(int.from_bytes(digest), EMPTY_INDEX + 1)


class Queries:
    def __init__(self, quorum: Quorum, watches: Watches) -> None:
        self._quorum = quorum
        self._watches = watches
        self._queued: dict[Query, asyncio.Future[Result]] = {}
        """The reads that have not started yet, which further requests can therefore share."""
        self._turns: WeakValueDictionary[Query, asyncio.Lock] = WeakValueDictionary()

    async def respond(self, request: web.Request, query: Query) -> web.Response:
        """Run a query as the parameters `index`, `wait`, `stale` and `consistent` ask."""
        parsing.refuse_conflicting(request, "stale", "consistent")
        # The age of a weak read is unknown, so a request that limits the age gets no weak read.
        query = replace(query, may_be_stale="stale" in request.query and "max_stale" not in request.query)
        known_index = parsing.uint_parameter(request, "index") if request.query.get("index") else 0
        wait_s = parsing.duration_ns("wait time", request.query.get("wait") or "0") / 1e9
        wait_s = min(wait_s, WAIT_S_MAX) if wait_s > 0 else WAIT_S_DEFAULT
        result = await self._read_when_changed(request, query, known_index, wait_s)
        age_s = self._quorum.last_contact_s if result.is_stale else 0
        mode = "stale" if "stale" in request.query else "consistent" if "consistent" in request.query else "leader"
        headers = {
            "X-Consul-Index": str(result.index),
            "X-Consul-KnownLeader": "false" if result.is_stale else "true",
            "X-Consul-LastContact": str(round(age_s * 1000)),
            "X-Consul-Effective-Consistency": mode,
        }
        return responses.response(result.body, result.content_type, result.status, headers)

    async def _read_when_changed(self, request: web.Request, query: Query, known_index: int, wait_s: float) -> Result:
        """Return the result once its index differs from `known_index`, or when the waiting time has passed."""
        now = asyncio.get_running_loop().time
        deadline = now() + wait_s
        changed = self._watches.next_change(query.scope)
        result = await self._read(query)
        if result.index != known_index:
            return result
        with long_wait(request), self._watches.subscribe(query.scope) as watch:
            changed = changed or watch.opened
            while result.index == known_index and now() < deadline and not self._watches.is_stopping:
                with suppress(TimeoutError):
                    # A weak read can miss a change that the watch has already reported, so it is repeated.
                    async with asyncio.timeout_at(min(deadline, now() + POLL_S) if result.is_stale else deadline):
                        await changed.wait()
                changed = watch.changed
                result = await self._read(query)
        return result

    async def _read(self, query: Query) -> Result:
        """Return the result of a read that starts after this call, because an earlier one could miss a write."""
        if (task := self._queued.get(query)) is None:
            task = self._queued[query] = start_task(self._run(query))
        return await asyncio.shield(task)

    async def _run(self, query: Query) -> Result:
        """Wait for the previous read of the same query, and then read."""
        async with self._turns.setdefault(query, asyncio.Lock()):
            del self._queued[query]
            if not query.may_be_stale:
                return await self._read_strong(query)
            if self._quorum.is_lost:
                return await _read_weak(query)
            return await self._read_strong_or_weak(query)

    async def _read_strong(self, query: Query) -> Result:
        try:
            result = await query.read("strong")
        except OUTAGES as error:
            if is_outage(error):
                self._quorum.note_loss(query.scope.key)
            raise
        self._quorum.note_contact()
        return result

    async def _read_strong_or_weak(self, query: Query) -> Result:
        """Run a strong read, and race it with a weak read as soon as the majority seems to be lost."""
        key = query.scope.key
        with _running(self._read_strong(query)) as strong, _running(self._quorum.wait_for_loss(key)) as loss:
            tasks: list[asyncio.Future[Any]] = [strong, loss]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if strong.done() and not is_outage(strong.exception()):
                return strong.result()
            with _running(_read_weak(query)) as weak:
                await asyncio.wait([strong, weak], return_when=asyncio.FIRST_COMPLETED)
                # A weak read can fail while the majority is only slow, for example if the token has no offline option.
                if strong.done() or weak.exception() is not None:
                    with suppress(*OUTAGES):
                        return await strong
                return await weak


@contextmanager
def _running[T](work: Awaitable[T]) -> Iterator[asyncio.Future[T]]:
    """Run the work as a task, and cancel it at the end of the block."""
    task = start_task(work)
    try:
        yield task
    finally:
        task.cancel()


async def _read_weak(query: Query) -> Result:
    return replace(await query.read("weak"), is_stale=True)


def start_task[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Start a task whose error asyncio does not log if the callers have left."""
    task = asyncio.ensure_future(work)
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task
