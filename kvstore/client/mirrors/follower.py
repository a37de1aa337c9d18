"""Keeps a mirror's contents current with a watch, and knows how old they may be.

The mirror's age counts from the start of the last check that its backend has confirmed (see Freshness in
backends/events.py). After any failure or reset, the follower starts a new watch and lists the prefix again.
"""

from __future__ import annotations

import asyncio
import ctypes
import logging
import os
import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf

from kvstore.api.failures.outages import OUTAGES
from kvstore.backends.events import Confirm
from kvstore.backends.scheduling import timers
from kvstore.backends.scheduling.tasks import (
    cancel_from_anywhere,
    running_loop,
    start_background_task,
    wait_until_ended,
)
from kvstore.backends.scheduling.threads import is_uwsgi_master
from kvstore.backends.store import StoreOpener
from kvstore.client.client_loop import ClientLoop
from kvstore.client.mirrors import forks
from kvstore.client.mirrors.atomic_subscription import AtomicSubscription
from kvstore.client.mirrors.cache_file import CacheLocation
from kvstore.client.mirrors.callbacks import FIRST_CALLS_POLL_S, FIRST_CALLS_WAIT_S, ChangeQueue, OnChange
from kvstore.client.mirrors.contents import Change, MirroredValue
from kvstore.client.mirrors.fallbacks import Fallbacks
from kvstore.client.mirrors.persistence import Persistence
from kvstore.client.mirrors.reachability import is_outage, wait_for_outage
from kvstore.client.mirrors.subscription import MirrorSettings, Subscription
from kvstore.client.watches.outage import Outage
from kvstore.cluster.runtime.backoff import BackoffSchedule
from kvstore.errors import KvstoreError, NotAllowed, ReadFailed, TooLarge, Unavailable
from kvstore.process.unpatched import boot_time

UNEXAMINED_S_MAX = 2.5
"""A read that finds a mirror older than this checks for a fork, because a program can fork without Python's hooks."""
BACKOFF = BackoffSchedule(first_s=0.02, max_s=1.0, jitter=(0.5, 1.0))
"""The pauses before a watch that has failed is started again."""
TOO_LARGE_BACKOFF = BackoffSchedule(first_s=1.0, max_s=10.0, jitter=(0.5, 1.0))
"""The pauses while the prefix exceeds the limit are longer, because each attempt loads that much."""
_Waiters = tuple[asyncio.Future[bool], ...]
log = logging.getLogger("kvstore.client")


