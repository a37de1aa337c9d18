"""Turns a backend's event stream into the ordered, unique events that a watch delivers.

A backend's event stream can repeat events, deliver them late, or report that it has missed some. A watch remembers the
version of each key under its prefix. It uses these versions to drop duplicate and outdated events, and to report the
differences from a fresh listing after events were missed.

A resumed watch does not know the keys that the application has. It lists the prefix and then opens its stream, so once
the stream has caught up, each of those keys has been listed or has had an event. A reset before that ends the watch.

A key that a snapshot lacks has no version to compare with, although the stream may still hold an older put of it. On a
file or an engine, the snapshot's last version identifies such puts. On a cluster, the watch resumes from its position
before the snapshot, which makes a node send the current state of each key that has changed since.
"""

import logging
from collections import OrderedDict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from functools import partial

from msgspec.structs import replace

from kvstore.api.failures.outages import READ_OUTAGES
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends import snapshots
from kvstore.backends.differences import Compare, KnownKeys, KnownValue, compare_with_listing
from kvstore.backends.events import Event, EventBatch, Freshness
from kvstore.backends.store import CallOptions, Store, StoreOpener
from kvstore.client.watches.outage import Outage
from kvstore.errors import ConditionFailed
from kvstore.process.redaction import redact_key
from kvstore.scheduling import pauses, timers
from kvstore.storage.ballot import version_text
from kvstore.values import Entry

_STRONG = CallOptions("strong", ignores_policy_r=True)
DELETED_KEYS_MAX = 100_000
"""How many deleted keys a watch remembers, in order to drop late put events for those keys.

A node's change log has fewer entries than this, so puts older than these deletions can no longer arrive.
"""
NO_ID = "0"
"""The id of a watch event that came from listing the keys. No watch can resume from it."""
RETRY_S = 0.2
"""The pause before a watch retries a listing that failed during an outage."""
log = logging.getLogger("kvstore.client")


