"""Watches: one node's part in them, as a replica and for its own watchers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from kvstore.cluster.protocol.messages import Respond
from kvstore.cluster.protocol.watch_messages import ChangeLogEntry, ListExpiringKeys, ReadChangeLog
from kvstore.cluster.watching.catch_up import missed_since
from kvstore.cluster.watching.change_log import ChangeLog
from kvstore.cluster.watching.events import Cursor, Event, Watcher, kind_of, purged, rank_of
from kvstore.cluster.watching.expiries import find_expiring
from kvstore.cluster.watching.feed import Feed
from kvstore.cluster.watching.peer_requests import BLIND_S, Asking

RESUMING_AT_ONCE = 16
KEYS_AT_ONCE = 16
"""Watchers for whom logs or keys are being read, and keys for each: all those of a node that died come together."""


class Watches:
    """One node's."""

    def __init__(self, asking: Asking, boot: int, purge_after_s: float) -> None:
        self.asking = asking
        self.purge_after_s = purge_after_s
        self.log = ChangeLog(asking.parts, boot)
        self.resuming = asyncio.Semaphore(RESUMING_AT_ONCE)
        self._feed: Feed | None = None

    def entered(self) -> None:
        """There is a new topology."""
        self.log.entered()
        if self._feed is not None and self._feed.why_over is None:
            self._feed.entered()

    def are_behind(self) -> bool:
        """Whether this node's watchers still depend on the replicas of an earlier epoch."""
        feed = self._feed
        return feed is not None and feed.why_over is None and feed.epoch < self.asking.parts.topology().epoch

    async def answer(self, request: ReadChangeLog | ListExpiringKeys, respond: Respond, token: int) -> None:
        """What a node with watchers asks."""
        if isinstance(request, ReadChangeLog):
            respond(token, await self.log.answer(request))
        else:
            respond(token, await find_expiring(self.asking.parts, request))

    async def begin(self, prefix: bytes, after: str, watcher: Watcher, timeout_s: float) -> Watch:
        """He is told of all that is written from now on. after: the last id that he has, if any. Raises Blind."""
        feed = self._feed
        if feed is None or feed.why_over is not None:
            feed = self._feed = Feed(self.asking)
            self.asking.parts.tasks.spawn(feed.run(), "feed watchers")
        await feed.include(prefix, timeout_s, resumes=bool(after))
        return Watch(self, feed, prefix, after, watcher)


class Watch:
    """One watcher's place in a feed, until close(). What he has missed is told among what happens meanwhile."""

    def __init__(self, watches: Watches, feed: Feed, prefix: bytes, after: str, watcher: Watcher) -> None:
        self._watches = watches
        self._feed = feed
        self._prefix = prefix
        self._watcher = watcher
        self.reset = watcher.reset
        self.end = watcher.end
        self.wants_values = watcher.wants_values
        self._after = after and str(Cursor.parse(after) or "0")
        """Stays his id until he has caught up."""
        self._ranks: dict[bytes, int] = {}
        """Of what he was told until then: a read may be ahead of the feed, or behind it."""
        feed.audience.add(prefix, self)

    def close(self) -> None:
        """Once."""
        self._feed.audience.remove(self._prefix, self)

    def id(self) -> str:
        """Of all that he was told so far."""
        return self._after or self._feed.id()

    def tell(self, event: Event) -> None:
        """See Watcher."""
        if self._ranks and rank_of(event.record) <= self._ranks.get(event.key, 0):
            return
        if self._after:
            self._ranks[event.key] = rank_of(event.record)
            event = event._replace(id=self._after)
        self._watcher.tell(event)

    async def catch_up(self, has_room: Callable[[], Awaitable[bool]]) -> None:
        """Tells the present state of each key that he has missed a change of, or a reset. Raises Blind.

        has_room(): waits until he has read what he was told; False where he has no use for the rest.
        """
        if not self._after:
            return
        if (missed := await self._missed()) is None:
            self.reset("what has happened since that id is not known")
        else:
            await self._tell_all(missed, has_room)
        self._after = ""
        asyncio.get_running_loop().call_later(2 * BLIND_S, self._ranks.clear)  # no feed is so far behind

    async def _missed(self) -> dict[bytes, list[ChangeLogEntry]] | None:
        watches = self._watches
        cursor = Cursor.parse(self._after)
        if cursor is None or cursor.expired_ms < watches.asking.now_ms() - 1000 * watches.purge_after_s:
            return None  # what has expired since may be gone without a trace
        async with watches.resuming:
            missed = await missed_since(watches.asking, cursor, self._prefix)
        if missed is not None:
            self._feed.expire_from(self._prefix, cursor.expired_ms)
        return missed

    async def _tell_all(
        self, missed: dict[bytes, list[ChangeLogEntry]], has_room: Callable[[], Awaitable[bool]]
    ) -> None:
        keys = list(missed)
        while keys and await has_room():
            async with self._watches.resuming:
                some = await self._watches.asking.first_that_fit(keys[:KEYS_AT_ONCE])
                del keys[: len(some)]
                found = await asyncio.gather(*map(self._watches.asking.read, some))
            for key, held in zip(some, found, strict=True):
                notes = missed.pop(key)
                record = held or purged(notes)
                if not missed:
                    self._after = self._feed.id()
                if (kind := kind_of(record, notes)) is not None:
                    self.tell(Event(key, kind, record, self._after))
