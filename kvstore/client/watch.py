"""The watches that the client returns, in their asynchronous and synchronous forms.

A backend's event stream can repeat events, deliver them late, or report that it has missed some. A watch remembers the
version of each key under its prefix. It uses these versions to drop duplicate and outdated events, and to report the
differences from a fresh listing after events were missed.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import OrderedDict, deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Generator, Iterable
from contextlib import aclosing, suppress
from typing import Any, Self

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends.events import Event, EventBatch
from kvstore.backends.store import CallOptions, Store, StoreOpener
from kvstore.client.outage import Outage
from kvstore.errors import NoNodeReachable, OutcomeUnknown, ReadFailed, Unavailable
from kvstore.values import Entry, ListPage

DELETED_KEYS_MAX = 100_000
"""How many deleted keys a watch remembers, in order to drop late put events for those keys.

A node's change log has fewer entries than this, so puts older than these deletions can no longer arrive.
"""
NO_ID = "0"
"""The id of a watch event that came from listing the keys. A watch that resumes from this id lists them again."""
RETRY_S = 0.2
"""The pause before a watch retries a listing that failed during an outage."""
log = logging.getLogger("kvstore.client")


class _PrefixView:
    """Tracks the version of each key under a prefix, and turns a backend's event stream into ordered, unique events."""

    def __init__(self, open_store: StoreOpener, prefix: str, values: bool, outage: Outage) -> None:
        self._open_store = open_store
        self._prefix = prefix
        self._values = values
        self._outage = outage
        self._present: dict[str, str] = {}
        """The latest known version of each key that exists."""
        self._deleted: OrderedDict[str, str] = OrderedDict()
        """The version of each recent deletion, oldest first."""
        self._unreported: dict[str, str] = {}
        """The versions of the keys that existed when the watch resumed. The application may not have seen them yet."""
        self._was_reset = False

    async def batches(self, after: str | None, initial: bool) -> AsyncGenerator[EventBatch]:
        """Yield an empty batch once the watch has started, and then each batch with new or missed events."""
        store = await self._open_store()
        try:
            async with aclosing(store.changes(self._prefix, after, with_values=self._values)) as changes:
                batch = await anext(changes)
                if not initial:
                    async for entries in self._pages(store, with_values=False, retry=False):
                        (self._unreported if after else self._present).update(
                            (entry.key, entry.version) for entry in entries
                        )
                yield EventBatch(())
                while True:
                    events = [] if initial else await self._filter_new(store, batch.events)
                    if batch.is_reset:
                        self._was_reset = True
                        log.warning("the watch of %r may have missed changes, and reads the prefix again", self._prefix)
                    if events or batch.is_reset:
                        yield EventBatch(events, batch.is_reset)
                    if initial or batch.is_reset:
                        async for events in self._relist(store, reports_all=batch.reuses_versions):
                            if events:
                                yield EventBatch(events)
                    batch = await self._next_batch(changes)
                    initial = False
        finally:
            self._outage.cancel_warning()

    async def _next_batch(self, changes: AsyncIterator[EventBatch]) -> EventBatch:
        """Wait for the backend's next batch of events. Raise Unavailable if an outage exceeds its limit."""
        while (batch := await self._outage.within_limit(anext(changes))).error is not None:
            self._outage.failed(batch.error)
        self._outage.succeeded()
        return batch

    async def _filter_new(self, store: Store, events: Iterable[Event]) -> list[Event]:
        """Return the events that are newer than the known version of their key, and remember their versions."""
        new = []
        for event in events:
            key = event.key
            is_deleted = event.kind != "put"
            known = (self._deleted[key], True) if key in self._deleted else (self._present.get(key, ""), False)
            # After a reset, the deletion that is remembered may belong to a history that the store has lost.
            may_be_back = self._was_reset and key in self._deleted and not is_deleted
            if (event.version, is_deleted) > known or (may_be_back and await self._is_stored(store, event)):
                new.append(self._remember(event))
        return new

    async def _is_stored(self, store: Store, event: Event) -> bool:
        page = await self._page_with_retries(store, event.key, None, 1, with_values=False)
        return any((entry.key, entry.version) == (event.key, event.version) for entry in page.entries)

    def _remember(self, event: Event) -> Event:
        for versions in (self._present, self._deleted, self._unreported):
            versions.pop(event.key, None)
        (self._present if event.kind == "put" else self._deleted)[event.key] = event.version
        if len(self._deleted) > DELETED_KEYS_MAX:
            self._deleted.popitem(last=False)
        return event

    async def _relist(self, store: Store, *, reports_all: bool) -> AsyncIterator[list[Event]]:
        """List the watched keys with strong consistency, and yield an event for each change that the watch missed.

        A listed version replaces the remembered one even if it is lower, which happens only if the store was restored
        to an earlier state.
        """
        missing = self._unreported | self._present
        async for entries in self._pages(store, with_values=self._values, retry=True):
            for entry in entries:
                missing.pop(entry.key, None)
            changed = [entry for entry in entries if reports_all or entry.version != self._present.get(entry.key)]
            yield [self._remember(Event(entry.key, "put", entry.version, entry.value, NO_ID)) for entry in changed]
        yield [self._remember(Event(key, "delete", version, None, NO_ID)) for key, version in missing.items()]
        if reports_all:
            self._deleted.clear()

    async def _pages(self, store: Store, *, with_values: bool, retry: bool) -> AsyncIterator[tuple[Entry, ...]]:
        after = None
        read = self._page_with_retries if retry else _read_page
        while True:
            page = await read(store, self._prefix, after, LIST_LIMIT_MAX, with_values=with_values)
            yield page.entries
            if (after := page.next) is None:
                return

    async def _page_with_retries(
        self, store: Store, prefix: str, after: str | None, limit: int, *, with_values: bool
    ) -> ListPage:
        async def attempt() -> ListPage | None:
            try:
                return await _read_page(store, prefix, after, limit, with_values=with_values)
            except (Unavailable, NoNodeReachable, ReadFailed) as error:
                self._outage.failed(error)
                await asyncio.sleep(RETRY_S)
                return None

        while (page := await self._outage.within_limit(attempt())) is None:
            pass
        self._outage.succeeded()
        return page


