"""Following: reads the logs of all members as they grow, and knows up to when it has missed nothing.

A record is chosen by a majority, so the logs of some members are enough (are_witnesses). One that breaks, for its node
has started again or has run ahead, is followed from its end, and counts again once the others have told up to there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf

from kvstore.cluster.protocol.messages import PeerResult
from kvstore.cluster.protocol.watch_messages import ChangeLogEntry, ChangeLogPage, ReadChangeLog
from kvstore.cluster.runtime.tasks import Tasks, set_result_once
from kvstore.cluster.watching.events import intersects_all_quorums
from kvstore.cluster.watching.peer_requests import RETRY_DELAY_S, UNAVAILABLE_AFTER_S, WatchRequester

QUORUM_CACHE_MAX = 1_000
"""Groups of members of which it is known whether they are enough."""
STRAGGLER_S = 0.5
"""How long a new watcher waits for logs that it can do without: its first id is the better for each."""


@dataclass(slots=True)
class TailedLog:
    """One member's log. Times are this node's."""

    boot_id: int = -1
    position: int = 0
    since_s: float = inf
    until_s: float = -inf
    """All that it has noted between these two is here."""
    long_poll: asyncio.Future[PeerResult | None] | None = None


class LogTailer:
    """Lasts as long as its tasks."""

    def __init__(
        self,
        requester: WatchRequester,
        tasks: Tasks,
        on_entry: Callable[[int, ChangeLogEntry], None],
        on_gap: Callable[[], None],
    ) -> None:
        """on_note(slot, note) is told of each, in the order of its log; on_gap, that too many logs broke at once."""
        self._requester = requester
        self._tasks = tasks
        self._on_entry = on_entry
        self._on_gap = on_gap
        self.prefixes: tuple[bytes, ...] = ()
        self.complete_until_s = self._wanted_s = -inf
        """Of every record that was chosen before, a note has come."""
        self.topology = self._latest = requester.services.topology()
        """That of then."""
        self._topology_changed_s = -inf
        self._logs: dict[int, TailedLog] = {}
        self._quorum_cache: dict[tuple[int, ...], bool] = {}
        self._advanced = asyncio.Event()
        self._tail_new_members()

    def contiguous_logs(self) -> dict[int, TailedLog]:
        """The logs that count, by slot."""
        return {node_id: log for node_id, log in self._logs.items() if log.since_s <= self.complete_until_s}

    async def wait_until_caught_up(self) -> None:
        """Returns when all is here that was noted before the call."""
        wanted_s = self._poll_now()
        while self.complete_until_s < wanted_s:
            await self._advanced.wait()
        others = [self._logs[node_id] for node_id in self._requester.reachable(self._logs)]
        with suppress(TimeoutError):
            async with asyncio.timeout(STRAGGLER_S):
                while any(log.until_s < wanted_s or log.since_s > self.complete_until_s for log in others):
                    await self._advanced.wait()

    def on_topology_changed(self) -> None:
        """There is a new topology. Those who leave have to tell of the last one while they still can be asked."""
        self._advance()

    def _poll_now(self) -> float:
        """Has all asked anew, for an answer at once; the time."""
        self._wanted_s = self._requester.now_s()
        for log in self._logs.values():
            if log.long_poll is not None:
                set_result_once(log.long_poll, None)
        return self._wanted_s

    def _tail_new_members(self) -> None:
        for node_id in sorted(self._latest.by_node_id.keys() - self._logs.keys()):
            self._logs[node_id] = TailedLog()
            self._tasks.spawn(self._tail(node_id, self._logs[node_id]), "follow a log")

    async def _tail(self, node_id: int, log: TailedLog) -> None:
        while node_id in self._latest.by_node_id or node_id in self.topology.by_node_id:
            sent_s = self._requester.now_s()
            prefixes = self.prefixes
            if not self._requester.reachable([node_id]):
                await asyncio.sleep(RETRY_DELAY_S)
            elif isinstance(reply := await self._read_page(node_id, log), ChangeLogPage):
                if prefixes == self.prefixes:
                    self._apply_page(node_id, log, reply, sent_s)
            elif reply is not None:
                await asyncio.sleep(RETRY_DELAY_S)
        del self._logs[node_id]

    async def _read_page(self, node_id: int, log: TailedLog) -> PeerResult | None:
        services = self._requester.services
        waits = log.until_s >= self._wanted_s
        future: asyncio.Future[PeerResult | None] = asyncio.get_running_loop().create_future()
        log.long_poll = future if waits else None
        request = ReadChangeLog(self.prefixes, log.boot_id, log.position, services.node_id if waits else None)
        services.context.transport.send(node_id, request, lambda _, reply: set_result_once(future, reply))
        timer = asyncio.get_running_loop().call_later(UNAVAILABLE_AFTER_S, set_result_once, future, None)
        try:
            return await future
        finally:
            timer.cancel()

    def _apply_page(self, node_id: int, log: TailedLog, page: ChangeLogPage, sent_s: float) -> None:
        for entry in page.entries:
            log.position = entry.position + 1
            self._on_entry(node_id, entry)
        log.boot_id = page.boot_id
        log.position = page.position
        if not page.is_contiguous:
            log.since_s = self._poll_now()
        elif page.complete:
            log.until_s = sent_s
        self._advance()
        self._advanced.set()
        self._advanced.clear()

    def _advance(self) -> None:
        if (latest := self._requester.services.topology()) is not self._latest:
            self._latest, self._topology_changed_s, self._quorum_cache = latest, self._poll_now(), {}
            self._tail_new_members()
        contiguous = self.contiguous_logs()
        for until_s in sorted((log.until_s for log in contiguous.values()), reverse=True):
            if self._intersects_all_quorums(
                *(node_id for node_id, log in contiguous.items() if log.until_s >= until_s)
            ):
                self.complete_until_s = max(self.complete_until_s, until_s)
                break
        else:
            if self._intersects_all_quorums(*(node_id for node_id, log in self._logs.items() if log.since_s < inf)):
                self.complete_until_s = self._requester.now_s()
                self._on_gap()
        if self.topology is not latest and self.complete_until_s >= self._topology_changed_s:
            self.topology = latest
            self._quorum_cache = {}

    def _intersects_all_quorums(self, *node_ids: int) -> bool:
        if node_ids not in self._quorum_cache:
            if len(self._quorum_cache) > QUORUM_CACHE_MAX:
                self._quorum_cache.clear()
            self._quorum_cache[node_ids] = intersects_all_quorums(self.topology, node_ids) and intersects_all_quorums(
                self._latest, node_ids
            )
        return self._quorum_cache[node_ids]
