"""Answers progress requests, with which a client's mirror proves that it is current.

The client notes the time on its own clock, and sends the request. The node reads the change logs after the request has
arrived, and replies with the number of events that it has queued for the watch by then. Once the client has applied
that many, it has every strong write that was acknowledged before the noted time. Kubernetes serves consistent reads
from its watch cache in a similar way (KEP-2340).

One round of reads serves all the requests that arrived before it began.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from kvstore.cluster.watching.coverage import PrefixCoverage
from kvstore.cluster.watching.events import CountingSubscriber, WatchedIntent, WatchUnavailable
from kvstore.cluster.watching.feed import EventFeed
from kvstore.cluster.watching.peer_requests import WatchRequester

ROUND_TIMEOUT_S = 2.0
"""A round gives up after this long. By then its clients have sent newer requests."""
PAUSE_S_PER_REQUEST = 0.003
PAUSE_S_MAX = 0.08
"""The pause between rounds grows with their size up to this, so that many clients share a round."""
CLOCK_TICK_S = 0.001
"""A round begins this long after its last request, so that a coarse clock cannot date an earlier read as its own."""
SLOW_PREFIX_S = 0.1
"""How long the watches of one request wait for each other. A key that is locked must not hold up other prefixes."""

OnProgress = Callable[[list[int | None]], None]
"""Takes the `events` of a WatchProgress message."""


class _Watch(NamedTuple):
    subscriber: CountingSubscriber
    coverage: PrefixCoverage


class _Request(NamedTuple):
    watches: list[_Watch | None]
    coverages: dict[PrefixCoverage, None]
    on_progress: OnProgress

    def reply(self, caught_up: set[PrefixCoverage]) -> None:
        self.on_progress(
            [
                watch.subscriber.event_count() if watch and watch.coverage in caught_up else None
                for watch in self.watches
            ]
        )


class ProgressRounds:
    """Serves the progress requests for the watches of one event feed."""

    def __init__(self, requester: WatchRequester, feed: EventFeed) -> None:
        self._requester = requester
        self._tasks = requester.services.tasks
        self._feed = feed
        self._watches: dict[str, _Watch] = {}
        self._coverages: dict[bytes, PrefixCoverage] = {}
        self._waiting: list[_Request] = []
        self._starter: asyncio.Task[None] | None = None
        feed.on_undecided = self._on_undecided
        feed.on_intent = self._on_intent

    async def add(
        self, watch_id: str, prefix: bytes, subscriber: CountingSubscriber, scan_wait_s: float | None
    ) -> asyncio.Task[None]:
        """Accept requests for a subscriber of the feed. Wait for the first scan of the prefix, and return its task.

        Call remove() later, even if this raises WatchUnavailable.
        """
        if (coverage := self._coverages.get(prefix)) is not None:
            coverage.check_members()
        if coverage is None or coverage.end_reason is not None:
            coverage = self._coverages[prefix] = PrefixCoverage(self._requester, self._feed, prefix)
        coverage.subscribers[subscriber] = self._requester.now_s()
        coverage.send_undecided_intents(subscriber)
        self._watches[watch_id] = _Watch(subscriber, coverage)
        await asyncio.wait([coverage.first_scan], timeout=scan_wait_s)
        if coverage.end_reason is not None:
            raise WatchUnavailable(coverage.end_reason)
        return coverage.first_scan

    def on_topology_changed(self) -> None:
        for coverage in self._coverages.values():
            coverage.on_topology_changed()

    def remove(self, watch_id: str) -> None:
        subscriber, coverage = self._watches.pop(watch_id)
        del coverage.subscribers[subscriber]
        if not coverage.subscribers:
            coverage.end("the prefix has no watches")
            if self._coverages.get(coverage.prefix) is coverage:
                del self._coverages[coverage.prefix]

    def _on_undecided(self, node_id: int, key: bytes) -> None:
        for prefix in self._feed.subscribers.prefixes_of(key):
            if prefix in self._coverages:
                self._coverages[prefix].note_undecided(node_id, key)

    def _on_intent(self, intent: WatchedIntent) -> None:
        for prefix in self._feed.subscribers.prefixes_of(intent.key):
            if prefix in self._coverages:
                self._coverages[prefix].note_intent(intent)

    def request(self, watch_ids: Sequence[str], on_progress: OnProgress) -> None:
        """Call `on_progress` once, when the next round has dealt with these watches."""
        watches = [self._watches.get(watch_id) for watch_id in watch_ids]
        request = _Request(watches, {watch.coverage: None for watch in watches if watch}, on_progress)
        if not request.coverages:
            request.reply(set())
            return
        self._waiting.append(request)
        self._starter = self._tasks.keep_running(self._starter, self._start_rounds, "start progress rounds")

    async def _start_rounds(self) -> None:
        while requests := self._waiting:
            self._waiting = []
            pause_s = min(PAUSE_S_MAX, PAUSE_S_PER_REQUEST * len(requests))
            self._tasks.spawn(_Round(self._requester, self._feed, requests).run(), "serve progress requests")
            await asyncio.sleep(pause_s)


class _Round:
    def __init__(self, requester: WatchRequester, feed: EventFeed, requests: list[_Request]) -> None:
        self._requester = requester
        self._feed = feed
        self._unanswered = requests
        self._caught_up: set[PrefixCoverage] = set()
        self._catching_up: list[asyncio.Task[None]] = []

    async def run(self) -> None:
        try:
            await asyncio.sleep(CLOCK_TICK_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(ROUND_TIMEOUT_S):
                    await self._read_logs()
                    await self._reply_when_ready()
        finally:
            for task in self._catching_up:
                task.cancel()
            for request in self._unanswered:
                request.reply(self._caught_up)

    async def _read_logs(self) -> None:
        """Read the change logs to their ends, and start a task for each prefix that needs more than that."""
        tailer = self._feed.tailer
        began_s = tailer.poll_now()
        await tailer.wait_until(lambda: tailer.complete_until_s >= began_s)
        pending = self._feed.pending_prefixes()
        for coverage in {coverage: None for request in self._unanswered for coverage in request.coverages}:
            coverage.check_members()
            if coverage.prefix not in pending and coverage.is_caught_up(began_s):
                self._caught_up.add(coverage)
            elif coverage.end_reason is None:
                work = self._catch_up(coverage, began_s)
                self._catching_up.append(self._requester.services.tasks.spawn(work, "catch up with a prefix"))

    async def _catch_up(self, coverage: PrefixCoverage, began_s: float) -> None:
        await coverage.catch_up(began_s)
        self._caught_up.add(coverage)

    async def _reply_when_ready(self) -> None:
        patient_until_s = self._requester.now_s() + SLOW_PREFIX_S
        while self._unanswered and (running := [task for task in self._catching_up if not task.done()]):
            is_enough = all if self._requester.now_s() < patient_until_s else any
            requests, self._unanswered = self._unanswered, []
            for request in requests:
                if is_enough(coverage in self._caught_up for coverage in request.coverages):
                    request.reply(self._caught_up)
                else:
                    self._unanswered.append(request)
            await asyncio.wait(running, timeout=SLOW_PREFIX_S, return_when=asyncio.FIRST_COMPLETED)
