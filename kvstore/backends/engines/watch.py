"""Converts an engine's stream of changes to watch events, and resumes the stream after an outage.

An event id has the form `rREVISION[.KEY]-PREFIX-FINGERPRINT`. KEY is a digest of the event's key, and is present if
more events of the same revision follow. The last two parts let a resumed watch detect that the engine was restored (see
restore_detection.py). A saved id that lacks those parts is accepted without the check.
"""

import re
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import replace
from itertools import groupby

from kvstore.api.failures.outages import OUTAGES
from kvstore.backends.differences import Differences, KnownKeys
from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import BACKOFF, EngineCall, map_concurrently
from kvstore.backends.engines.engine import Change, Compacted, ComparesRanges
from kvstore.backends.engines.expiry import ExpiryTracker
from kvstore.backends.engines.mirrors.comparison import Comparison
from kvstore.backends.engines.mirrors.key_ranges import PrefixAtRevision
from kvstore.backends.engines.mirrors.marker_lease import MarkerLease, MarkerLeaseKeeper
from kvstore.backends.engines.mirrors.revision_feed import RevisionFeed
from kvstore.backends.engines.mirrors.watch_progress import CheckedChanges
from kvstore.backends.engines.restore_detection import PrefixFingerprint, read_fingerprint, with_previous_values
from kvstore.backends.events import Event, EventBatch, Freshness
from kvstore.scheduling import pauses, timers
from kvstore.storage.ballot import version_text

_EVENT_ID = re.compile(
    r"(?P<position>r(?P<revision>[1-9][0-9]{0,18})(?P<key>\.[0-9a-f]{12})?)"
    r"(-(?P<prefix>[0-9a-f]{6})-(?P<digest>[0-9a-f]{16}))?"
)
PROBE_TIMEOUT_S = 3.0
"""A watch that gets no response for this long before it opens its stream reports an outage."""


class _HistoryLost(Exception):
    """Raised when the engine's history differs from the history that the watch has followed, as after a restore."""


async def changes(
    call: EngineCall,
    prefix: bytes,
    after: str | None,
    with_values: bool,
    freshness: Freshness | None,
    feed: RevisionFeed,
) -> AsyncGenerator[EventBatch]:
    """Stream the changes to the keys with a prefix, as Store.changes() specifies."""
    with pauses.running_clock() as clock:
        call = replace(call, clock=clock)
        cursor = (
            _Cursor(call, prefix, with_values) if freshness is None else _MirrorCursor(call, prefix, freshness, feed)
        )
        is_reset = not await cursor.start(after)
        yield EventBatch((), is_reset, is_current=cursor.has_caught_up, compare=cursor.compare, boundaries="batches")
        reset: EventBatch | None = None
        has_failed = False
        is_stream_failing = False
        while True:
            try:
                await _current_revision(replace(call, timeout_s=min(call.timeout_s, PROBE_TIMEOUT_S)))
                if reset is not None:
                    await cursor.start(None)
                    yield reset
                    reset = None
                elif has_failed:
                    await cursor.verify()
                    if not is_stream_failing:  # If the stream itself failed, only a response on it ends the outage.
                        yield EventBatch(())
                is_stream_failing = True
                async with aclosing(cursor.open_stream()) as stream:
                    async for batch in stream:
                        is_stream_failing = False
                        call.reset_deadline()
                        yield EventBatch(await cursor.advance(batch), is_current=cursor.has_caught_up)
                        if expired := await cursor.overdue():
                            yield EventBatch(expired)
            except Compacted:
                reset = reset or EventBatch((), is_reset=True)
            except _HistoryLost:
                reset = EventBatch((), is_reset=True, reuses_versions=True)
            except OUTAGES as error:
                has_failed = True
                yield EventBatch((), error=error)
                await timers.sleep(BACKOFF.max_s)


