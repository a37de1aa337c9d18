"""Keeps a mirror's contents current with a watch, and knows how old they may be.

The mirror's age counts from the start of the last check that its backend has confirmed (see Freshness in
backends/events.py). After any failure or reset, the follower starts a new watch and lists the prefix again. It keeps
the new contents hidden until their first confirmation, because an earlier event can be older than the listing.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import random
import weakref
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from math import inf

from kvstore.backends.events import Confirm
from kvstore.backends.scheduling import timers
from kvstore.backends.scheduling.tasks import cancel_from_anywhere, start_background_task, wait_until_ended
from kvstore.backends.store import StoreOpener
from kvstore.client.client_loop import ClientLoop
from kvstore.client.mirrors.callbacks import ChangeQueue, OnChange
from kvstore.client.mirrors.contents import Change, Contents, MirroredValue
from kvstore.client.watches.outage import Outage
from kvstore.client.watches.watched_keys import WatchedKeys
from kvstore.cluster.runtime.backoff import BackoffSchedule
from kvstore.errors import KvstoreError, NoNodeReachable, OutcomeUnknown, ReadFailed, TooLarge, Unavailable
from kvstore.storage.unpatched import boot_time

INTERVAL_SHARE = 0.4
"""The fraction of its bound after which a mirror is checked again. One check may thus fail without any harm."""
INTERVAL_S_MAX = 1.0
"""The interval of a mirror with a long bound or without one, which keeps its age meaningful."""
UNEXAMINED_S_MAX = 2.5
"""A read that finds a mirror older than this checks for a fork, because uWSGI forks without Python's hooks."""
BACKOFF = BackoffSchedule(first_s=0.02, max_s=1.0, jitter=(0.5, 1.0))
"""The pauses before a watch that has failed is started again."""
TOO_LARGE_PAUSE_S = 10.0
"""The pause after the prefix has exceeded the limit, because each attempt loads that much."""
_TEMPORARY_ERRORS = (Unavailable, NoNodeReachable, ReadFailed, OutcomeUnknown)


@dataclass(frozen=True)
class MirrorSettings:
    prefix: str
    bound_s: float
    """The highest age at which a read returns, or infinity."""
    bytes_max: int
    timeout_s: float


class _Freshness:
    def __init__(self, interval_s: float, begin_check: Callable[[], Confirm]) -> None:
        self.interval_s = interval_s
        self.begin_check = begin_check
        self.check_now: Callable[[], None] = lambda: None