async def _read_page(store: Store, prefix: str, after: str | None, limit: int, *, with_values: bool) -> ListPage:
    return await store.page(prefix, after, limit, CallOptions("strong"), with_values=with_values)


class AsyncWatch:
    """A stream of changes to the keys with a prefix, created by `AsyncClient.watch()`.

    Read the watch's events with `async for`. An asynchronous watch starts when it is awaited, entered with `async
    with`, or first read. It is safe to cancel a wait for the watch's next event. An asynchronous watch reads ahead in a
    background task, so it notices an outage even while your code is not waiting for an event.
    """

    def __init__(
        self,
        opened: StoreOpener,
        prefix: str,
        *,
        values: bool,
        initial: bool,
        after: str | None,
        max_outage: float | None = None,
    ) -> None:
        """Create a watch that has not started yet. `opened` is a function that returns the client's open backend."""
        self._outage = Outage(prefix, max_outage)
        self._batches = _PrefixView(opened, prefix, values, self._outage).batches(after, initial)
        self._next_batch: asyncio.Future[EventBatch] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pid = os.getpid()
        self.ready: deque[Event] = deque()
        """The events that have arrived and have not been returned yet."""
        self.resets = 0
        """How many times the watch may have missed changes, and has listed the watched keys again to catch up."""
        self._has_begun = False
        self.is_closed = False
        """True once the watch has been closed or has failed."""

    @property
    def is_connected(self) -> bool:
        """True if the watch is receiving changes.

        `is_connected` is False during an outage, and after the watch has ended.
        """
        next_batch = self._next_batch
        has_failed = next_batch is not None and next_batch.done() and _has_failed(next_batch)
        return self._has_begun and not self.is_closed and not has_failed and self._outage.duration_s is None

    @property
    def disconnected_for(self) -> float:
        """The seconds since the watch noticed the current outage, or 0 if there is no outage."""
        return self._outage.duration_s or 0.0

    async def begin(self) -> Self:
        """Start the watch if it has not started yet. The watch sees every write that begins after this method returns.

        Returns:
            The watch itself.

        Raises:
            KvstoreError: The watch could not be started.
        """
        if not self._has_begun and not self.is_closed:
            await self._fetch()
        return self

    async def next(self, timeout: float | None = None) -> Event | None:
        """Wait for the next event, and return it.

        Args:
            timeout: How many seconds to wait for an event. With `timeout=0`, the call does not wait. Without a timeout,
                the call waits until an event arrives or the watch ends.

        Returns:
            The event, or None if the timeout expired or the watch is closed.

        Raises:
            Unavailable: The watch was disconnected for longer than `max_outage`, and is now closed.
            KvstoreError: The watch failed permanently, for example because its access token was revoked, and is now
                closed.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while not self.ready and not self.is_closed:
                    await self._fetch()
        return self.ready.popleft() if self.ready else None

    async def _fetch(self) -> None:
        self._loop = asyncio.get_running_loop()
        next_batch = self._next_batch or self._read_ahead()
        if not next_batch.done():  # a wait would let a timeout of 0 expire, although events are there
            await asyncio.wait([next_batch])
        if next_batch is self._next_batch and not self.is_closed:
            self._next_batch = None
            self._has_begun = True
            self.is_closed = _has_failed(next_batch)
            self.ready += next_batch.result().events
            self.resets += next_batch.result().is_reset
            self._read_ahead()

    def _read_ahead(self) -> asyncio.Future[EventBatch]:
        self._next_batch = asyncio.ensure_future(anext(self._batches))
        self._next_batch.add_done_callback(_has_failed)  # keeps asyncio from logging an error that nobody has asked for
        return self._next_batch

    def __del__(self) -> None:
        """Stop the background task of a watch that was dropped without close()."""
        if (next_batch := self._next_batch) is not None and not next_batch.done() and self._pid == os.getpid():
            with suppress(RuntimeError):  # the event loop is closed
                next_batch.get_loop().call_soon_threadsafe(next_batch.cancel)

    async def close(self) -> None:
        """Stop the watch. Any loop over the watch's events ends. Closing a watch twice has no effect."""
        if self.is_closed:
            return
        self.is_closed = True
        self.ready.clear()
        if self._loop is not asyncio.get_running_loop():  # The watch never started, or belongs to a parent process.
            return
        if self._next_batch is not None and self._next_batch.cancel():
            await asyncio.wait([self._next_batch])
        await self._batches.aclose()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.begin().__await__()

    async def __aenter__(self) -> Self:
        return await self.begin()

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        if (event := await self.next()) is None:
            raise StopAsyncIteration
        return event


