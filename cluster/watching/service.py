"""The entry point for watches on a node: starts and resumes watches, and serves the change log to peers."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from kvstore.cluster.coordination.reading.listing import ListFunction
from kvstore.cluster.protocol.messages.replication import PeerResult, Respond
from kvstore.cluster.protocol.messages.watches import (
    ChangeLogEntry,
    ListExpiringKeys,
    ReadChangeLog,
    ReadWatchProgress,
    WatchProgress,
)
from kvstore.cluster.runtime.ballot_clock import CLOCK_JUMP_MS
from kvstore.cluster.watching.catch_up import missed_since
from kvstore.cluster.watching.change_log import ChangeLog
from kvstore.cluster.watching.events import (
    CountingSubscriber,
    WatchCursor,
    WatchEvent,
    WatchSubscriber,
    kind_of,
    purged_tombstone,
    rank_of,
)
from kvstore.cluster.watching.expiries import find_expiring
from kvstore.cluster.watching.feed import EventFeed
from kvstore.cluster.watching.peer_requests import UNAVAILABLE_AFTER_S, WatchRequester
from kvstore.cluster.watching.prefix_cache import PrefixCaches
from kvstore.cluster.watching.progress import OnProgress, ProgressRounds

RESUMING_AT_ONCE = 16
"""The maximum number of resuming watches that read logs or keys at the same time.

The limit is needed because all the clients of a failed node reconnect together.
"""
KEYS_AT_ONCE = 16
"""The maximum number of keys that one resuming watch reads at the same time."""


class WatchService:
    """Owns a node's change log and event feed, and creates the subscriptions for its clients' watches."""

    def __init__(self, requester: WatchRequester, list_page: ListFunction, boot_id: int, purge_after_s: float) -> None:
        self.requester = requester
        self.purge_after_s = purge_after_s
        self.log = ChangeLog(requester.services, boot_id)
        requester.services.context.ballots.on_set_back = self.log.on_clock_set_back
        self.resuming = asyncio.Semaphore(RESUMING_AT_ONCE)
        self.caches = PrefixCaches(requester, list_page, self.subscribe_with_progress, self.request_progress)
        self._feed: EventFeed | None = None
        self._progress: ProgressRounds | None = None

    def on_topology_changed(self) -> None:
        """Notify the change log and the running event feed that the cluster has a new topology."""
        self.log.on_topology_changed()
        if (feed := self._running_feed()) is not None:
            feed.tailer.advance()
        if self._progress is not None:
            self._progress.on_topology_changed()

    def needs_previous_epoch(self) -> bool:
        """Return True if this node's watches still depend on the replicas of an earlier topology epoch."""
        feed = self._running_feed()
        return feed is not None and feed.tailer.topology.epoch < self.requester.services.topology().epoch

    def _running_feed(self) -> EventFeed | None:
        return self._feed if self._feed is not None and self._feed.stop_reason is None else None

    async def handle(self, request: ReadChangeLog | ListExpiringKeys, respond: Respond, token: int) -> None:
        """Reply to a node that requests this replica's change log or expiring keys for its watches."""
        if isinstance(request, ReadChangeLog):
            respond(token, await self.log.read(request))
        else:
            respond(token, await find_expiring(self.requester.services, request))

    async def subscribe(
        self, prefix: bytes, after: str, subscriber: WatchSubscriber, timeout_s: float
    ) -> WatchSubscription:
        """Start a watch that sends `subscriber` an event for every later change under `prefix`.

        `after` is the last event id that the client received, or empty for a new watch. Raises WatchUnavailable if this
        node cannot serve a watch.
        """
        if (feed := self._running_feed()) is None:
            feed = self._feed = EventFeed(self.requester)
            self._progress = ProgressRounds(self.requester, feed)
            self.requester.services.tasks.spawn(feed.run(), "run the watch event feed")
        await feed.include(prefix, timeout_s, resumes=bool(after))
        return WatchSubscription(self, feed, prefix, after, subscriber)

    async def subscribe_with_progress(
        self,
        prefix: bytes,
        watch_id: str,
        subscriber: CountingSubscriber,
        timeout_s: float,
        scan_wait_s: float | None = None,
    ) -> WatchSubscription:
        """Start a new watch like subscribe(), and accept progress requests for it under an id that is never reused.

        After `scan_wait_s`, return although the subscription's `first_scan` is still running.
        """
        subscription = await self.subscribe(prefix, "", subscriber, timeout_s)
        assert self._progress is not None
        subscription.on_close = partial(self._progress.remove, watch_id)
        try:
            subscription.first_scan = await self._progress.add(watch_id, prefix, subscriber, scan_wait_s)
        except BaseException:
            subscription.close()
            raise
        return subscription

    def request_progress(self, node_id: int, watch_ids: list[str], on_progress: OnProgress) -> None:
        """Pass a progress request to the node that serves the watches. Behind a proxy, that is often another node."""
        services = self.requester.services

        def on_reply(_: int, reply: PeerResult) -> None:
            on_progress(reply.events if isinstance(reply, WatchProgress) else [None] * len(watch_ids))

        if node_id == services.node_id and self._progress is not None:
            self._progress.request(watch_ids, on_progress)
        elif node_id != services.node_id and services.context.transport.is_alive(node_id):
            services.context.transport.send(node_id, ReadWatchProgress(watch_ids), on_reply)
        else:
            on_progress([None] * len(watch_ids))

    def handle_progress_request(self, request: ReadWatchProgress, respond: Respond, token: int) -> None:
        own_id = self.requester.services.node_id
        self.request_progress(own_id, request.watch_ids, lambda events: respond(token, WatchProgress(events)))


