"""AsyncClient: what an application calls, over any store. client/facade.py has the same methods without `await`."""

from __future__ import annotations

import asyncio
import os
import time
import weakref
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from kvstore.backends import prefixes
from kvstore.backends.arguments import (
    checked_for_batch,
    json_of,
    limit_of,
    maybe,
    owner_of,
    prefix_of,
    seconds_of,
    text_of,
    wait_of,
    whole_of,
)
from kvstore.backends.store import BatchResults, CallOptions, Store, StoreOpener
from kvstore.client.keys import AsyncKeys, AsyncSession, told
from kvstore.client.lease_renewer import Clock
from kvstore.client.locks import AsyncElection, AsyncHold, AsyncLock
from kvstore.client.watch import AsyncWatch
from kvstore.errors import BadRequest
from kvstore.values import Consistency, Count, Decision, Entry, LockInfo, LockInfos, Operation

Hold = TypeVar("Hold", bound=AsyncHold)
Given = ParamSpec("Given")

PAGE_KEYS = 1_000
PAGE_KEYS_WITH_VALUES = 100
"""A page is read whole into memory: a hundred values of 1 MiB are as much as that should take."""


class Pages:
    """One way through the keys with a prefix. A listing is no snapshot: each page is read when it is come to."""

    def __init__(
        self,
        opened: StoreOpener,
        prefix: str,
        after: str | None,
        limit: int | None,
        terms: CallOptions,
        *,
        values: bool,
    ) -> None:
        self._opened = opened
        self._prefix = prefix
        self._after = after
        self._terms = terms
        self._values = values
        self._left = limit
        self._page_keys = PAGE_KEYS_WITH_VALUES if values else PAGE_KEYS
        self.is_over = limit is not None and limit <= 0

    async def next_page(self) -> tuple[Entry, ...]:
        """The next entries, maybe none; not to be called when is_over."""
        limit = self._page_keys if self._left is None else min(self._left, self._page_keys)
        store = await self._opened()
        page = await store.page(self._prefix, self._after, limit, self._terms, with_values=self._values)
        if self._left is not None:
            self._left -= len(page.entries)
        self._after = page.next
        self.is_over = page.next is None or self._left == 0
        return page.entries