def _has_failed(task: asyncio.Future[EventBatch]) -> bool:
    return task.cancelled() or task.exception() is not None


class Watch:
    """A stream of changes to the keys with a prefix, created by `Client.watch()`.

    Read the watch's events with a `for` loop. The watch has already started when `Client.watch()` returns. Close the
    watch with `close()` from any thread, or use it in a `with` block.
    """

    def __init__(self, run: Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any], watch: AsyncWatch) -> None:
        self._run = run
        self._watch = watch
        run(watch.begin)

    @property
    def resets(self) -> int:
        """How many times the watch may have missed changes, and has listed the watched keys again to catch up."""
        return self._watch.resets

    @property
    def is_connected(self) -> bool:
        """True if the watch is receiving changes.

        `is_connected` is False during an outage, and after the watch has ended.
        """
        return self._watch.is_connected

    @property
    def disconnected_for(self) -> float:
        """The seconds since the watch noticed the current outage, or 0 if there is no outage."""
        return self._watch.disconnected_for

    def next(self, timeout: float | None = None) -> Event | None:
        """Wait for the next event, and return it.

        Args:
            timeout: How many seconds to wait for an event. With `timeout=0`, the call does not wait. Without a timeout,
                the call waits until an event arrives or the watch ends.

        Returns:
            The event, or None if the timeout expired or the watch is closed.

        Raises:
            Unavailable: The watch was disconnected for longer than `max_outage`, and is now closed.
            KvstoreError: The watch failed permanently, for example because its access token was revoked, and is now
                closed.
        """
        with suppress(IndexError):
            return self._watch.ready.popleft()
        with suppress(OutcomeUnknown):  # the client was closed meanwhile
            return None if self._watch.is_closed else self._run(lambda: self._watch.next(timeout))
        return None

    def close(self) -> None:
        """Stop the watch. Any loop over the watch's events ends. Closing a watch twice has no effect."""
        with suppress(RuntimeError, OutcomeUnknown):  # Closing the client has already closed the watch.
            self._run(self._watch.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        if (event := self.next()) is None:
            raise StopIteration
        return event
