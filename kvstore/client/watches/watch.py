"""The watches that the client returns, in their asynchronous and synchronous forms. See watched_keys.py too."""

import asyncio
import math
import weakref
from collections import deque
from collections.abc import Generator, Sequence
from contextlib import suppress
from typing import Any, NoReturn, Self, cast

from kvstore.backends.arguments import optional, to_seconds
from kvstore.backends.events import Event
from kvstore.client.client_loop import ClientLoop, RunOnLoop
from kvstore.client.watches.read_ahead import ReadAhead
from kvstore.client.watches.watched_keys import WatchedKeys
from kvstore.errors import OutcomeUnknown
from kvstore.process.pickling import not_picklable
from kvstore.scheduling import timers
from kvstore.scheduling.tasks import wait_until_ended
from kvstore.values import Duration


class AsyncWatch[Change_co: Event = Event, Existing_co: Event = Event]:
    """A stream of changes to one key or to the keys with a prefix, created by `AsyncClient.watch()`.

    Read its events with `async for`. It starts when it is awaited, entered with `async with`, or first read. It is safe
    to cancel a wait for its next event. It reads ahead in a background task, so it notices an outage even while your
    code is not waiting for an event.
    """

    def __init__(self, keys: WatchedKeys, *, initial: bool, after: str | None, client_loop: ClientLoop) -> None:
        """Create a watch that has not started yet."""
        self._outage = keys.outage
        self._batches = keys.batches(after, initial)
        self._client_loop = client_loop
        self._reader: ReadAhead | None = None
        self.ready: deque[Event] = deque()
        """The events that have arrived and have not been returned yet."""
        self.resets = 0
        """How many times the watch may have missed changes, and has listed the watched keys again to catch up."""
        self._has_begun = False
        self._wants_initial = initial
        self._is_initial_fetched = not initial
        self._is_past_initial = not initial
        """True once `ready` cannot contain events of the initial state any more."""
        self.is_closed = False
        """True once the watch has been closed or has failed."""

    def __reduce__(self) -> NoReturn:
        raise not_picklable("a watch", "Pass its events, or pass the client and call watch() there.")

    @property
    def is_connected(self) -> bool:
        """True if the watch is receiving changes.

        It is False during an outage, after the watch has ended, and in a forked child process.
        """
        has_failed = self._reader is not None and (self._reader.has_ended or self._reader.is_inherited)
        return self._has_begun and not self.is_closed and not has_failed and self._outage.duration_s is None

    @property
    def disconnected_for(self) -> float:
        """The seconds since the watch noticed the current outage, 0 without one, or infinity in a forked child."""
        return math.inf if self._is_inherited else self._outage.duration_s or 0.0

    @property
    def _is_inherited(self) -> bool:
        return self._reader is not None and self._reader.is_inherited and not self.is_closed

    def _refuse_if_inherited(self) -> None:
        """Refuse even the events that arrived before the fork, because the parent returns them too."""
        if self._is_inherited:
            raise RuntimeError("The watch belongs to the parent process. Call watch() again after the fork.")

    @property
    def has_initial_state(self) -> bool:
        """True once the watch has returned an event for every key that existed when it started.

        In a loop, it is already True at the last of these events. If no key exists, it becomes True during `next()` or
        `initial_events()`. For a watch without `initial=True`, it is always True.
        """
        return self._is_past_initial or (self._is_initial_fetched and not self.ready)

    async def begin(self) -> Self:
        """Start the watch if it has not started yet. The watch sees every write that begins after this method returns.

        Returns:
            The watch itself.

        Raises:
            KvstoreError: The watch could not be started.
        """
        self._refuse_if_inherited()
        if not self._has_begun and not self.is_closed:
            await self._fetch()
        return self

    async def next(self, timeout: Duration | None = None) -> Change_co | None:
        """Wait for the next event, and return it.

        Args:
            timeout: How long to wait for an event. With `timeout=0`, the call does not wait. Without a timeout, the
                call waits until an event arrives or the watch ends.

        Returns:
            The event, or None if the timeout expired or the watch is closed.

        Raises:
            RuntimeError: The watch was started before this process was forked.
            Unavailable: The watch was disconnected for longer than `max_outage`, and is now closed.
            KvstoreError: The watch failed permanently, for example because its access token was revoked, and is now
                closed.
        """
        self._refuse_if_inherited()
        with suppress(TimeoutError):
            async with timers.timeout(optional(to_seconds, "timeout", timeout)):
                while not self.ready and not self.is_closed:
                    await self._fetch()
        return cast("Change_co", self.ready.popleft()) if self.ready else None

    async def initial_events(self) -> Sequence[Existing_co]:
        """Wait until the initial state is complete, and return its `put` events that have not been read yet.

        The watch then continues with the changes.

        Returns:
            One event for each existing key, or an empty list if no key exists.

        Raises:
            RuntimeError: The watch was created without `initial=True`, or was closed too early.
            KvstoreError: The watch failed, as for `next()`.
        """
        self._refuse_if_inherited()
        if not self._wants_initial:
            raise RuntimeError("The watch has no initial state. Create it with initial=True.")
        while not self._is_initial_fetched and not self.is_closed:
            await self._fetch()
        if not self._is_initial_fetched:
            raise RuntimeError("The watch was closed before its initial state was read.")
        events = [] if self._is_past_initial else [self.ready.popleft() for _ in range(len(self.ready))]
        return cast("list[Existing_co]", events)

    async def _fetch(self) -> None:
        reader = self._reader or self._start_reading()
        next_batch = reader.batch
        if not next_batch.done():  # a wait would let a timeout of 0 expire, although events are there
            await asyncio.wait([next_batch])
        if next_batch is reader.batch and not self.is_closed:
            self._has_begun = True
            self._is_past_initial = self._is_initial_fetched
            if reader.has_ended:
                self.is_closed = True
            batch = reader.take()
            self.ready += batch.events
            self._is_initial_fetched |= batch.is_current
            self.resets += batch.is_reset

    def _start_reading(self) -> ReadAhead:
        reader = self._reader = ReadAhead(self._batches)
        weakref.finalize(self, reader.stop).atexit = False  # It may be dropped without close().
        if self.is_closed:  # Another thread has closed the watch before it could see the reader.
            reader.task.cancel()
        return reader

    async def close(self) -> None:
        """Stop the watch. Any loop over the watch's events ends. Closing a watch twice has no effect."""
        if not self._client_loop.closes_without_waiting(self._close_soon):
            self._close_soon()
            if self._reader is not None:
                await wait_until_ended(self._reader.task)

    def _close_soon(self) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        self._is_initial_fetched = self.has_initial_state  # Unread events are dropped.
        self.ready.clear()
        if self._reader is not None:
            self._reader.stop()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.begin().__await__()

    async def __aenter__(self) -> Self:
        try:
            return await self.begin()
        except asyncio.CancelledError:
            self._close_soon()  # Python calls __aexit__ only after __aenter__ has returned.
            raise

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change_co:
        if (event := await self.next()) is None:
            raise StopAsyncIteration
        return event