class Follower:
    """The background work of one mirror. It runs on the client's event loop, and any thread may read its attributes."""

    def __init__(
        self,
        open_store: StoreOpener,
        settings: MirrorSettings,
        on_change: OnChange | None,
        client_loop: ClientLoop,
        now_s: Callable[[], float] = boot_time,
        *,
        initial: bool = False,
        cache: CacheLocation | None = None,
    ) -> None:
        self._reports_initial_keys = initial
        self._owes_initial_calls = self._reports_initial_keys
        self._open_store = open_store
        self.settings = settings
        self._changes = None if on_change is None else ChangeQueue(on_change)
        self._client_loop = client_loop
        self.now_s = now_s
        self.values: dict[str, MirroredValue] = {}
        self.history_proof: object = None
        self.fallbacks = Fallbacks(settings.bytes_max)
        self.revision: object | None = object()
        self.current_at_s = -inf
        """`values` has every strong write that was acknowledged before this time. Read it before `values`."""
        self.readable_until_s = -inf
        """Until this time, a read needs no other check."""
        self.has_loaded = False
        """True once `values` is a complete state. One from the cache file stays hidden until `is_ready`."""
        self.is_ready = False
        self.rejection: NotAllowed | None = None
        """The error that withdraws a state from the cache file, until the store accepts the token."""
        self.started_s = -inf
        self.is_starting = False
        """True from start() until the first check, or until the mirror falls back on its cache file."""
        self.error: KvstoreError | None = None
        """The reason for the last failure, unless a check has been confirmed since."""
        self.is_closed = False
        self._pid = os.getpid()
        self._tasks: list[asyncio.Task[None]] = []
        self._subscription: Subscription | None = None
        self._has_watch_begun = False
        self._waiters: dict[asyncio.Future[bool], None] = {}
        self._waiter_added = asyncio.Event()
        self._outage = Outage(settings.prefix, None)
        self._pause_s = BACKOFF.first_s
        self.random = random.Random()
        self._persistence = Persistence(self, cache)

    @property
    def has_callback(self) -> bool:
        return self._changes is not None

    @property
    def has_pending_calls(self) -> bool:
        return self._changes is not None and not self.is_closed and not (self.is_running and self._changes.is_idle)

    @property
    def is_confirmed(self) -> bool:
        return self.current_at_s > -inf

    @property
    def is_running(self) -> bool:
        """False before start(), in a forked child, and once the event loop has ended."""
        is_alive = any(not task.done() and task.get_loop().is_running() for task in self._tasks[:1])
        return is_alive and self._pid == os.getpid()

    @property
    def _is_client_on_another_loop(self) -> bool:
        return self._client_loop.is_running and not self._client_loop.is_bound_to(running_loop())

    def start(self) -> None:
        """Start to follow the prefix on the running event loop, unless the follower is running."""
        if self.is_running or self.is_closed:
            return
        self._take_over_after_fork()
        self._cancel_tasks()
        self._tasks = []
        self.started_s = self.now_s()
        self.is_starting = True
        self._waiters = {}
        self._waiter_added = asyncio.Event()
        if self._subscription is not None:
            self._subscription.end()
        self._subscription = None
        self._has_watch_begun = False
        self._outage = Outage(self.settings.prefix, None)
        self._tasks = [start_background_task(self._follow(), "kvstore mirror")]
        self._tasks[0].add_done_callback(self._note_end)
        if (cache := self._persistence.cache) is not None:
            self._tasks.append(start_background_task(cache.run(self._persistence.state), "kvstore mirror"))
        if (changes := self._changes) is not None and not is_uwsgi_master():  # Its workers inherit the calls.
            self._tasks.append(start_background_task(changes.deliver(), "kvstore mirror"))
        if self.is_closed:  # Another thread has closed the mirror before it could see the tasks.
            self._cancel_tasks()

    async def resume(self) -> None:
        self.start()

    def start_from_anywhere(self) -> None:
        """Start on the event loop that the client is running on, or else on the caller's loop if it has one."""
        if self.is_running:
            return
        if self._is_client_on_another_loop:
            self._client_loop.run_soon(self.resume)
        elif running_loop() is not None:
            self.start()

    def prepare_for_fork(self, *, is_in_on_change: bool = False) -> None:
        self._persistence.prepare_for_fork()
        if self._changes is not None:
            self._changes.is_forking = is_in_on_change

    def prepare_for_read(self) -> None:
        """Make sure that no earlier worker has shown a newer state, and that no later one will show an older state."""
        self._take_over_after_fork()
        if self._persistence.has_unshared_changes:
            self._persistence.share()
        if self.readable_until_s == -inf and self.is_running and not self.is_starting:
            self._allow_reads(self.current_at_s)

    def _take_over_after_fork(self) -> None:
        def take_over() -> None:
            if self._pid == os.getpid():
                return
            self._cancel_tasks()
            self._tasks = []
            self.random.seed()  # The workers of a server must not all retry at the same moments.
            changes = self._replace_values(self._persistence.newest_after_fork())
            if self._changes is not None and self.is_ready:
                self._changes.add_after_fork(() if self._owes_initial_calls else changes)
            self._pid = os.getpid()

        if self._pid != os.getpid():
            forks.GUARD.call(take_over, may_wait=True)

    def _replace_values(self, saved: dict[str, MirroredValue]) -> list[Change]:
        """Switch to a saved state while no watch is running. Unchanged values keep their decoded JSON."""
        self.history_proof = None
        values = self.values
        changes: list[Change] = [(key, old, None) for key, old in values.items() if key not in saved]
        changes += [(key, old, new) for key, new in saved.items() if (old := values.get(key)) is not new and old != new]
        if changes:
            self.fallbacks.record(changes)
            changed = {key: new for key, _, new in changes}
            self.values = {key: changed.get(key) or values[key] for key in saved}
        return changes

    def _allow_reads(self, examined_s: float) -> None:
        """Let reads skip their checks for as long as the bound allows, unless one of the checks has work to do."""
        bound_s = self.settings.bound_s
        stale_at_s = inf if bound_s == inf else self.current_at_s + bound_s
        self.readable_until_s = min(stale_at_s, examined_s + UNEXAMINED_S_MAX)
        # This comes last, because another thread can change any of these.
        is_refusing = self.is_closed or self.rejection is not None or isinstance(self.error, TooLarge)
        if is_refusing or not self.is_ready or self._persistence.has_unshared_changes:
            self.readable_until_s = -inf

    def _note_end(self, task: asyncio.Task[None]) -> None:
        if task in self._tasks:  # Its event loop is ending, so the next read has to start the follower again.
            self.readable_until_s = -inf

    async def load(self) -> None:
        """Wait for the first state, which comes from the cache file if the store is unavailable."""
        self._take_over_after_fork()
        cache = self._persistence.cache
        saved = None if cache is None else await cache.load()
        probe = None
        if saved is not None and not (self.has_loaded or self.is_running):
            self._replace_values(saved)
            self.has_loaded = True
            probe = start_background_task(self._use_saved_state_in_outage(), "kvstore mirror")
        try:
            await self._wait_until_ready()
        finally:
            if probe is not None:
                cancel_from_anywhere(probe)
        if cache is not None and self.is_confirmed:
            await cache.save_now(self._persistence.state)
        if self._reports_initial_keys and not is_uwsgi_master():
            deadline_s = self.now_s() + FIRST_CALLS_WAIT_S
            while self.has_pending_calls and self.now_s() < deadline_s:
                await timers.sleep(FIRST_CALLS_POLL_S)

    async def _use_saved_state_in_outage(self) -> None:
        await wait_for_outage(self._open_store, self.settings.prefix)
        self._use_saved_state()

    def _use_saved_state(self) -> None:
        if not self.is_ready and self.is_running:
            log.warning("Store unavailable: the mirror of %r starts from its cache file.", self.settings.prefix)
            self.is_starting = False
            self._become_ready()
            _wake(tuple(self._waiters), is_current=False)

    def _become_ready(self) -> None:
        with forks.GUARD:
            self.has_loaded = self.is_ready = True
            self._persistence.note_changes(self.values if self.is_confirmed else ())
            if self.is_confirmed or self.settings.bound_s == inf:  # A saved state satisfies no bound.
                self._queue_initial_calls()
            if self.has_callback:
                self._client_loop.resume_functions.add(self.start)
            forks.register(self)

    def _queue_initial_calls(self) -> None:
        if self._changes is not None and self._owes_initial_calls:
            with forks.GUARD:
                self._owes_initial_calls = False
                self._changes.add((key, None, self.values[key]) for key in sorted(self.values))

    async def _wait_until_ready(self) -> None:
        """Apply the timeout to each page of the listing, and then to the first check."""
        timeout_s = wait_s = self.settings.timeout_s
        while not (await self.wait_until_current(wait_s) or self.is_ready or self.is_closed):
            listed_s = inf if self._subscription is None else self._subscription.listed_s
            if (wait_s := min(timeout_s, listed_s + timeout_s - self.now_s())) <= 0:
                if self.has_loaded:
                    self._use_saved_state()
                    return
                raise Unavailable(
                    f"Timeout: the store did not confirm within {timeout_s:g} s that the mirror of "
                    f"{self.settings.prefix!r} is current. The mirror was not started."
                )

    async def wait_until_current(self, timeout_s: float) -> bool:
        """Wait for a check that begins after this call.

        Return False after the timeout, or if the mirror is closed or too large. Raise the error that has kept the
        mirror from loading for the first time.
        """
        if self._is_client_on_another_loop:
            raise RuntimeError("The mirror's client is in use on another event loop. Only reads work from any thread.")
        self.start()
        if not (tasks := self._tasks):
            return False
        confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        waiters = self._waiters
        waiters[confirmed] = None
        self._waiter_added.set()
        if self._subscription is not None:
            self._subscription.check_now()
        try:
            await timers.wait([confirmed, tasks[0]], timeout_s)
        finally:
            del waiters[confirmed]
        if tasks[0].done() and not tasks[0].cancelled():
            tasks[0].result()
        return confirmed.done() and confirmed.result()

    async def stop(self) -> None:
        """End the background work until the next start()."""
        self._cancel_tasks()
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            if task is not asyncio.current_task():
                await wait_until_ended(task)
        self._allow_reads(self.now_s())

    async def close(self) -> None:
        if not self._client_loop.closes_without_waiting(self._close_soon):
            self._close_soon()
            await self.stop()

    def _close_soon(self) -> None:
        self.is_closed = True
        self.readable_until_s = -inf
        if self._changes is not None:
            self._changes.close()
        self._client_loop.resume_functions.discard(self.start)
        forks.unregister(self)
        self._persistence.close()
        self._cancel_tasks()

    def _cancel_tasks(self) -> None:
        tasks = self._tasks
        if self.has_callback and running_loop() is not None and asyncio.current_task() in tasks[1:][-1:]:
            tasks = tasks[:-1]  # An on_change function that closes its mirror runs to its end.
        for task in tasks:
            if self._pid != os.getpid():
                # Finalizing the task would unregister its socket from the epoll instance that the parent still uses.
                ctypes.pythonapi.Py_IncRef(ctypes.py_object(task))
            elif not task.cancelling():
                cancel_from_anywhere(task)

    async def _follow(self) -> None:
        outage = self._outage
        task = asyncio.current_task()
        assert task is not None
        try:
            while True:
                waiters = tuple(self._waiters)
                self._waiter_added.clear()
                subscribe = AtomicSubscription if self.settings.is_atomic else Subscription
                subscription = self._subscription = subscribe(self._open_store, self)
                try:
                    await subscription.run()
                except Exception as error:  # Not even a faulty engine plug-in may end the updates.
                    if task.cancelling() or running_loop() is not task.get_loop():  # The cleanup has failed.
                        return
                    self._has_watch_begun |= subscription.has_begun
                    if not (self.is_ready or self._may_retry_start(error)):
                        if not (self.has_loaded and is_outage(error)):
                            raise
                        self._use_saved_state()
                    if isinstance(error, NotAllowed) and not self.is_confirmed:
                        self.rejection = error
                        self.readable_until_s = -inf
                    self.error = error if isinstance(error, KvstoreError) else ReadFailed(repr(error))
                    outage.failed(self.error)
                if isinstance(self.error, TooLarge):
                    self.readable_until_s = -inf
                    _wake(waiters, is_current=False)
                    with suppress(TimeoutError):
                        async with timers.timeout(self._next_pause_s(TOO_LARGE_BACKOFF)):
                            await self._waiter_added.wait()
                else:
                    await timers.sleep(self._next_pause_s(BACKOFF))
        finally:
            outage.cancel_warning()

    def _may_retry_start(self, error: Exception) -> bool:
        """Return True if the first watch had begun. Until then, the backend does the retrying."""
        has_time = self.now_s() < self.started_s + self.settings.timeout_s
        return has_time and self._has_watch_begun and isinstance(error, OUTAGES)

    def _next_pause_s(self, backoff: BackoffSchedule) -> float:
        pause_s = min(max(self._pause_s, backoff.first_s), backoff.max_s)
        self._pause_s = backoff.next_delay_s(pause_s)
        return backoff.with_jitter(pause_s, self.random.uniform)

    def begin_check(self) -> Confirm:
        return partial(self._confirm, self.now_s(), tuple(self._waiters))

    def _confirm(self, began_s: float, waiters: _Waiters) -> None:
        self.error = self.rejection = None
        self._outage.succeeded()
        self._pause_s = BACKOFF.first_s
        self.current_at_s = max(self.current_at_s, began_s)
        self.is_starting = False
        if not self.is_ready:
            self._become_ready()
        self._queue_initial_calls()
        self._persistence.note_check()
        self._allow_reads(self.current_at_s)
        _wake(waiters, is_current=True)

    def report(self, changes: list[Change]) -> None:
        if not (changes and self.is_ready):
            return
        deletions = [(key, old.version) for key, old, new in changes if old is not None and new is None]
        self._persistence.note_changes([key for key, _, _ in changes], deletions)
        if self._persistence.has_unshared_changes:
            self.readable_until_s = -inf
        if (queue := self._changes) is not None and not self._owes_initial_calls:
            queue.add(changes)


def _wake(waiters: _Waiters, *, is_current: bool) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(is_current)
