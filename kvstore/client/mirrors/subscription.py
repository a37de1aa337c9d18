"""Turns the events of one watch into the contents of a mirror, and decides when readers may see them.

New contents stay hidden until their first confirmation, because an earlier event can be older than the listing.
"""

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Protocol

from kvstore.backends.events import Confirm, EventBatch
from kvstore.backends.store import StoreOpener
from kvstore.client.mirrors import forks
from kvstore.client.mirrors.contents import Change, Contents
from kvstore.client.mirrors.fallbacks import Fallbacks
from kvstore.client.mirrors.state import MirrorSettings, MirrorState
from kvstore.client.watches.outage import Outage
from kvstore.client.watches.watched_keys import WatchedKeys
from kvstore.errors import TooLarge, Unavailable
from kvstore.scheduling.tasks import close_stream

INTERVAL_SHARE = 0.4
"""The fraction of its bound after which a mirror is checked again. One check may thus fail without any harm."""
INTERVAL_S_MAX = 1.0
"""The interval of a mirror with a long bound or without one, which keeps its age meaningful."""


class Subscriber(Protocol):
    """Holds the state that readers see, which outlasts each watch."""

    settings: MirrorSettings
    state: MirrorState
    history_proof: object
    """Comes from the watch that has published `state.values`. It is None for a saved or inherited state."""
    revision: object | None
    """Is None while `state.values` is changed in place, and a new object afterwards."""
    fallbacks: Fallbacks
    now_s: Callable[[], float]

    def begin_check(self) -> Confirm:
        """Return a function to call once `state.values` has every strong write that is acknowledged by now."""

    def report(self, changes: list[Change]) -> None:
        """Take note of changes that `state.values` already has."""


class Subscription:
    """One watch of a mirror. It is the Freshness of its stream."""

    wants_intents = False

    def __init__(self, open_store: StoreOpener, subscriber: Subscriber) -> None:
        self._open_store = open_store
        self._subscriber = subscriber
        settings = subscriber.settings
        self._contents = Contents(settings.prefix, settings.bytes_max)
        self.interval_s = min(INTERVAL_SHARE * settings.bound_s, INTERVAL_S_MAX)
        self.check_now: Callable[[], None] = lambda: None
        self.listed_version = ""
        self.history_proof: object = None
        self.versions: Callable[[], dict[str, str]] = dict
        self.has_begun = False
        self.listed_s = inf
        """When the listing finished, or infinity before that and after the end of the watch."""
        self._has_published = False
        self._has_ended = False

    @property
    def size_bytes(self) -> int:
        return self._contents.size_bytes

    async def run(self) -> None:
        """Load the prefix and apply its changes, until the watch fails or the prefix must be loaded again."""
        subscriber, contents = self._subscriber, self._contents
        prefix = subscriber.settings.prefix
        no_outage = Outage(prefix, limit_s=0)
        keys = WatchedKeys(self._open_store, prefix, no_outage, values=True, is_one_key=False, snapshot=False)
        self.versions = keys.versions_by_suffix
        known = contents.start_from(subscriber.state.values, subscriber.history_proof)
        batches = keys.batches(None, initial=True, freshness=self, known=known)
        try:
            async for batch in batches:
                self.has_begun = True
                if batch.is_reset:
                    raise Unavailable("The watch may have missed changes.")
                if is_listing := self.listed_s == inf:
                    versions = (event.version for event in batch.events if event.kind == "put")
                    self.listed_version = max([self.listed_version, *versions])
                await self._apply(batch, is_listing=is_listing)
                if batch.is_current:
                    self.listed_s = subscriber.now_s()
        except TooLarge:
            if not self._has_published:  # Otherwise, the rest of a transaction may free the space.
                raise
        finally:
            self.end()
            await close_stream(batches)

    async def _apply(self, batch: EventBatch, *, is_listing: bool) -> None:
        subscriber, contents = self._subscriber, self._contents
        for event in batch.events:
            if contents.values is not subscriber.state.values:
                contents.apply(event)
                continue
            with forks.GUARD:
                subscriber.revision = None
                try:
                    key, old, new = contents.apply(event, subscriber.fallbacks.record)
                finally:
                    subscriber.revision = object()
                if old is not new:
                    subscriber.report([(key, old, new)])

    def end(self) -> None:
        """Ignore the checks that are still under way."""
        self._has_ended = True
        self.listed_s = inf

    def begin_check(self) -> Confirm:
        return partial(self._confirm, self._subscriber.begin_check())

    def _confirm(self, confirm: Confirm) -> None:
        if not self._has_ended:
            with forks.GUARD:
                self._publish()
            confirm()

    def _publish(self) -> None:
        subscriber, contents = self._subscriber, self._contents
        if contents.values is not subscriber.state.values:
            changes = contents.take_over_from(subscriber.state.values) if subscriber.state.has_loaded else []
            subscriber.fallbacks.record(changes)
            subscriber.history_proof = None
            subscriber.state.values = contents.values
            self._has_published = True
            subscriber.report(changes)
        subscriber.history_proof = self.history_proof