class Follower:
    """The background work of one mirror. It runs on the client's event loop, and any thread may read its attributes."""

    def __init__(
        self,
        open_store: StoreOpener,
        settings: MirrorSettings,
        on_change: OnChange | None,
        client_loop: ClientLoop,
        now_s: Callable[[], float] = boot_time,
    ) -> None:
        self._open_store = open_store
        self.settings = settings
        self._changes = None if on_change is None else ChangeQueue(on_change)
        self._client_loop = client_loop
        self.now_s = now_s
        self.values: dict[str, MirroredValue] = {}
        self.current_at_s = -inf
        """`values` has every strong write that was acknowledged before this time. Read it before `values`."""
        self.readable_until_s = -inf
        """Until this time, a read needs no other check."""
        self.started_s = -inf
        self.error: KvstoreError | None = None
        """The reason for the last failure, unless a check has been confirmed since."""
        self.is_closed = False
        self._pid = os.getpid()
        self._tasks: list[asyncio.Task[None]] = []
        self._contents: Contents | None = None
        """The contents that the current watch updates."""
        self._freshness: _Freshness | None = None
        self._waiters: dict[asyncio.Future[None], None] = {}
        self._outage = Outage(settings.prefix, None)
        self._pause_s = BACKOFF.first_s
        self.random = random.Random()
        _followers.add(self)

    @property
    def has_loaded(self) -> bool:
        return self.current_at_s > -inf

    @property
    def is_running(self) -> bool:
        """False before start(), in a forked child, and once the event loop has ended."""
        is_alive = any(not task.done() and task.get_loop().is_running() for task in self._tasks[:1])
        return is_alive and self._pid == os.getpid()

    def start(self) -> None:
        """Start to follow the prefix on the running event loop, unless the follower is running."""
        if self.is_running or self.is_closed:
            return
        self._cancel_tasks()
        self.started_s = self.now_s()
        self._pid = os.getpid()
        self._waiters = {}
        self._contents = self._freshness = None
        self._outage = Outage(self.settings.prefix, None)
        self._tasks = [start_background_task(self._follow(), "kvstore mirror")]
        if (changes := self._changes) is not None:
            self._tasks.append(start_background_task(changes.deliver(), "kvstore mirror"))
        if self.is_closed:  # Another thread has closed the mirror before it could see the tasks.
            self._cancel_tasks()

    async def wait_until_current(self, timeout_s: float) -> bool:
        """Wait for a check that begins after this call. Return False after the timeout, or if the mirror is closed.

        Raise the error that has kept the mirror from loading for the first time.
        """
        await self._open_store()
        self.start()
        if not (tasks := self._tasks):
            return False
        confirmed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiters = self._waiters
        waiters[confirmed] = None
        if self._freshness is not None:
            self._freshness.check_now()
        try:
            await timers.wait([confirmed, tasks[0]], timeout_s)
        finally:
            del waiters[confirmed]
        if tasks[0].done() and not tasks[0].cancelled():
            tasks[0].result()
        return confirmed.done()

    async def stop(self) -> None:
        """End the background work until the next start()."""
        tasks = self._tasks
        self._cancel_tasks()
        for task in tasks:
            if task is not asyncio.current_task():
                await wait_until_ended(task)

    async def close(self) -> None:
        if not self._client_loop.closes_without_waiting(self._close_soon):
            self._close_soon()
            await self.stop()

    def _close_soon(self) -> None:
        self.is_closed = True
        self.readable_until_s = -inf
        self._changes = None
        if self._pid == os.getpid():
            for task in self._tasks:
                if not task.cancelling():
                    cancel_from_anywhere(task)

    def _cancel_tasks(self) -> None:
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            if self._pid != os.getpid():
                # Finalizing the task would unregister its socket from the epoll instance that the parent still uses.
                ctypes.pythonapi.Py_IncRef(ctypes.py_object(task))
            elif not task.cancelling():
                cancel_from_anywhere(task)

    async def _follow(self) -> None:
        outage = self._outage
        try:
            while True:
                try:
                    await self._follow_one_watch()
                except KvstoreError as error:
                    if not (self.has_loaded or self._may_retry_start(error)):
                        raise
                    self._note_failure(error)
                await timers.sleep(BACKOFF.with_jitter(self._pause_s, self.random.uniform))
                self._pause_s = BACKOFF.next_delay_s(self._pause_s)
        finally:
            outage.cancel_warning()

    def _may_retry_start(self, error: KvstoreError) -> bool:
        """Return True if the first watch had begun. Until then, the backend does the retrying."""
        has_time = self.now_s() < self.started_s + self.settings.timeout_s
        return has_time and self._freshness is not None and isinstance(error, _TEMPORARY_ERRORS)

    def _note_failure(self, error: KvstoreError) -> None:
        self.error = error
        self._outage.failed(error)
        if isinstance(error, TooLarge):
            self.readable_until_s = -inf
            self._pause_s = TOO_LARGE_PAUSE_S

    async def _follow_one_watch(self) -> None:
        """Load the prefix and apply its changes, until the watch raises KvstoreError."""
        settings = self.settings
        contents = self._contents = Contents(settings.prefix, settings.bytes_max)
        interval_s = min(INTERVAL_SHARE * settings.bound_s, INTERVAL_S_MAX)
        freshness = _Freshness(interval_s, partial(self._begin_check, contents))
        no_outage = Outage(settings.prefix, limit_s=0)
        keys = WatchedKeys(self._open_store, settings.prefix, no_outage, values=True, is_one_key=False, snapshot=False)
        try:
            async with aclosing(keys.batches(None, initial=True, freshness=freshness)) as batches:
                async for batch in batches:
                    self._freshness = freshness
                    if batch.is_reset:
                        raise Unavailable("The watch may have missed changes.")
                    for event in batch.events:
                        key, old, new = contents.apply(event)
                        if contents.values is self.values and old is not new:
                            self._report([(key, old, new)])
        finally:
            if self._contents is contents:
                self._contents = None

    def _begin_check(self, contents: Contents) -> Confirm:
        return partial(self._confirm, contents, self.now_s(), tuple(self._waiters))

    def _confirm(self, contents: Contents, began_s: float, waiters: tuple[asyncio.Future[None], ...]) -> None:
        if contents is not self._contents:
            return
        if contents.values is not self.values:
            if self.has_loaded:
                self._report(contents.take_over_from(self.values))
            self.values = contents.values
            self.error = None
            self._outage.succeeded()
            self._pause_s = BACKOFF.first_s
        self.current_at_s = max(self.current_at_s, began_s)
        self.readable_until_s = self.current_at_s + min(self.settings.bound_s, UNEXAMINED_S_MAX)
        if self.is_closed:  # Another thread may have closed the mirror just now.
            self.readable_until_s = -inf
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _report(self, changes: list[Change]) -> None:
        if (queue := self._changes) is not None:
            queue.add(changes)


_followers: weakref.WeakSet[Follower] = weakref.WeakSet()


def _restart_at_next_read() -> None:
    for follower in _followers:
        follower.readable_until_s = -inf


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restart_at_next_read)