class Watch[Change_co: Event = Event, Existing_co: Event = Event]:
    """A stream of changes to one key or to the keys with a prefix, created by `Client.watch()`.

    Read its events with a `for` loop. It has already started when `Client.watch()` returns. Close it with `close()`
    from any thread, or use it in a `with` block.
    """

    def __init__(self, run: RunOnLoop, watch: AsyncWatch[Change_co, Existing_co]) -> None:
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

        It is False during an outage, after the watch has ended, and in a forked child process.
        """
        return self._watch.is_connected

    @property
    def disconnected_for(self) -> float:
        """The seconds since the watch noticed the current outage, 0 without one, or infinity in a forked child."""
        return self._watch.disconnected_for

    @property
    def has_initial_state(self) -> bool:
        """True once the watch has returned an event for every key that existed when it started.

        In a loop, it is already True at the last of these events. If no key exists, it becomes True during `next()` or
        `initial_events()`. For a watch without `initial=True`, it is always True.
        """
        return self._watch.has_initial_state

    def initial_events(self) -> Sequence[Existing_co]:
        """Wait until the initial state is complete, and return its `put` events that have not been read yet.

        The watch then continues with the changes.

        Returns:
            One event for each existing key, or an empty list if no key exists.

        Raises:
            RuntimeError: The watch was created without `initial=True`, or was closed too early.
            KvstoreError: The watch failed, as for `next()`.
        """
        return self._run(self._watch.initial_events)

    def next(self, timeout: Duration | None = None) -> Change_co | None:
        """Wait for the next event, and return it.

        Args:
            timeout: How long to wait for an event. With `timeout=0`, the call does not wait. Without a timeout, the
                call waits until an event arrives or the watch ends.

        Returns:
            The event, or None if the timeout expired or the watch is closed.

        Raises:
            RuntimeError: The watch was started before this process was forked.
            Unavailable: The watch was disconnected for longer than `max_outage`, and is now closed.
            KvstoreError: The watch failed permanently, for example because its access token was revoked, and is now
                closed.
        """
        self._watch._refuse_if_inherited()
        with suppress(IndexError):
            return cast("Change_co", self._watch.ready.popleft())
        with suppress(OutcomeUnknown):  # The client was closed, or the process forked, during the wait.
            return None if self._watch.is_closed else self._run(lambda: self._watch.next(timeout))
        self._watch._refuse_if_inherited()
        return None

    def close(self) -> None:
        """Stop the watch. Any loop over the watch's events ends. Closing a watch twice has no effect."""
        self._run(self._watch.close, self._watch._close_soon)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change_co:
        if (event := self.next()) is None:
            raise StopIteration
        return event