def _one_by_one(
    pages: Callable[Concatenate[AsyncClient, Given], Pages],
) -> Callable[Concatenate[AsyncClient, Given], AsyncIterator[Entry]]:
    """The same listing, entry by entry."""

    @wraps(pages)
    async def entries(client: AsyncClient, /, *args: Given.args, **named: Given.kwargs) -> AsyncIterator[Entry]:
        found = pages(client, *args, **named)
        while not found.is_over:
            for entry in await found.next_page():
                yield entry

    return entries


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
        self._made_of = partial(AsyncClient, consistency=consistency), (store,)
        self._opening = asyncio.Lock()
        self._home: tuple[int, asyncio.AbstractEventLoop] | None = None
        """The process and the loop that the store was opened for."""
        self._is_open = self._is_closed = False
        self._holds: weakref.WeakSet[AsyncHold] = weakref.WeakSet()
        self._watches: weakref.WeakSet[AsyncWatch] = weakref.WeakSet()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles as a client like this one, for a process that is given it."""
        return self._made_of

    async def __aenter__(self) -> Self:
        await self._opened()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes it, for good. Locks that are held are renewed no longer, and free themselves with their leases."""
        for hold in list(self._holds):
            await hold.abandon()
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
        return AsyncSession(self._opened, consistency or self._consistency, header)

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
    ) -> Pages:
        """The keys with this prefix, in byte order, those behind `after`. No snapshot: pages are read as they come.

        timeout: for each page.
        """
        return Pages(
            self._opened,
            prefix_of("prefix", prefix),
            prefix_of("after", after) or None,
            limit_of(limit),
            self._terms(consistency, timeout, r=r),
            values=values,
        )

    list = _one_by_one(pages)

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
        prefix = text_of("prefix", prefix)
        terms = self._terms(consistency, timeout, r=r)
        return await prefixes.count(await self._opened(), prefix, terms, progress)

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
        prefix = text_of("prefix", prefix)
        terms = self._terms(consistency, timeout, idempotency_key, w=w)
        if not prefix and not all:
            detail = "The prefix is empty, and nothing was deleted; add all=True if every key is meant."
            raise BadRequest(detail, code="bad-parameter", parameter="prefix")
        return await prefixes.delete(await self._opened(), prefix, terms, progress)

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
        prefix = text_of("prefix", prefix)
        after = maybe(text_of, "after", after)
        if (limit_s := maybe(seconds_of, "max_outage", max_outage)) is not None and limit_s <= 0:
            detail = "max_outage: it must be above 0 seconds, or None for no limit."
            raise BadRequest(detail, code="bad-parameter", parameter="max_outage")
        watch = AsyncWatch(self._opened, prefix, values=bool(values), initial=initial, after=after, max_outage=limit_s)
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
        terms = self._terms(consistency, timeout, idempotency_key, r=r, w=w)
        steps = [checked_for_batch(operation) for operation in operations]
        sent = [step for step in steps if not isinstance(step, BadRequest)]
        results = iter(await (await self._opened()).batch(sent, terms))
        return [
            step if isinstance(step, BadRequest) else told(operation, next(results))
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
        name = text_of("a lock's name", name)
        owner = maybe(owner_of, "owner", owner)
        return self._hold(AsyncLock, name, owner, ttl, wait, permits)

    async def locks(self, prefix: str = "", *, timeout: float | None = None) -> LockInfos:
        """The locks with this prefix that somebody holds."""
        prefix = prefix_of("prefix", prefix)
        timeout_s = maybe(seconds_of, "timeout", timeout)
        return await (await self._opened()).locks(prefix, timeout_s=timeout_s)

    async def lock_info(self, name: str, *, timeout: float | None = None) -> LockInfo | None:
        """Who holds a lock; None where nobody does."""
        name = text_of("a lock's name", name)
        timeout_s = maybe(seconds_of, "timeout", timeout)
        return await (await self._opened()).lock_info(name, timeout_s=timeout_s)

    async def vote(self, name: str, candidate: str, value: Any = None, *, timeout: float | None = None) -> Decision:
        """Proposes a candidate, with JSON that goes with it. The first proposal wins, and all are told the same."""
        name = text_of("a vote's name", name)
        candidate = owner_of("a candidate", candidate)
        value = json_of(value)
        timeout_s = maybe(seconds_of, "timeout", timeout)
        return await (await self._opened()).propose(name, candidate, value, timeout_s=timeout_s)

    async def vote_result(self, name: str, *, timeout: float | None = None) -> Decision | None:
        """What a vote decided; None while nothing is."""
        name = text_of("a vote's name", name)
        timeout_s = maybe(seconds_of, "timeout", timeout)
        return await (await self._opened()).decision(name, timeout_s=timeout_s)

    def election(
        self, name: str, *, candidate: str | None = None, ttl: float = 10.0, wait: float | None = None
    ) -> AsyncElection:
        """An election, for `async with` (leads while the body runs) or campaign() and resign(). Nothing is sent yet.

        A candidate waits without limit, unless `wait` gives a number of seconds.
        """
        name = text_of("an election's name", name)
        candidate = maybe(owner_of, "a candidate", candidate)
        return self._hold(AsyncElection, name, candidate, ttl, wait)

    # ---------------------------------------------------------------------------------------------------------------

    def _is_open_on(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return True if the store has been opened on this event loop, and not closed. Any thread may call this."""
        home = self._home
        return home is not None and home[1] is loop and self._is_open and not self._is_closed

    async def _opened(self) -> Store:
        if self._is_closed:
            raise RuntimeError("this client is closed")
        loop = asyncio.get_running_loop()
        if self._home is None or self._home[1] is not loop:
            self._move_to(loop)
        if not self._is_open:
            async with self._opening:
                if not self._is_open:
                    await self._store.open()
                    self._is_open = True
        return self._store

    def _move_to(self, loop: asyncio.AbstractEventLoop) -> None:
        """Where the loop before has ended, or is a parent process's, all is opened anew. Raises RuntimeError."""
        if self._home is not None and self._home[0] == os.getpid() and self._home[1].is_running():
            raise RuntimeError("this client is in use on another event loop; make one for each loop that runs")
        self._is_open, self._opening, self._home = False, asyncio.Lock(), (os.getpid(), loop)

    def _hold(
        self, kind: type[Hold], name: str, owner: str | None, ttl: float, wait: float | None, permits: int = 1
    ) -> Hold:
        ttl_s = seconds_of("ttl", ttl)
        wait_s = wait_of(wait)
        permits = whole_of("permits", permits)
        hold = kind(self._opened, name, owner, ttl_s=ttl_s, wait_s=wait_s, permits=permits, clock=self._clock)
        self._holds.add(hold)
        return hold
