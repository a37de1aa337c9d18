"""Watches: one node's part in them, as a replica and for its own watchers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from kvstore.cluster.protocol.messages import Respond
from kvstore.cluster.protocol.watch_messages import ChangeLogEntry, ListExpiringKeys, ReadChangeLog
from kvstore.cluster.watching.catch_up import missed_since
from kvstore.cluster.watching.change_log import ChangeLog
from kvstore.cluster.watching.events import WatchCursor, WatchEvent, WatchSubscriber, kind_of, purged_tombstone, rank_of
from kvstore.cluster.watching.expiries import find_expiring
from kvstore.cluster.watching.feed import EventFeed
from kvstore.cluster.watching.peer_requests import UNAVAILABLE_AFTER_S, WatchRequester

RESUMING_AT_ONCE = 16
KEYS_AT_ONCE = 16
"""Watchers for whom logs or keys are being read, and keys for each: all those of a node that died come together."""


class WatchService:
    """One node's."""

    def __init__(self, requester: WatchRequester, boot_id: int, purge_after_s: float) -> None:
        self.requester = requester
        self.purge_after_s = purge_after_s
        self.log = ChangeLog(requester.services, boot_id)
        self.resuming = asyncio.Semaphore(RESUMING_AT_ONCE)
        self._feed: EventFeed | None = None

    def on_topology_changed(self) -> None:
        """There is a new topology."""
        self.log.on_topology_changed()
        if self._feed is not None and self._feed.stop_reason is None:
            self._feed.on_topology_changed()

    def needs_previous_epoch(self) -> bool:
        """Whether this node's watchers still depend on the replicas of an earlier epoch."""
        feed = self._feed
        return feed is not None and feed.stop_reason is None and feed.epoch < self.requester.services.topology().epoch

    async def handle(self, request: ReadChangeLog | ListExpiringKeys, respond: Respond, token: int) -> None:
        """What a node with watchers asks."""
        if isinstance(request, ReadChangeLog):
            respond(token, await self.log.read(request))
        else:
            respond(token, await find_expiring(self.requester.services, request))

    async def subscribe(
        self, prefix: bytes, after: str, subscriber: WatchSubscriber, timeout_s: float
    ) -> WatchSubscription:
        """He is told of all that is written from now on. after: the last id that he has, if any. Raises Blind."""
        feed = self._feed
        if feed is None or feed.stop_reason is not None:
            feed = self._feed = EventFeed(self.requester)
            self.requester.services.tasks.spawn(feed.run(), "feed watchers")
        await feed.include(prefix, timeout_s, resumes=bool(after))
        return WatchSubscription(self, feed, prefix, after, subscriber)


class WatchSubscription:
    """One watcher's place in a feed, until close(). What he has missed is told among what happens meanwhile."""

    def __init__(
        self, service: WatchService, feed: EventFeed, prefix: bytes, after: str, subscriber: WatchSubscriber
    ) -> None:
        self._service = service
        self._feed = feed
        self._prefix = prefix
        self._subscriber = subscriber
        self.reset = subscriber.reset
        self.end = subscriber.end
        self.wants_values = subscriber.wants_values
        self._after = after and str(WatchCursor.parse(after) or "0")
        """Stays his id until he has caught up."""
        self._ranks: dict[bytes, int] = {}
        """Of what he was told until then: a read may be ahead of the feed, or behind it."""
        feed.subscribers.add(prefix, self)

    def close(self) -> None:
        """Once."""
        self._feed.subscribers.remove(self._prefix, self)

    def id(self) -> str:
        """Of all that he was told so far."""
        return self._after or self._feed.id()

    def on_event(self, event: WatchEvent) -> None:
        """See Watcher."""
        if self._ranks and rank_of(event.record) <= self._ranks.get(event.key, 0):
            return
        if self._after:
            self._ranks[event.key] = rank_of(event.record)
            event = event._replace(id=self._after)
        self._subscriber.on_event(event)

    async def catch_up(self, wait_for_capacity: Callable[[], Awaitable[bool]]) -> None:
        """Tells the present state of each key that he has missed a change of, or a reset. Raises Blind.

        has_room(): waits until he has read what he was told; False where he has no use for the rest.
        """
        if not self._after:
            return
        if (missed := await self._find_missed()) is None:
            self.reset("what has happened since that id is not known")
        else:
            await self._send_missed(missed, wait_for_capacity)
        self._after = ""
        asyncio.get_running_loop().call_later(2 * UNAVAILABLE_AFTER_S, self._ranks.clear)  # no feed is so far behind

    async def _find_missed(self) -> dict[bytes, list[ChangeLogEntry]] | None:
        service = self._service
        cursor = WatchCursor.parse(self._after)
        if cursor is None or cursor.expired_ms < service.requester.now_ms() - 1000 * service.purge_after_s:
            return None  # what has expired since may be gone without a trace
        async with service.resuming:
            missed = await missed_since(service.requester, cursor, self._prefix)
        if missed is not None:
            self._feed.expire_from(self._prefix, cursor.expired_ms)
        return missed

    async def _send_missed(
        self, missed: dict[bytes, list[ChangeLogEntry]], wait_for_capacity: Callable[[], Awaitable[bool]]
    ) -> None:
        keys = list(missed)
        while keys and await wait_for_capacity():
            async with self._service.resuming:
                chunk = await self._service.requester.first_that_fit(keys[:KEYS_AT_ONCE])
                del keys[: len(chunk)]
                found = await asyncio.gather(*map(self._service.requester.read, chunk))
            for key, stored in zip(chunk, found, strict=True):
                entries = missed.pop(key)
                record = stored or purged_tombstone(entries)
                if not missed:
                    self._after = self._feed.id()
                if (kind := kind_of(record, entries)) is not None:
                    self.on_event(WatchEvent(key, kind, record, self._after))