class WatchedKeys:
    """Tracks the version of each key under a prefix, and turns a backend's event stream into ordered, unique events."""

    def __init__(
        self, open_store: StoreOpener, prefix: str, outage: Outage, *, values: bool, is_one_key: bool, snapshot: bool
    ) -> None:
        """With `is_one_key`, `prefix` is the only key to watch, and the longer keys in the stream are dropped."""
        self._is_one_key = is_one_key
        self._open_store = open_store
        self._prefix = prefix
        self._values = values
        self.outage = outage
        self._present: dict[str, str] = {}
        """The latest known version of each key that exists."""
        self._unchanged: dict[str, KnownValue] = {}
        """The keys of the reader's earlier copy that have had no event. They are not repeated in `_present`."""
        self._deleted: OrderedDict[str, str] = OrderedDict()
        """The version of each recent deletion, oldest first."""
        self._unreported: dict[str, str] = {}
        """The versions of the keys that existed when the watch resumed. The application may not have seen them yet."""
        self._was_reset = False
        self._wants_snapshot = snapshot
        self._snapshot_version: str | None = None
        """The last version before the latest snapshot. It is "" on a cluster, and None if there was no snapshot."""

    async def batches(
        self, after: str | None, initial: bool, freshness: Freshness | None = None, known: KnownKeys | None = None
    ) -> AsyncGenerator[EventBatch]:
        """Yield an empty batch once the watch has started, and then each batch with new or missed events.

        With `initial`, the last batch of the initial state has `is_current` set. With `known`, the initial state has
        only the differences from that copy, and the reader must stop at the first reset.
        """
        store = await self._open_store()
        if self._is_one_key:  # A stream and a listing hide a key that the token may not read, whereas a read fails.
            await store.exists(self._prefix, _STRONG)
        if is_catching_up := bool(after):
            self._unreported = await self._listed_versions(store)
        changes = store.changes(self._prefix, after, with_values=self._values, freshness=freshness)
        try:
            batch = await anext(changes)
            if not (initial or after):
                self._present = await self._listed_versions(store)
            yield EventBatch((), boundaries=batch.boundaries)
            while True:
                if is_catching_up and batch.is_reset:
                    raise _position_lost()
                is_catching_up &= not batch.is_current
                events = [] if initial else await self._filter_new(store, batch.events)
                if batch.is_reset:
                    self._was_reset = True
                    log.warning(
                        "the watch of %s may have missed changes, and reads the prefix again", redact_key(self._prefix)
                    )
                if events or batch.is_reset or batch.intents:
                    yield EventBatch(events, batch.is_reset, intents=batch.intents)
                if initial and known is not None and known.values:
                    yield EventBatch(await self._differences(store, known, batch.compare), is_current=True)
                elif initial or batch.is_reset:
                    async for page in self._initial_state(store) if initial else self._missed(store, batch):
                        yield page
                    if self._snapshot_version == "":
                        await changes.aclose()
                        changes = self._resume_after_snapshot(store, batch.id)
                batch = await self._next_batch(changes)
                initial = False
        finally:
            self.outage.cancel_warning()
            await changes.aclose()

    def versions_by_suffix(self) -> dict[str, str]:
        versions = {key: known.version for key, known in self._unchanged.items()} | self._present
        return {key.removeprefix(self._prefix): version for key, version in versions.items()}

    async def _listed_versions(self, store: Store) -> dict[str, str]:
        pages = self._pages(store, with_values=False, retry=False)
        return {entry.key: entry.version async for entries in pages for entry in entries}

    async def _initial_state(self, store: Store) -> AsyncIterator[EventBatch]:
        """Yield the existing keys. Each page is held back until it is known whether more keys follow."""
        previous: list[Event] = []
        async for events in self._relist(store, reports_all=False):
            if events and previous:
                yield EventBatch(previous)
            previous = events or previous
        yield EventBatch(previous, is_current=True)

    async def _differences(self, store: Store, known: KnownKeys, compare: Compare | None) -> list[Event]:
        """Return the events that bring a copy up to date. Those that free space come first, because of its limit."""

        def growth(entry: Entry) -> int:
            old = known.values.get(entry.key)
            return 1 if old is None else len(entry.value or b"") - len(old.value)

        found = None if compare is None else await pauses.repeat_if_paused(partial(compare, known))
        if found is None:
            async with aclosing(self._pages(store, with_values=True, retry=True)) as pages:
                found = await compare_with_listing(known, pages)
        self._unchanged = dict(known.values)
        # These versions are not remembered, because a restored store may write the keys again with lower ones.
        events = [Event(key, "delete", self._unchanged.pop(key).version, None, NO_ID) for key in found.removed]
        # An empty key stands for the prefix of a namespace, which lies outside it.
        changed = sorted((entry for entry in found.changed if entry.key), key=growth)
        return events + [self._remember(Event(each.key, "put", each.version, each.value, NO_ID)) for each in changed]

    async def _missed(self, store: Store, reset: EventBatch) -> AsyncIterator[EventBatch]:
        async for events in self._relist(store, reports_all=reset.reuses_versions):
            if events:
                yield EventBatch(events)

    async def _next_batch(self, changes: AsyncIterator[EventBatch]) -> EventBatch:
        """Wait for the backend's next batch of events. Raise Unavailable if an outage exceeds its limit."""
        while (batch := await self.outage.within_limit(anext(changes))).error is not None:
            self.outage.failed(batch.error)
        self.outage.succeeded()
        return batch

    async def _filter_new(self, store: Store, events: Iterable[Event]) -> list[Event]:
        """Return the events that are newer than the known version of their key, and remember their versions."""
        new = []
        for event in events:
            key = event.key
            if self._is_one_key and key != self._prefix:
                continue
            if key in self._unchanged:
                self._present[key] = self._unchanged.pop(key).version
            is_deleted = event.kind != "put"
            known = (self._deleted[key], True) if key in self._deleted else (self._present.get(key, ""), False)
            # After a reset, the deletion that is remembered may belong to a history that the store has lost.
            may_be_back = self._was_reset and key in self._deleted and not is_deleted
            if self._snapshot_version is not None and not is_deleted and event.version <= self._snapshot_version:
                continue
            repeats_snapshot = self._snapshot_version is not None and is_deleted and key not in self._present
            if _rank(event) > known or (may_be_back and await self._is_stored(store, event)):
                self._remember(event)
                if not repeats_snapshot:
                    new.append(event)
        return new

    async def _is_stored(self, store: Store, event: Event) -> bool:
        page = await self._with_retries(partial(store.page, event.key, None, 1, _STRONG))
        return any((entry.key, entry.version) == (event.key, event.version) for entry in page.entries)

    def _remember(self, event: Event) -> Event:
        for versions in (self._present, self._unchanged, self._deleted, self._unreported):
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
        pages = (
            self._snapshot(store) if self._wants_snapshot else self._pages(store, with_values=self._values, retry=True)
        )
        async for entries in pages:
            for entry in entries:
                missing.pop(entry.key, None)
            changed = [entry for entry in entries if reports_all or entry.version != self._present.get(entry.key)]
            yield [self._remember(Event(entry.key, "put", entry.version, entry.value, NO_ID)) for entry in changed]
        yield [self._remember(Event(key, "delete", version, None, NO_ID)) for key, version in missing.items()]
        if reports_all:
            self._deleted.clear()

    async def _snapshot(self, store: Store) -> AsyncIterator[Sequence[Entry]]:
        """Yield the watched keys at one moment, as a single page."""
        listed = snapshots.MemorySink()
        limit = 1 if self._is_one_key else None
        options = CallOptions(with_values=self._values, ignores_policy_r=True)
        version = await self._with_retries(partial(snapshots.scan, store, self._prefix, None, limit, options, listed))
        self._snapshot_version = "" if version is None else version_text(version)
        yield [entry for entry in listed.entries if not self._is_one_key or entry.key == self._prefix]

    async def _resume_after_snapshot(self, store: Store, event_id: str) -> AsyncGenerator[EventBatch]:
        """Stream a cluster's changes from before a snapshot on, without any state that is older than the snapshot.

        While a node catches up, a delayed event of a key can precede the key's current state. All events are therefore
        held back until the node has caught up, and only the newest one of each key is kept.
        """

        async def start() -> tuple[AsyncGenerator[EventBatch], EventBatch]:
            changes = store.changes(self._prefix, event_id, with_values=self._values)
            return changes, await anext(changes)

        changes, batch = await self._with_retries(start)
        async with aclosing(changes):
            newest: dict[str, Event] = {}
            while not batch.is_reset:
                for event in batch.events:
                    if _rank(event) >= _rank(newest.get(event.key, event)):
                        newest[event.key] = event
                if batch.is_current:
                    # The events have changed their order, so only the id from before all of them is safe to resume at.
                    batch = replace(batch, events=[replace(event, id=event_id) for event in newest.values()])
                    break
                yield replace(batch, events=())
                batch = await anext(changes)
            else:
                batch = replace(batch, events=())
            yield batch
            async for batch in changes:
                yield batch

    async def _pages(self, store: Store, *, with_values: bool, retry: bool) -> AsyncGenerator[tuple[Entry, ...]]:
        after = None
        limit = 1 if self._is_one_key else LIST_LIMIT_MAX
        while True:
            read = partial(store.page, self._prefix, after, limit, replace(_STRONG, with_values=with_values))
            page = await (self._with_retries(read) if retry else pauses.repeat_if_paused(read))
            if self._is_one_key and page.entries:  # A key sorts before all longer keys that start with it.
                yield page.entries if page.entries[0].key == self._prefix else ()
                return
            yield page.entries
            if (after := page.next) is None:
                return

    async def _with_retries[T](self, read: Callable[[], Awaitable[T]]) -> T:
        async def attempt() -> tuple[T] | None:
            try:
                return (await pauses.repeat_if_paused(read),)
            except READ_OUTAGES as error:
                self.outage.failed(error)
                await timers.sleep(RETRY_S)
                return None

        while (result := await self.outage.within_limit(attempt())) is None:
            pass
        self.outage.succeeded()
        return result[0]


def _position_lost() -> ConditionFailed:
    detail = (
        "Position lost: the store cannot tell what has changed since the event id at which the watch resumed. Discard "
        "your copy of the keys, and start a watch with initial=True (--initial) instead of the id."
    )
    return ConditionFailed(detail, code="position-lost")


def _rank(event: Event) -> tuple[str, bool]:
    """Return the place of an event in the history of its key. An expiry has the version of the value that it ends."""
    return event.version, event.kind != "put"
