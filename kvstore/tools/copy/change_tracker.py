"""Watches the source of `kvstore copy --follow` for changed keys, and confirms at the end that none was missed.

A watch that has gone quiet may still have undelivered events, so catch_up() makes sure in one of two ways. If the
store's events have ids, it resumes the watch from the last id until the store reports that the watch is up to date.
Other stores deliver events in write order, so it writes a temporary key and waits for that key's event.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from math import inf
from time import monotonic

from kvstore.api.failures.outages import OUTAGES
from kvstore.backends.events import EventBatch
from kvstore.backends.local_store import LocalStore
from kvstore.cluster.runtime.tasks import Tasks, poll_until
from kvstore.errors import NotAllowed, ReadTimedOut
from kvstore.tools.copy.endpoint import PROBE_REJECTIONS, RETRY_PAUSE_S, StoreEndpoint, is_probe

PENDING_BYTES_MAX = 128 << 20
"""The memory limit for the names of changed keys that still have to be copied, enough for about a million.

Above the limit, the names are dropped, and the copy compares all keys instead.
"""
KEY_OVERHEAD_BYTES = 100
"""The estimated memory use of a changed key, in addition to its length."""


class ChangeTracker:
    """An async context manager that watches the source store of a copy, and collects the keys that change.

    It can raise KvstoreError.
    """

    def __init__(self, source: StoreEndpoint) -> None:
        self._source = source
        self._tasks = Tasks()
        self._keys: set[str] = set()
        self._probes: set[str] = set()
        self._bytes = 0
        self._last_event_id = ""
        self._is_current = False
        self._failure: Exception | None = None
        self._outage_began_s = inf
        self.has_gap = False
        """Whether the watch on the source store may have missed changed keys.

        The caller resets this flag when it starts to compare all keys.
        """

    async def __aenter__(self) -> ChangeTracker:
        await self._watch()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel_all()

    @property
    def reported_until_s(self) -> float:
        """The monotonic time up to which the source has reported its changes. It stands still during an outage."""
        return min(monotonic(), self._outage_began_s)

    def take(self) -> set[str]:
        """Return the keys that have changed since the previous call. If the watch has failed, raise its error."""
        if self._failure:
            raise self._failure
        keys = self._keys
        self._keys = set()
        self._bytes = 0
        return keys

    async def catch_up(self) -> None:
        """Wait until the watch on the source store has delivered all outstanding events.

        Afterwards, take() returns the key of every write that was acknowledged before this call. If events may have
        been missed, `has_gap` is True instead.
        """
        try:
            async with asyncio.timeout(self._source.timeout_s):
                await (self._resume() if self._last_event_id else self._send_probe())
        except TimeoutError:
            raise ReadTimedOut("Timeout: the source did not report its latest changes in time.") from None

    async def _resume(self) -> None:
        await self._tasks.cancel_all()
        self._is_current = False
        while True:
            with suppress(*OUTAGES):
                await self._watch()
                break
            await asyncio.sleep(RETRY_PAUSE_S)
        await self._wait_until(lambda: self._is_current)

    async def _send_probe(self) -> None:
        try:
            async with self._source.probe() as key:
                await self._wait_until(lambda: key in self._probes)
        except PROBE_REJECTIONS:
            self.has_gap = True

    async def _wait_until(self, is_true: Callable[[], bool]) -> None:
        await poll_until(lambda: is_true() or self.has_gap or self._failure is not None, inf)

    async def _watch(self) -> None:
        stream = self._source.store.changes(self._source.prefix, self._last_event_id or None, with_values=False)
        self._record(await anext(stream))
        self._tasks.spawn(self._listen(stream), "watch the source")

    async def _listen(self, stream: AsyncGenerator[EventBatch]) -> None:
        try:
            async with aclosing(stream):
                async for batch in stream:
                    self._record(batch)
        except Exception as error:
            self._failure = error

    def _record(self, batch: EventBatch) -> None:
        for key in {event.key for event in batch.events} - self._keys:
            (self._probes if is_probe(key) else self._keys).add(key)
            self._bytes += KEY_OVERHEAD_BYTES + len(key)
        if batch.is_reset or self._bytes > PENDING_BYTES_MAX:
            self._keys = set()
            self._bytes = 0
            self.has_gap = True
        if batch.error is not None:
            if isinstance(rejection := batch.error.__cause__, NotAllowed):
                raise rejection  # The source came back empty, and the operator may have to copy the target back.
            self._outage_began_s = self.reported_until_s
        elif batch.id != self._last_event_id or isinstance(self._source.store, LocalStore):
            self._outage_began_s = inf  # A cluster repeats the last id until it has sent all the missed events.
        self._last_event_id = batch.id
        self._is_current |= batch.is_current