class WatchSubscription:
    """Connects one watch subscriber to the node's event feed until close() is called.

    When a watch resumes, the changes that it missed are interleaved with live events.
    """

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
        """The event id from which the watch resumes.

        Until the subscriber has caught up, every event carries this id, so that another resume misses nothing.
        """
        self._ranks: dict[bytes, int] = {}
        """For each key, the rank (see events.py) of the last event sent while a resumed watch catches up.

        The ranks keep a key's events in order, because a read for a missed change may be ahead of the live events or
        behind them.
        """
        self.first_scan: asyncio.Task[None] | None = None
        self.on_close: Callable[[], None] = lambda: None
        feed.subscribers.add(prefix, self)

    def close(self) -> None:
        """Unsubscribe from the event feed. This method must be called only once."""
        self._feed.subscribers.remove(self._prefix, self)
        self.on_close()

    def id(self) -> str:
        """Return the event id that covers all the events sent to this subscriber so far."""
        return self._after or self._feed.id()

    def expired_until_ms(self) -> int:
        return self._feed.expiries.done_ms

    def on_event(self, event: WatchEvent) -> None:
        """Pass an event to the subscriber, unless resuming already sent it this state of the key or a newer one."""
        if self._ranks and rank_of(event.record) <= self._ranks.get(event.key, 0):
            return
        if self._after:
            self._ranks[event.key] = rank_of(event.record)
            event = event._replace(id=self._after)
        self._subscriber.on_event(event)

    async def catch_up(self, wait_for_capacity: Callable[[], Awaitable[bool]]) -> None:
        """Bring a resumed watch up to date, by sending the current state of each key that changed while it was away.

        If those keys cannot be determined, tell the subscriber that it may have missed events. Raises WatchUnavailable
        if a key cannot be read.

        `wait_for_capacity()` waits until the client has read the events sent so far. It returns False if the remaining
        events are no longer needed.
        """
        if not self._after:
            return
        if (missed := await self._find_missed()) is None:
            self.reset("the changes since the given event id are not available")
        else:
            await self._send_missed(missed, wait_for_capacity)
        self._after = ""
        # The ranks can be dropped after this delay, because a feed that lags so far behind stops itself.
        asyncio.get_running_loop().call_later(2 * UNAVAILABLE_AFTER_S, self._ranks.clear)

    async def _find_missed(self) -> dict[bytes, list[ChangeLogEntry]] | None:
        service = self._service
        cursor = WatchCursor.parse(self._after)
        if cursor is None or cursor.expired_ms < service.requester.now_ms() - 1000 * service.purge_after_s:
            return None  # The tombstones of values that expired since then may already be purged.
        if cursor.expired_ms > service.requester.now_ms() + CLOCK_JUMP_MS:
            return None  # The clocks were set back. The other members may not have invalidated their logs yet.
        async with service.resuming:
            missed = await missed_since(service.requester, cursor, self._prefix)
        if missed is not None:
            self._feed.expiries.search([self._prefix], cursor.expired_ms)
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
