"""Keeps a mirror's contents current with a watch, and reports each outcome to its state (state.py).

The mirror's age counts from the start of the last check that its backend has confirmed (see Freshness in
backends/events.py). After any failure or reset, the follower starts a new watch and lists the prefix again.
"""

import asyncio
import logging
import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import NamedTuple

from kvstore.api.failures.outages import OUTAGES
from kvstore.backends.events import Confirm
from kvstore.backends.store import StoreOpener
from kvstore.client.client_loop import ClientLoop
from kvstore.client.mirrors import erasures, forks
from kvstore.client.mirrors.atomic_subscription import AtomicSubscription
from kvstore.client.mirrors.callbacks import FIRST_CALLS_POLL_S, FIRST_CALLS_WAIT_S, ChangeQueue, OnChange
from kvstore.client.mirrors.contents import Change, MirroredValue
from kvstore.client.mirrors.fallbacks import Fallbacks
from kvstore.client.mirrors.reachability import PROBE_TIMEOUT_S, is_outage, wait_for_outage
from kvstore.client.mirrors.saved.cache_file import CacheLocation
from kvstore.client.mirrors.saved.persistence import Persistence
from kvstore.client.mirrors.state import MirrorSettings, MirrorState
from kvstore.client.mirrors.subscription import Subscription
from kvstore.client.watches.outage import Outage
from kvstore.cluster.runtime.backoff import BackoffSchedule
from kvstore.errors import KvstoreError, ReadFailed, TooLarge, Unavailable
from kvstore.process.forks import abandon, this_process
from kvstore.process.redaction import redact_key
from kvstore.process.unpatched import boot_time
from kvstore.scheduling import timers
from kvstore.scheduling.tasks import (
    call_on_loop,
    cancel_from_anywhere,
    running_loop,
    start_background_task,
    wait_until_ended,
)
from kvstore.scheduling.threads import is_uwsgi_master

BACKOFF = BackoffSchedule(first_s=0.02, max_s=1.0, jitter=(0.5, 1.0))
"""The pauses before a watch that has failed is started again."""
TOO_LARGE_BACKOFF = BackoffSchedule(first_s=1.0, max_s=10.0, jitter=(0.5, 1.0))
"""The pauses while the prefix exceeds the limit are longer, because each attempt loads that much."""
_Waiters = tuple[asyncio.Future[bool], ...]
log = logging.getLogger("kvstore.client")