class _Cursor:
    """The position of a watch in the engine's history."""

    def __init__(self, call: EngineCall, prefix: bytes, with_values: bool) -> None:
        self._call = call
        self._prefix = prefix
        self._with_values = with_values
        self._prefix_digest = layout.digest(prefix)[:6]
        self.revision = 0
        """The stream continues after this revision."""
        self._revision_at_start = 0
        self._fingerprint = PrefixFingerprint(0)
        self._resumed_at = ""
        """The revision and key part of the event id at which the watch resumed. Events up to that one are skipped."""
        self._expiries = ExpiryTracker(call, prefix, 0)

    @property
    def has_caught_up(self) -> bool:
        return self.revision >= self._revision_at_start

    async def start(self, after: str | None) -> bool:
        """Move the cursor to the event id `after`, or to the current revision if there is no id.

        If the id is invalid or its history is gone, move to the current revision and return False.
        """
        now = self._revision_at_start = await _current_revision(self._call)
        self._expiries = ExpiryTracker(self._call, self._prefix, now)
        if after and (parts := _EVENT_ID.fullmatch(after)):
            revision = int(parts["revision"])
            with suppress(Compacted, _HistoryLost):
                await self._check(revision, parts["digest"] if parts["prefix"] == self._prefix_digest else None)
                self.revision = revision - bool(parts["key"])
                self._resumed_at = parts["position"] + "-"
                return True
        self._fingerprint = await read_fingerprint(self._call, self._prefix, now)
        self.revision = self._fingerprint.revision
        self._resumed_at = ""
        return not after

    async def compare(self, known: KnownKeys) -> Differences | None:
        return None

    def open_stream(self) -> AsyncGenerator[list[Change]]:
        return self._call.engine.changes(*layout.key_range(self._prefix), self.revision)

    async def verify(self) -> None:
        """Check that the watch can resume. Raise _HistoryLost if the engine was restored, or Compacted if compacted."""
        await self._check(self._fingerprint.revision, self._fingerprint.digest)

    async def _check(self, revision: int, digest: str | None) -> None:
        if revision > await _current_revision(self._call):
            raise _HistoryLost
        found = await read_fingerprint(self._call, self._prefix, revision)
        if digest not in (None, found.digest):
            raise _HistoryLost
        self._fingerprint = found

    async def advance(self, batch: list[Change]) -> list[Event]:
        """Convert changes to events and move the cursor past them. The cursor does not move if the method raises."""
        call = self._call
        if call.on_invalid_key:
            for change in batch:
                if not (layout.is_visible(change.key) or change.key.startswith(layout.RESERVED)):
                    call.on_invalid_key(change.key, change.value is not None)
        visible = await with_previous_values(call, [change for change in batch if layout.is_visible(change.key)])
        deleted = [(change.revision, change.before) for change in visible if change.value is None]
        leased = {revision: before.lease for revision, before in deleted if before and before.lease}
        is_expiry = await map_concurrently(lambda at: call.retry(_is_expiry, call, at, leased[at]), leased)
        corrected = await self._expiries.observe(visible)
        events = []
        for revision, group in groupby(visible, lambda change: change.revision):
            revision_changes = list(group)
            self._fingerprint = self._fingerprint.after(revision, revision_changes)
            for change in revision_changes:
                key = "" if change is revision_changes[-1] else f".{layout.digest(change.key)[:12]}"
                event_id = f"r{revision}{key}-{self._prefix_digest}-{self._fingerprint.digest}"
                events.append(self._event(change, event_id, is_expiry.get(revision, False)))
        if batch:
            self.revision = batch[-1].revision
            self._fingerprint = self._fingerprint.after(self.revision, ())
        if events and self._resumed_at:
            delivered = (count for count, event in enumerate(events, 1) if event.id.startswith(self._resumed_at))
            events = events[next(delivered, 0) :]
            self._resumed_at = ""
        return [*filter(None, map(corrected, events))]

    async def overdue(self) -> list[Event]:
        """Return an event for each value that has expired although its lease has not ended."""
        if self._fingerprint.revision != self.revision:  # The watch has resumed in the middle of a revision.
            return []
        self._call.reset_deadline()
        event_id = f"r{self.revision}-{self._prefix_digest}-{self._fingerprint.digest}"
        return await self._expiries.overdue(self.revision, event_id)

    def _event(self, change: Change, event_id: str, is_expiry: bool) -> Event:
        key, value, revision, before = change
        if value is not None:
            return Event(key.decode(), "put", version_text(revision), value if self._with_values else None, event_id)
        if before and before.lease and is_expiry:
            return Event(key.decode(), "expire", version_text(before.revision), None, event_id)
        return Event(key.decode(), "delete", version_text(revision), None, event_id)


class _MirrorCursor(_Cursor):
    """A mirror starts a new watch after any failure, so it needs no fingerprint, and its event ids cannot resume."""

    def __init__(self, call: EngineCall, prefix: bytes, freshness: Freshness, feed: RevisionFeed) -> None:
        super().__init__(call, prefix, with_values=True)
        self._freshness = freshness
        self._feed = feed
        self._markers: MarkerLeaseKeeper | None = None

    async def start(self, after: str | None) -> bool:
        self.revision = await _current_revision(self._call)
        self._expiries = ExpiryTracker(self._call, self._prefix, self.revision)
        self._fingerprint = PrefixFingerprint(self.revision)
        if isinstance(engine := self._call.engine, ComparesRanges):
            origin = PrefixAtRevision(self._call, engine, self._prefix, self.revision)
            self._markers = MarkerLeaseKeeper(origin, self._freshness)
        return not after

    async def compare(self, known: KnownKeys) -> Differences | None:
        if (markers := self._markers) is None or not isinstance(known.history_proof, MarkerLease):
            return None
        markers.current = known.history_proof
        comparison = Comparison(markers.origin, known, known.history_proof)
        if (differences := await comparison.run()) is not None:
            self._expiries.start_from(comparison.metadata.values())
            markers.keys = comparison.keys
        return differences

    def open_stream(self) -> AsyncGenerator[list[Change]]:
        checked = CheckedChanges(self._call, self._prefix, self.revision, self._freshness, self._feed)
        if self._markers is None:
            return checked.stream()
        checked.begin_check = self._markers.begin_check
        return self._markers.follow(checked.stream())


async def _current_revision(call: EngineCall) -> int:
    call.reset_deadline()
    return await call.current_revision()


async def _is_expiry(call: EngineCall, revision: int, lease: int) -> bool:
    """Return whether a deletion was an expiry: a client removed an expired value, or the key's lease ended."""
    with suppress(Compacted):
        markers = (await call.engine.read([layout.DELETED], is_strong=False, at=revision)).cells
        if markers and markers[0].revision == revision:
            return markers[0].value == layout.EXPIRED
    return not await call.engine.left_s(lease)
