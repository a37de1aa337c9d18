"""AsyncClient: what an application calls, over any store. client/facade.py has the same methods without `await`."""

from __future__ import annotations

import asyncio
import os
import time
import weakref
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Any, Self, TypeVar

from kvstore.backends import prefixes
from kvstore.backends.arguments import (
    normalize_batch_operation,
    optional,
    to_int,
    to_json_value,
    to_limit,
    to_owner,
    to_prefix,
    to_seconds,
    to_text,
    to_wait_seconds,
)
from kvstore.backends.store import BatchResults, Store
from kvstore.client.keys import AsyncKeys, exists_as_version_mismatch
from kvstore.client.lease_holder import AsyncLeaseHolder
from kvstore.client.lease_renewer import Clock
from kvstore.client.listing import KeyPager
from kvstore.client.locks import AsyncElection, AsyncLock
from kvstore.client.session import AsyncSession
from kvstore.client.watch import AsyncWatch
from kvstore.errors import BadRequest
from kvstore.values import Consistency, Count, Decision, Entry, LockInfo, LockInfos, Operation

HolderType = TypeVar("HolderType", bound=AsyncLeaseHolder)


class AsyncClient(AsyncKeys):
    """A client of a cluster or a file, for one event loop at a time. Usable at once; `async with` closes it.

    Every call has one deadline, `timeout` seconds, whatever it takes to keep it: other nodes, later tries. What a
    call raises is a KvstoreError, which says whether the data may have changed (kvstore/errors.py).
    `consistency`, `r` and `w` are explained in docs/client.md.
    """

    def __init__(self, store: Store, *, consistency: Consistency | None = None, clock: Clock = time.monotonic) -> None:
        """consistency: of calls that name none; None is the cluster's default. clock: what leases are counted by."""
        super().__init__(consistency)
        self._store = store
        self._clock = clock
        self._pickled_as = partial(AsyncClient, consistency=consistency), (store,)
        self._opening = asyncio.Lock()
        self._opened_in: tuple[int, asyncio.AbstractEventLoop] | None = None
        """The process and the loop that the store was opened for."""
        self._is_open = False
        self._is_closed = False
        self._lease_holders: weakref.WeakSet[AsyncLeaseHolder] = weakref.WeakSet()
        self._watches: weakref.WeakSet[AsyncWatch] = weakref.WeakSet()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles as a client like this one, for a process that is given it."""
        return self._pickled_as

    async def __aenter__(self) -> Self:
        await self._open_store()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes it, for good. Locks that are held are renewed no longer, and free themselves with their leases."""
        for holder in list(self._lease_holders):
            await holder.abandon()
        for watch in list(self._watches):
            await watch.close()
        was_open = self._is_open and not self._is_closed
        self._is_closed = True
        if was_open:
            await self._store.close()

    # -- keys and values -------------------------------------------------------------------------------------------

    def session(self, header: str | None = None, *, consistency: Consistency | None = None) -> AsyncSession:
        """The calls for keys, whose reads at any level never show less than they have written or seen.

        header: that of a session to go on with; BadRequest where it is none. consistency: in place of the client's.
        """
        return AsyncSession(self._open_store, consistency or self._consistency, header)

    def pages(
        self,
        prefix: str = "",
        *,
        values: bool = False,
        after: str | None = None,
        limit: int | None = None,
        consistency: Consistency | None = None,
        r: Count | None = None,
        timeout: float | None = None,
    ) -> KeyPager:
        """The keys with this prefix, in byte order, those behind `after`. No snapshot: pages are read as they come.

        timeout: for each page.
        """
        return KeyPager(
            self._open_store,
            to_prefix("prefix", prefix),
            to_prefix("after", after) or None,
            to_limit(limit),
            self._call_options(consistency, timeout, r=r),
            values=values,
        )

    async def list(
        self,
        prefix: str = "",
        *,
        values: bool = False,
        after: str | None = None,
        limit: int | None = None,
        consistency: Consistency | None = None,
        r: Count | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[Entry]:
        """x"""
        pager = self.pages(
            prefix, values=values, after=after, limit=limit, consistency=consistency, r=r, timeout=timeout
        )
        while not pager.is_over:
            for entry in await pager.next_page():
                yield entry

    async def count(
        self,
        prefix: str = "",
        *,
        progress: prefixes.Progress | None = None,
        consistency: Consistency | None = None,
        r: Count | None = None,
        timeout: float | None = None,
    ) -> int:
        """How many keys have this prefix. No snapshot: they are counted page by page.

        progress: told after each page how many there are so far. timeout: for each page.
        """
        prefix = to_text("prefix", prefix)
        options = self._call_options(consistency, timeout, r=r)
        return await prefixes.count(await self._open_store(), prefix, options, progress)

    async def delete_prefix(
        self,
        prefix: str,
        *,
        all: bool = False,
        progress: prefixes.Progress | None = None,
        consistency: Consistency | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> int:
        """Deletes the keys with this prefix, page by page as count() goes; how many they were.

        all: must be True for the empty prefix. After OutcomeUnknown some may be left: call it again.
        """
        prefix = to_text("prefix", prefix)
        options = self._call_options(consistency, timeout, idempotency_key, w=w)
        if not prefix and not all:
            detail = "The prefix is empty, and nothing was deleted; add all=True if every key is meant."
            raise BadRequest(detail, code="bad-parameter", parameter="prefix")
        return await prefixes.delete(await self._open_store(), prefix, options, progress)

    def watch(
        self,
        prefix: str = "",
        *,
        values: bool = False,
        initial: bool = False,
        after: str | None = None,
        max_outage: float | None = None,
    ) -> AsyncWatch:
        """The changes of the keys with this prefix: each key's last state arrives, and never an older one behind it.

        initial: first a put for each key that is there. after: the id of an event, behind which it goes on.
        max_outage: the seconds that the watch may be disconnected before it raises Unavailable; None means no limit.
        """
        prefix = to_text("prefix", prefix)
        after = optional(to_text, "after", after)
        if (limit_s := optional(to_seconds, "max_outage", max_outage)) is not None and limit_s <= 0:
            detail = "max_outage: it must be above 0 seconds, or None for no limit."
            raise BadRequest(detail, code="bad-parameter", parameter="max_outage")
        watch = AsyncWatch(
            self._open_store, prefix, values=bool(values), initial=initial, after=after, max_outage=limit_s
        )
        self._watches.add(watch)
        return watch

    async def batch(
        self,
        operations: Sequence[Operation],
        *,
        consistency: Consistency | None = None,
        r: Count | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> BatchResults:
        """Carries out many operations, Put, Get and Delete, with one result for each, in order. Not atomic.

        What was refused, or may have happened, is an error in the list; a Get of what is not there is None. Raises
        where nothing is known of any of them: OutcomeUnknown then holds for each.
        """
        operations = [*operations]
        options = self._call_options(consistency, timeout, idempotency_key, r=r, w=w)
        steps = [normalize_batch_operation(operation) for operation in operations]
        sent = [step for step in steps if not isinstance(step, BadRequest)]
        results = iter(await (await self._open_store()).batch(sent, options))
        return [
            step if isinstance(step, BadRequest) else exists_as_version_mismatch(operation, next(results))
            for operation, step in zip(operations, steps, strict=True)
        ]

    # -- locks, votes, elections -----------------------------------------------------------------------------------

    def lock(
        self, name: str, *, ttl: float = 10.0, wait: float | None = None, owner: str | None = None, permits: int = 1
    ) -> AsyncLock:
        """A lock, for `async with` or acquire() and release(). Nothing is sent yet.

        ttl: seconds that a dead holder keeps it; a living one renews it in the background. wait: how long to wait
        for it, in seconds; None is 10 minutes, 0 tries once, and math.inf waits without limit. permits: how many may
        hold it at once. Create one object for each thread or task.
        """
        name = to_text("a lock's name", name)
        owner = optional(to_owner, "owner", owner)
        return self._new_lease_holder(AsyncLock, name, owner, ttl, wait, permits)

    async def locks(self, prefix: str = "", *, timeout: float | None = None) -> LockInfos:
        """The locks with this prefix that somebody holds."""
        prefix = to_prefix("prefix", prefix)
        timeout_s = optional(to_seconds, "timeout", timeout)
        return await (await self._open_store()).locks(prefix, timeout_s=timeout_s)

    async def lock_info(self, name: str, *, timeout: float | None = None) -> LockInfo | None:
        """Who holds a lock; None where nobody does."""
        name = to_text("a lock's name", name)
        timeout_s = optional(to_seconds, "timeout", timeout)
        return await (await self._open_store()).lock_info(name, timeout_s=timeout_s)

    async def vote(self, name: str, candidate: str, value: Any = None, *, timeout: float | None = None) -> Decision:
        """Proposes a candidate, with JSON that goes with it. The first proposal wins, and all are told the same."""
        name = to_text("a vote's name", name)
        candidate = to_owner("a candidate", candidate)
        value = to_json_value(value)
        timeout_s = optional(to_seconds, "timeout", timeout)
        return await (await self._open_store()).propose(name, candidate, value, timeout_s=timeout_s)

    async def vote_result(self, name: str, *, timeout: float | None = None) -> Decision | None:
        """What a vote decided; None while nothing is."""
        name = to_text("a vote's name", name)
        timeout_s = optional(to_seconds, "timeout", timeout)
        return await (await self._open_store()).decision(name, timeout_s=timeout_s)

    def election(
        self, name: str, *, candidate: str | None = None, ttl: float = 10.0, wait: float | None = None
    ) -> AsyncElection:
        """An election, for `async with` (leads while the body runs) or campaign() and resign(). Nothing is sent yet.

        A candidate waits without limit, unless `wait` gives a number of seconds.
        """
        name = to_text("an election's name", name)
        candidate = optional(to_owner, "a candidate", candidate)
        return self._new_lease_holder(AsyncElection, name, candidate, ttl, wait)

    # ---------------------------------------------------------------------------------------------------------------

    def _is_open_on(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return True if the store has been opened on this event loop, and not closed. Any thread may call this."""
        opened_in = self._opened_in
        return opened_in is not None and opened_in[1] is loop and self._is_open and not self._is_closed

    async def _open_store(self) -> Store:
        if self._is_closed:
            raise RuntimeError("this client is closed")
        loop = asyncio.get_running_loop()
        if self._opened_in is None or self._opened_in[1] is not loop:
            self._bind_to_loop(loop)
        if not self._is_open:
            async with self._opening:
                if not self._is_open:
                    await self._store.open()
                    self._is_open = True
        return self._store

    def _bind_to_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Where the loop before has ended, or is a parent process's, all is opened anew. Raises RuntimeError."""
        if self._opened_in is not None and self._opened_in[0] == os.getpid() and self._opened_in[1].is_running():
            raise RuntimeError("this client is in use on another event loop; make one for each loop that runs")
        self._is_open = False
        self._opening = asyncio.Lock()
        self._opened_in = (os.getpid(), loop)

    def _new_lease_holder(
        self, kind: type[HolderType], name: str, owner: str | None, ttl: float, wait: float | None, permits: int = 1
    ) -> HolderType:
        ttl_s = to_seconds("ttl", ttl)
        wait_s = to_wait_seconds(wait)
        permits = to_int("permits", permits)
        holder = kind(self._open_store, name, owner, ttl_s=ttl_s, wait_s=wait_s, permits=permits, clock=self._clock)
        self._lease_holders.add(holder)
        return holder
