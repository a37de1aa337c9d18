"""Proves to a mirror that its stream from an engine is current.

A stream does not report the revisions that changed other keys, so it may never reach the engine's current revision.
etcd's own progress notifications would help, but in some etcd versions they can overtake events. A check therefore asks
revision_feed.py for the last revision that changed the range, which the stream must reach.

Without the feed, a check reads how many keys the range has, and the revision of the newest one. A stream that has
passed that revision has every key of the range, and it has missed no deletion if it also has the same number of keys.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import replace
from math import inf

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import EngineCall
from kvstore.backends.engines.engine import Change, Compacted, RangeSummary, optional_member
from kvstore.backends.engines.mirrors.revision_feed import RevisionFeed, TrackedPrefix
from kvstore.backends.engines.restore_detection import with_previous_values
from kvstore.backends.events import Confirm, Freshness
from kvstore.errors import ReadFailed
from kvstore.process.unpatched import boot_time
from kvstore.scheduling import pauses, timers
from kvstore.scheduling.tasks import cancel_from_anywhere, ignore_error, start_background_task
from kvstore.storage.ballot import version_text

PENDING_CHECKS_MAX = 100
"""How many results a stream keeps while its changes lag. Dropping the newest only delays a confirmation."""
SILENCE_S = 3.0
"""A stream is given up if a check is this late, or if it owes changes and delivers none for this long.

Its connection may be dead without a sign, while the checks reach a restored engine that reuses its revisions.
"""


class CheckedChanges:
    def __init__(self, call: EngineCall, prefix: bytes, after: int, freshness: Freshness, feed: RevisionFeed) -> None:
        self._call = replace(call, timeout_s=SILENCE_S)
        self._scan_call = replace(call)
        self._prefix = prefix
        self._range = layout.key_range(prefix)
        self._feed = feed
        self._freshness = freshness
        self.begin_check = freshness.begin_check
        self._clock = pauses.running_clock()
        self._revision = after
        """The reader has applied all changes of the range up to this revision."""
        self._keys = 0
        self._checks: list[tuple[RangeSummary, Confirm]] = []
        self._owes_since_s = inf
        """Since when a check has been waiting without any change arriving."""
        self._is_due = asyncio.Event()

    async def stream(self) -> AsyncGenerator[list[Change]]:
        """Yield what Engine.changes() yields. The caller must apply each batch before it asks for the next one."""
        self._keys = (await self._summarize(self._revision)).keys
        self._freshness.check_now = self._is_due.set
        checker = start_background_task(self._run_checks(self._revision), "kvstore mirror")
        checker.add_done_callback(ignore_error)
        changes = self._call.engine.changes(*self._range, self._revision)
        try:
            async with aclosing(changes):
                while True:
                    received = await _next_unless_failed(changes, checker)
                    batch = await with_previous_values(replace(self._call), received)
                    yield batch
                    if batch:
                        self._owes_since_s = inf
                        self._revision = max(self._revision, batch[-1].revision)
                        self._keys += sum((change.value is not None) - (change.before is not None) for change in batch)
                        self._confirm_passed_checks()
        finally:
            cancel_from_anywhere(checker)

    async def _run_checks(self, revision: int) -> None:
        with self._feed.tracking(self._prefix, self._keys) as tracked:
            await self._check_repeatedly(revision, tracked)

    async def _check_repeatedly(self, revision: int, tracked: TrackedPrefix) -> None:
        summary = RangeSummary(revision, self._keys, 0)
        now_s = timers.clock_of(asyncio.get_running_loop())
        checked_s, stopped_s = self._clock.now_s(), self._stopped_s()
        while True:
            self._is_due.clear()
            next_s = now_s() + self._freshness.interval_s
            confirm = self.begin_check()
            checked = revision
            seen = max(self._revision, checked)
            self._call.reset_deadline()
            if (revision := await self._call.current_revision()) < seen:
                raise Compacted("The engine was restored to an earlier state.")
            if self._clock.now_s() > min(checked_s + self._freshness.interval_s, self._owes_since_s) + SILENCE_S:
                raise ReadFailed(f"Timeout: the watch could not be confirmed for {SILENCE_S:g} s.")
            if self._stopped_s() > stopped_s + SILENCE_S:  # That is long enough to have missed a restore.
                raise ReadFailed("This process was paused or busy, so the mirror is checking its keys again.")
            stopped_s = self._stopped_s()
            if revision > (after := max(self._revision, checked)):
                tracked.keys = self._keys
                changed_at = await self._feed.last_change(tracked, after, revision, self._freshness.interval_s / 2)
                if changed_at is None:
                    summary = await self._summarize(revision)
                elif changed_at > after:  # The stream must reach this revision, whatever its number of keys.
                    summary = RangeSummary(changed_at, self._keys, changed_at)
            self._checks.append((summary, confirm))
            self._confirm_passed_checks()
            checked_s = self._clock.now_s()
            if self._checks:
                self._owes_since_s = min(self._owes_since_s, checked_s)
            with suppress(TimeoutError):
                async with timers.timeout_at(next_s):
                    await self._is_due.wait()

    def _stopped_s(self) -> float:
        """Return a time that advances only while the event loop pauses or the machine is suspended."""
        return boot_time() - self._clock.now_s()

    def _confirm_passed_checks(self) -> None:
        checks, self._checks = self._checks, []
        # A summary has no trace of a key that was created, listed by the reader, and deleted again.
        is_past_listing = version_text(self._revision) >= self._freshness.listed_version
        for summary, confirm in checks:
            has_same_keys = is_past_listing and self._revision >= summary.newest and self._keys == summary.keys
            if self._revision >= summary.revision or has_same_keys:
                confirm()
            elif len(self._checks) < PENDING_CHECKS_MAX:
                self._checks.append((summary, confirm))

    async def _summarize(self, at: int) -> RangeSummary:
        call = self._scan_call
        call.reset_deadline()
        first, end = self._range
        if (summarize := optional_member(call.engine, lambda engine: engine.summarize)) is not None:
            return await call.retry_at_revision(summarize, first, end, at=at, known=self._revision)
        keys = newest = 0
        start: bytes | None = first
        while start is not None:
            call.reset_deadline()
            found = await call.retry_at_revision(call.engine.scan, start, end, LIST_LIMIT_MAX, at=at, with_values=False)
            keys += len(found.cells)
            newest = max([newest, *(cell.revision for cell in found.cells)])
            start = found.next
        return RangeSummary(at, keys, newest)


async def _next_unless_failed(changes: AsyncGenerator[list[Change]], checker: asyncio.Task[None]) -> list[Change]:
    """Wait for the next changes. Raise the checker's error as soon as it fails, because the stream may stay silent."""

    def interrupt(_: object) -> None:
        if is_waiting:
            wait.reschedule(-inf)

    if checker.done():
        checker.result()
    is_waiting = True
    checker.add_done_callback(interrupt)
    try:
        async with asyncio.timeout(None) as wait:
            return await anext(changes)
    except (TimeoutError, StopAsyncIteration) as error:
        if checker.done():
            checker.result()
        raise ReadFailed("The engine has ended the watch.") from error
    finally:
        is_waiting = False
        checker.remove_done_callback(interrupt)
