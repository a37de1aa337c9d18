"""Watches: a store's events without repeats or steps back, and made whole by a listing where it has missed some.

For that a watch remembers the version of each key below its prefix.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Generator, Iterable
from contextlib import aclosing, suppress
from typing import Any, Self

from kvstore.client.events import Event, News
from kvstore.client.store import Opened, Store, Terms
from kvstore.client.values import Entry
from kvstore.errors import NoNodeReachable, OutcomeUnknown, ReadFailed, Unavailable
from kvstore.limits import LIST_LIMIT_MAX

GONE_MAX = 100_000
"""Deleted keys that are remembered: more than a node's log has, so none of their values can still be on its way."""
NO_ID = "0"
"""Of what a listing has found: who goes on from there is told to read anew."""
RETRY_S = 0.2


class _View:
    """What is known of a prefix, and how more is learned."""

    def __init__(self, opened: Opened, prefix: str, values: bool) -> None:
        self._opened, self._prefix, self._values = opened, prefix, values
        self._there: dict[str, str] = {}
        self._gone: OrderedDict[str, str] = OrderedDict()
        self._untold: dict[str, str] = {}
        """Versions, by key. Untold: there when it resumed, and maybe news to who watches."""

    async def news(self, after: str | None, initial: bool) -> AsyncGenerator[News]:
        """The first says that it has begun."""
        store = await self._opened()
        async with aclosing(store.changes(self._prefix, after, with_values=self._values)) as changes:
            told = await anext(changes)
            if not initial:
                async for entries in self._pages(store, with_values=False, is_patient=False):
                    (self._untold if after else self._there).update((one.key, one.version) for one in entries)
            yield News(())
            while True:
                yield News(() if initial else self._new(told.events), told.is_reset)
                if initial or told.is_reset:
                    async for events in self._read_anew(store):
                        yield News(self._new(events))
                told, initial = await anext(changes), False

    def _new(self, events: Iterable[Event]) -> list[Event]:
        new = []
        for event in events:
            key, is_gone = event.key, event.kind != "put"
            known = (self._gone[key], True) if key in self._gone else (self._there.get(key, ""), False)
            if (event.version, is_gone) > known:
                new.append(event)
                for versions in (self._there, self._gone, self._untold):
                    versions.pop(key, None)
                (self._gone if is_gone else self._there)[key] = event.version
        while len(self._gone) > GONE_MAX:
            self._gone.popitem(last=False)
        return new

    async def _read_anew(self, store: Store) -> AsyncIterator[list[Event]]:
        missing = self._untold | self._there
        async for entries in self._pages(store, with_values=self._values, is_patient=True):
            for entry in entries:
                missing.pop(entry.key, None)
            yield [Event(entry.key, "put", entry.version, entry.value, NO_ID) for entry in entries]
        yield [Event(key, "delete", version, None, NO_ID) for key, version in missing.items()]

    async def _pages(self, store: Store, *, with_values: bool, is_patient: bool) -> AsyncIterator[tuple[Entry, ...]]:
        after = None
        while True:
            try:
                page = await store.page(self._prefix, after, LIST_LIMIT_MAX, Terms("strong"), with_values=with_values)
            except (Unavailable, NoNodeReachable, ReadFailed):
                if not is_patient:
                    raise
                await asyncio.sleep(RETRY_S)
                continue
            yield page.entries
            if (after := page.next) is None:
                return


class AsyncWatch:
    """Events, for `async for`. It begins when it is awaited, entered or first asked; a wait may be cancelled."""

    def __init__(self, opened: Opened, prefix: str, *, values: bool, initial: bool, after: str | None) -> None:
        self._news = _View(opened, prefix, values).news(after, initial)
        self._coming: asyncio.Future[News] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self.ready: deque[Event] = deque()
        """Those that have come, and were not taken yet."""
        self.resets = 0
        """How often the prefix was read anew."""
        self._has_begun = self.is_closed = False

    async def begin(self) -> Self:
        """All that is written from now on is seen. Raises KvstoreError."""
        if not self._has_begun and not self.is_closed:
            await self._fetch()
        return self

    async def next(self, timeout: float | None = None) -> Event | None:
        """None where none comes within so many seconds, or it is closed. Raises KvstoreError, which closes it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while not self.ready and not self.is_closed:
                    await self._fetch()
        return self.ready.popleft() if self.ready else None

    async def _fetch(self) -> None:
        self._loop = asyncio.get_running_loop()
        if (coming := self._coming) is None:
            coming = self._coming = asyncio.ensure_future(anext(self._news))
            coming.add_done_callback(lambda _: self)  # who drops a watch in mid-wait leaves it for its client to close
        await asyncio.wait([coming])
        if coming is self._coming and not self.is_closed:
            self._coming, self._has_begun = None, True
            self.is_closed = coming.cancelled() or coming.exception() is not None
            self.ready += coming.result().events
            self.resets += coming.result().is_reset

    async def close(self) -> None:
        """Ends it, and the loop of who waits for its events."""
        if self.is_closed:
            return
        self.is_closed = True
        self.ready.clear()
        if self._loop is not asyncio.get_running_loop():  # it has not begun, or is a parent process's
            return
        if self._coming is not None and self._coming.cancel():
            await asyncio.wait([self._coming])
        await self._news.aclose()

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


class Watch:
    """The same without `await`. It has begun when it is made, and any thread may close it."""

    def __init__(self, run: Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any], watch: AsyncWatch) -> None:
        self._run, self._watch = run, watch
        run(watch.begin)

    @property
    def resets(self) -> int:
        """How often the prefix was read anew."""
        return self._watch.resets

    def next(self, timeout: float | None = None) -> Event | None:
        """None where none comes within so many seconds, or it is closed. Raises KvstoreError, which closes it."""
        with suppress(IndexError):
            return self._watch.ready.popleft()
        with suppress(OutcomeUnknown):  # the client was closed meanwhile
            return None if self._watch.is_closed else self._run(lambda: self._watch.next(timeout))
        return None

    def close(self) -> None:
        """Ends it, and the loop of who waits for its events."""
        with suppress(RuntimeError, OutcomeUnknown):  # with its client it is closed, too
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
