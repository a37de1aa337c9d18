"""The watch of an atomic mirror, which replaces the readers' state with a new dict for each set of whole transactions.

The streams of a file and of an engine have the order of the commits. On a cluster, held_changes.py finds the sets. If
it cannot, as under constant writes to nodes that report no intents, a snapshot listing provides a whole state.
"""

from collections import deque
from functools import partial
from math import inf

from kvstore.backends import snapshots
from kvstore.backends.events import Boundaries, Confirm, Event, EventBatch
from kvstore.backends.store import CallOptions, StoreOpener
from kvstore.client.mirrors import forks
from kvstore.client.mirrors.contents import BYTES_MAX
from kvstore.client.mirrors.held_changes import HeldChanges, Position
from kvstore.client.mirrors.subscription import INTERVAL_SHARE, Subscriber, Subscription
from kvstore.errors import Unavailable
from kvstore.scheduling import timers

CHECK_PAUSE_S_MAX = 0.1
"""The pause between the additional checks that held events need. It limits the requests under constant writes."""
STALLED_CHECKS = 6
"""A mirror is stalled if this many checks, one after the other, do not reduce its age. It normally needs three."""
STALLED_S_MAX = 2.0
"""A stalled mirror waits this long for a snapshot listing if its bound allows, because a listing delays writers."""
INTENTS_MAX = 100_000
"""The notice of a failed transaction may stay until its key changes. A watch with this many notices starts again."""


class AtomicSubscription(Subscription):
    wants_intents = True

    def __init__(self, open_store: StoreOpener, subscriber: Subscriber) -> None:
        super().__init__(open_store, subscriber)
        self._held = HeldChanges()
        self._boundaries: Boundaries = "unknown"
        self._waiting: deque[tuple[int, Confirm]] = deque()
        """The checks that the backend has confirmed, each with the number of events that must be released first."""
        self._fruitless_checks = 0
        self._counted_s = -inf
        """When the last fruitless check ended. Checks that overlap it do not count."""
        self._listing_due_s = inf
        self._checked: Position | None = None
        """Where the latest check began."""
        self._is_pausing = False

    @property
    def size_bytes(self) -> int:
        return super().size_bytes + self._held.merged_bytes

    async def _apply(self, batch: EventBatch, *, is_listing: bool) -> None:
        held, bytes_max = self._held, self._subscriber.settings.bytes_max
        if batch.boundaries != "unknown":
            self._boundaries = batch.boundaries
        held.add(batch.events, batch.intents)
        spare_bytes = max(bytes_max, BYTES_MAX)  # The rest of a transaction may free space again.
        if batch.events and (is_listing or self._boundaries != "intents" or held.event_bytes > spare_bytes):
            held.merge()
        if held.merged_bytes > bytes_max + spare_bytes:
            raise self._contents.too_large()
        if held.intent_count > INTENTS_MAX:
            raise Unavailable("The mirror has too many notices of transactions that it has not seen commit.")
        if self._boundaries == "batches" and held.released >= 0:
            self._show(held.release_all())
        elif self._is_stalled():
            await self._show_snapshot()
        self._check_if_needed()

    def begin_check(self) -> Confirm:
        self._checked = self._held.position
        return partial(self._release, self._checked, self._subscriber.now_s(), self._subscriber.begin_check())

    def _release(self, began: Position, began_s: float, confirm: Confirm) -> None:
        if self._has_ended:
            return
        held = self._held
        self._waiting.append((held.position.events, confirm))
        if began_s >= self._counted_s:
            self._count_check(began_s)
        if (events := held.release_all() if self._is_ordered else held.release_whole(began)) is not None:
            self._show(events)
        self._check_if_needed()

    @property
    def _is_ordered(self) -> bool:
        return self._boundaries in ("batches", "checks")

    def _show(self, events: list[Event]) -> None:
        if events:
            try:
                self._contents.apply_together(events)
            except BaseException:
                self.end()  # Later events must not be shown without these.
                raise
        with forks.GUARD:
            self._publish()
        while self._waiting and self._waiting[0][0] <= self._held.released:
            self._waiting.popleft()[1]()
            self._fruitless_checks = 0

    def _check_if_needed(self) -> None:
        if self._is_ordered or self._is_pausing or self._has_ended:
            return
        if self._held.is_waiting and self._checked not in (None, self._held.position):
            self._is_pausing = True
            timers.call_later(min(self.interval_s / 5, CHECK_PAUSE_S_MAX), self._end_pause)
            self.check_now()

    def _end_pause(self) -> None:
        self._is_pausing = False
        self._check_if_needed()

    def _count_check(self, began_s: float) -> None:
        """Count a check as fruitless, until the mirror's age is reduced."""
        if not self._fruitless_checks:
            self._listing_due_s = began_s + min(INTERVAL_SHARE * self._subscriber.settings.bound_s, STALLED_S_MAX)
        self._fruitless_checks += 1
        self._counted_s = self._subscriber.now_s()

    def _is_stalled(self) -> bool:
        if self._boundaries == "unknown" and self._held.released < 0:  # The application may be waiting to start.
            return self._fruitless_checks > 0
        needed = STALLED_CHECKS if self._boundaries == "intents" else 1
        return self._fruitless_checks >= needed and self._subscriber.now_s() >= self._listing_due_s

    async def _show_snapshot(self) -> None:
        """Show a snapshot listing. The stream is not read meanwhile, so no held event is newer than the listing."""
        confirm = self._subscriber.begin_check()
        listed = snapshots.MemorySink()
        store = await self._open_store()
        options = CallOptions(with_values=True, ignores_policy_r=True)
        await snapshots.scan(store, self._subscriber.settings.prefix, None, None, options, listed)
        if self._has_ended:
            return
        unlisted = self._contents.values.copy()
        events = [
            Event(entry.key, "put", entry.version, entry.value)
            for entry in listed.entries
            if (old := unlisted.pop(entry.key, None)) is None
            or (old.version, old.value) != (entry.version, entry.value)
        ]
        self._held.release_all()
        self._waiting.append((0, confirm))
        self._show(events + [Event(key, "delete", old.version) for key, old in unlisted.items()])
