"""Tells the mirrors of one client which revisions have left their prefixes unchanged.

Each revision of etcd changes some key, so a watch of all keys reaches every revision, in order. That watch is separate
from the mirrors' own, so that it can be dropped when it lags, costs too much or is not permitted.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from math import inf

from kvstore.backends.engines import layout
from kvstore.backends.engines.engine import Change, Engine, optional_member
from kvstore.errors import NotAllowed
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import pauses
from kvstore.scheduling.tasks import cancel_from_anywhere, close_stream, ignore_error, start_background_task

WINDOW_S = 5.0
WINDOW_BYTES = 1 << 20
WINDOW_BYTES_PER_KEY = 250
"""In each window, the feed may receive WINDOW_BYTES and this much for each mirrored key. Beyond that, sending every
write costs etcd more than reading the prefixes."""
BUSY_PAUSE_S = 15.0
DENIED_PAUSE_S = 60.0
LAG_S_MAX = 3.0
"""A feed that is late for this long is replaced, because its connection may be dead."""
log = logging.getLogger("kvstore.client")


@dataclass(eq=False)
class TrackedPrefix:
    first: bytes
    end: bytes
    keys: int
    since: int
    """The feed has seen every change of the prefix after this revision."""
    changed_at: int = 0


class RevisionFeed:
    """The watch starts when a mirror first needs it, and ends with the last mirror."""

    def __init__(self, engine: Engine) -> None:
        self._all_changes = optional_member(engine, lambda engine: engine.all_changes)
        self._tracked: dict[bytes, set[TrackedPrefix]] = {}
        self._prefix_lengths: set[int] = set()
        self._task: asyncio.Task[None] | None = None
        self._revision = 0
        self._advanced = asyncio.Event()
        self._not_before_s = -inf
        self._late_since_s = inf

    @contextmanager
    def tracking(self, prefix: bytes, keys: int) -> Iterator[TrackedPrefix]:
        tracked = TrackedPrefix(*layout.key_range(prefix), keys, self._revision)
        self._tracked.setdefault(prefix, set()).add(tracked)
        self._prefix_lengths.add(len(prefix))
        try:
            yield tracked
        finally:
            self._tracked[prefix].remove(tracked)
            if not self._tracked[prefix]:
                del self._tracked[prefix]
            if not self._tracked:
                self._stop()

    async def last_change(self, tracked: TrackedPrefix, after: int, revision: int, timeout_s: float) -> int | None:
        """Return the revision of the prefix's last change, once the feed has reached `revision`.

        The result is at most `after` if nothing has changed since then, and None if the feed cannot tell in time.
        """
        if self._task is None or self._task.done():
            if self._all_changes is None or monotonic() < self._not_before_s:
                return None
            self._start(self._all_changes(after), after)
        with suppress(TimeoutError):
            async with pauses.running_clock().timeout(timeout_s):
                while self._revision < revision and self._task is not None and not self._task.done():
                    self._advanced.clear()
                    await self._advanced.wait()
        if self._revision >= revision and tracked.since <= after:
            self._late_since_s = inf
            return tracked.changed_at
        self._late_since_s = min(self._late_since_s, monotonic())
        if monotonic() > self._late_since_s + LAG_S_MAX:
            self._stop()
        return None

    def _each_tracked(self) -> Iterator[TrackedPrefix]:
        return (tracked for group in self._tracked.values() for tracked in group)

    def _start(self, stream: AsyncGenerator[tuple[list[Change], int]], after: int) -> None:
        self._revision = after
        self._late_since_s = inf
        for tracked in self._each_tracked():
            tracked.since, tracked.changed_at = after, 0
        self._task = start_background_task(self._follow(stream), "kvstore mirror")
        self._task.add_done_callback(ignore_error)
        self._task.add_done_callback(lambda _: self._advanced.set())

    def _stop(self) -> None:
        if self._task is not None:
            cancel_from_anywhere(self._task)
            self._task = None

    async def _follow(self, stream: AsyncGenerator[tuple[list[Change], int]]) -> None:
        window_end_s, bytes_left = -inf, 0
        try:
            async for changes, size in stream:
                self._apply(changes)
                if monotonic() > window_end_s:
                    window_end_s = monotonic() + WINDOW_S
                    keys = sum(tracked.keys for tracked in self._each_tracked())
                    bytes_left = WINDOW_BYTES + WINDOW_BYTES_PER_KEY * keys
                bytes_left -= size
                if bytes_left < 0:
                    self._not_before_s = monotonic() + BUSY_PAUSE_S
                    return
        except NotAllowed:
            log.info("this user may not watch all keys, so etcd reads each mirrored prefix again after any write")
            self._not_before_s = monotonic() + DENIED_PAUSE_S
        finally:
            await close_stream(stream)

    def _apply(self, changes: list[Change]) -> None:
        for change in changes:
            self._revision = change.revision
            for length in self._prefix_lengths:
                for tracked in self._tracked.get(change.key[:length], ()):
                    if tracked.first <= change.key < tracked.end:
                        tracked.changed_at = change.revision
        self._advanced.set()