class _Tasks(NamedTuple):
    follow: asyncio.Task[None]
    """Runs one watch after another."""
    save: asyncio.Task[None] | None
    """Writes the cache file."""
    deliver: asyncio.Task[None] | None
    """Calls the on_change function."""
    release: asyncio.Task[None] | None
    """Finds out whether the calls that a repeated import has held back may begin."""
    poll_erasures: asyncio.Task[None]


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
        self._is_repeated = on_change is not None and forks.hold_calls_of_repeated_import()
        is_held = (lambda: forks.resumes_at_first_use) if self._is_repeated else bool
        self._changes = None if on_change is None else ChangeQueue(on_change, is_held)
        self._client_loop = client_loop
        self.now_s = now_s
        self.state = MirrorState(settings, now_s)
        self.history_proof: object = None
        self.fallbacks = Fallbacks(settings.bytes_max)
        self.revision: object | None = object()
        self._process = this_process()
        self._tasks: _Tasks | None = None
        self._subscription: Subscription | None = None
        self._has_watch_begun = False
        self._waiters: dict[asyncio.Future[bool], None] = {}
        self._waiter_added = asyncio.Event()
        self._outage = Outage(settings.prefix, None)
        self._pause_s = BACKOFF.first_s
        self.random = random.Random()
        self._persistence = Persistence(self.state, cache)

    @property
    def has_callback(self) -> bool:
        return self._changes is not None

    @property
    def has_pending_calls(self) -> bool:
        return (
            self._changes is not None and not self.state.is_closed and not (self.is_running and self._changes.is_idle)
        )

    @property
    def is_running(self) -> bool:
        """False before start(), in a forked child, and once the event loop has ended."""
        tasks = self._tasks
        is_alive = tasks is not None and not tasks.follow.done() and tasks.follow.get_loop().is_running()
        return is_alive and self._process.is_current()

    @property
    def _is_client_on_another_loop(self) -> bool:
        return self._client_loop.is_running and not self._client_loop.is_bound_to(running_loop())

    def start(self) -> None:
        """Start to follow the prefix on the running event loop, unless the follower is running."""
        if self.is_running or self.state.is_closed:
            return
        self._take_over_after_fork()
        self._cancel_tasks()
        self._tasks = None
        self.state.start()
        self._waiters = {}
        self._waiter_added = asyncio.Event()
        if self._subscription is not None:
            self._subscription.end()
        self._subscription = None
        self._has_watch_begun = False
        self._outage = Outage(self.settings.prefix, None)
        follow = start_background_task(self._follow(), "kvstore mirror watch")
        follow.add_done_callback(self._note_end)
        save = deliver = release = None
        if (cache := self._persistence.cache) is not None:
            save = start_background_task(cache.run(self._persistence.stamped_values), "kvstore mirror cache")
        if (changes := self._changes) is not None and not is_uwsgi_master():  # Its workers inherit the calls.
            deliver = start_background_task(changes.deliver(), "kvstore mirror on_change")
        if self._is_repeated:
            release = start_background_task(forks.release_calls_in_server(), "kvstore mirror release")
        poll_erasures = start_background_task(self._poll_erasures(), "kvstore mirror erasures")
        self._tasks = _Tasks(follow, save, deliver, release, poll_erasures)
        if self.state.is_closed:  # Another thread has closed the mirror before it could see the tasks.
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

    def release_calls(self) -> None:
        if (tasks := self._tasks) is not None and self._changes is not None and self.is_running:
            call_on_loop(tasks.follow.get_loop(), self._changes.wake)

    def check_at_next_read(self) -> None:
        self.state.stop_fast_reads()

    def prepare_for_read(self) -> None:
        """Make sure that no earlier worker has shown a newer state, and that no later one will show an older state."""
        self._take_over_after_fork()
        if self.state.has_unshared_changes:
            self._persistence.share()
        if self.state.readable_until_s == -inf and self.is_running and not self.state.is_starting:
            self._allow_fast_reads()

    def _allow_fast_reads(self) -> None:
        if not forks.resumes_at_first_use:  # A fast read would not count as that use.
            self.state.allow_fast_reads(self.state.current_at_s)

    def _take_over_after_fork(self) -> None:
        def take_over() -> None:
            if self._process.is_current():
                return
            self._cancel_tasks()
            self._tasks = None
            self.random.seed()  # The workers of a server must not all retry at the same moments.
            changes = self._replace_values(self._persistence.newest_after_fork())
            if self._changes is not None and self.state.is_ready:
                self._changes.add_after_fork(() if self._owes_initial_calls else changes)
            self._process = this_process()

        if not self._process.is_current():
            forks.GUARD.call(take_over, may_wait=True)

    def _replace_values(self, saved: dict[str, MirroredValue]) -> list[Change]:
        """Switch to a saved state while no watch is running. Unchanged values keep their decoded JSON."""
        self.history_proof = None
        values = self.state.values
        changes: list[Change] = [(key, old, None) for key, old in values.items() if key not in saved]
        changes += [(key, old, new) for key, new in saved.items() if (old := values.get(key)) is not new and old != new]
        if changes:
            self.fallbacks.record(changes)
            changed = {key: new for key, _, new in changes}
            self.state.values = {key: changed.get(key) or values[key] for key in saved}
        return changes

    def _note_end(self, task: asyncio.Task[None]) -> None:
        """Have the next read start the follower again, because its event loop is ending."""
        if (tasks := self._tasks) is not None and task is tasks.follow:
            self.state.stop_fast_reads()

    async def load(self) -> None:
        """Wait for the first state, which comes from the cache file if the store is unavailable."""
        self._take_over_after_fork()
        cache = self._persistence.cache
        saved = None if cache is None else await cache.load()
        probe = None
        if saved is not None and not (self.state.has_loaded or self.is_running):
            self._replace_values(saved)
            self.state.restore()
            probe = start_background_task(self._use_saved_state_in_outage(), "kvstore mirror")
        try:
            await self._wait_until_ready()
        finally:
            if probe is not None:
                cancel_from_anywhere(probe)
        if cache is not None and self.state.is_confirmed:
            with suppress(TimeoutError):
                async with timers.timeout(PROBE_TIMEOUT_S):
                    await self._drop_erased_values()
            await cache.save_now(self._persistence.stamped_values)
        if self._reports_initial_keys and not is_uwsgi_master():
            deadline_s = self.now_s() + FIRST_CALLS_WAIT_S
            while self.has_pending_calls and self.now_s() < deadline_s:
                await timers.sleep(FIRST_CALLS_POLL_S)

    async def _use_saved_state_in_outage(self) -> None:
        await wait_for_outage(self._open_store, self.settings.prefix)
        self._use_saved_state()

    def _use_saved_state(self) -> None:
        if not self.state.is_ready and self.is_running:
            log.warning(
                "Store unavailable: the mirror of %s starts from its cache file.", redact_key(self.settings.prefix)
            )
            with forks.GUARD:
                self.state.serve_saved()
                self._on_ready()
            _wake(tuple(self._waiters), is_current=False)

    def _on_ready(self) -> None:
        """Begin saving, calling on_change and following forks. The caller has held GUARD since the transition."""
        self._persistence.note_changes(self.state.values if self.state.is_confirmed else ())
        if self.state.is_confirmed or self.settings.bound_s == inf:  # A saved state satisfies no bound.
            self._queue_initial_calls()
        if self.has_callback:
            self._client_loop.resume_functions.add(self.start)
        forks.register(self)

    def _queue_initial_calls(self) -> None:
        if self._changes is not None and self._owes_initial_calls:
            with forks.GUARD:
                self._owes_initial_calls = False
                self._changes.add_initial((key, None, self.state.values[key]) for key in sorted(self.state.values))

    async def _wait_until_ready(self) -> None:
        """Apply the timeout to each page of the listing, and then to the first check."""
        timeout_s = wait_s = self.settings.timeout_s
        while not (await self.wait_until_current(wait_s) or self.state.is_ready or self.state.is_closed):
            listed_s = inf if self._subscription is None else self._subscription.listed_s
            if (wait_s := min(timeout_s, listed_s + timeout_s - self.now_s())) <= 0:
                if self.state.has_loaded:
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
        if (tasks := self._tasks) is None:
            return False
        confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        waiters = self._waiters
        waiters[confirmed] = None
        self._waiter_added.set()
        if self._subscription is not None:
            self._subscription.check_now()
        try:
            await timers.wait([confirmed, tasks.follow], timeout_s)
        finally:
            del waiters[confirmed]
        if tasks.follow.done() and not tasks.follow.cancelled():
            tasks.follow.result()
        return confirmed.done() and confirmed.result()

    async def stop(self) -> None:
        """End the background work until the next start()."""
        self._cancel_tasks()
        tasks, self._tasks = self._tasks, None
        if tasks is not None and self._process.is_current():
            for task in filter(None, tasks):
                if task is not asyncio.current_task():
                    await wait_until_ended(task)
        self.state.allow_fast_reads(self.now_s())

    async def close(self) -> None:
        if not self._client_loop.closes_without_waiting(self._close_soon):
            self._close_soon()
            await self.stop()

    def _close_soon(self) -> None:
        self.state.close()
        if self._changes is not None:
            self._changes.close()
        self._client_loop.resume_functions.discard(self.start)
        forks.unregister(self)
        self._persistence.close()
        self._cancel_tasks()

    def _cancel_tasks(self) -> None:
        if (tasks := self._tasks) is None:
            return
        if not self._process.is_current():
            abandon(tasks)  # Finalizing a task would unregister its socket from the parent's epoll instance.
            return
        if running_loop() is not None and asyncio.current_task() is tasks.deliver:
            tasks = tasks._replace(deliver=None)  # An on_change function that closes its mirror runs to its end.
        for task in filter(None, tasks):
            if not task.cancelling():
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
                    if not (self.state.is_ready or self._may_retry_start(error)):
                        if not (self.state.has_loaded and is_outage(error)):
                            raise
                        self._use_saved_state()
                    failure = error if isinstance(error, KvstoreError) else ReadFailed(repr(error))
                    self.state.fail(failure)
                    outage.failed(failure)
                if isinstance(self.state.error, TooLarge):
                    _wake(waiters, is_current=False)
                    with suppress(TimeoutError):
                        async with timers.timeout(self._next_pause_s(TOO_LARGE_BACKOFF)):
                            await self._waiter_added.wait()
                else:
                    await timers.sleep(self._next_pause_s(BACKOFF))
        finally:
            outage.cancel_warning()

    async def _poll_erasures(self) -> None:
        poll_s = 0.0
        while True:
            await timers.sleep(erasures.pause_after_s(poll_s))
            began_s = self.now_s()
            if self.state.is_confirmed and self.state.error is None:
                await self._drop_erased_values()
            poll_s = self.now_s() - began_s

    async def _drop_erased_values(self) -> None:
        try:
            erased = await erasures.find_erased(await self._open_store(), self.settings.prefix, self.state.values)
        except KvstoreError:  # The store has no history, or the next poll tries again.
            return
        with forks.GUARD:
            for key in erased.keys() & self.state.values.keys():
                self.fallbacks.drop_erased(self.state.values[key], erased[key])
        if erased and (cache := self._persistence.cache) is not None:
            cache.erase_soon(erased)

    def _may_retry_start(self, error: Exception) -> bool:
        """Return True if the first watch had begun. Until then, the backend does the retrying."""
        has_time = self.now_s() < self.state.started_s + self.settings.timeout_s
        return has_time and self._has_watch_begun and isinstance(error, OUTAGES)

    def _next_pause_s(self, backoff: BackoffSchedule) -> float:
        pause_s = min(max(self._pause_s, backoff.first_s), backoff.max_s)
        self._pause_s = backoff.next_delay_s(pause_s)
        return backoff.with_jitter(pause_s, self.random.uniform)

    def begin_check(self) -> Confirm:
        return partial(self._confirm, self.now_s(), tuple(self._waiters))

    def _confirm(self, began_s: float, waiters: _Waiters) -> None:
        self._outage.succeeded()
        self._pause_s = BACKOFF.first_s
        with forks.GUARD:
            was_ready = self.state.is_ready
            self.state.confirm(began_s)
            if not was_ready:
                self._on_ready()
        self._queue_initial_calls()
        self._persistence.note_check()
        self._allow_fast_reads()
        _wake(waiters, is_current=True)

    def report(self, changes: list[Change]) -> None:
        if not (changes and self.state.is_ready):
            return
        deletions = [(key, old.version) for key, old, new in changes if old is not None and new is None]
        self._persistence.note_changes([key for key, _, _ in changes], deletions)
        if (queue := self._changes) is not None and not self._owes_initial_calls:
            queue.add(changes)


def _wake(waiters: _Waiters, *, is_current: bool) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(is_current)
