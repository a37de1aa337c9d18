"""Tails the change logs of all members, and tracks the time up to which no committed write has been missed.

Every committed write is on a majority of replicas, so the logs of some members are enough (intersects_all_quorums). A
log has a gap if its node restarted or recovered lost records, or if it dropped entries before they were read. Such a
log is tailed from its end. It is relied on again once the other logs have been read past the gap.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from math import inf

from kvstore.cluster.protocol.messages.replication import PeerResult
from kvstore.cluster.protocol.messages.watches import ChangeLogEntry, ChangeLogPage, ReadChangeLog
from kvstore.cluster.runtime.tasks import Tasks, set_result_once
from kvstore.cluster.watching.events import intersects_all_quorums
from kvstore.cluster.watching.peer_requests import RETRY_DELAY_S, UNAVAILABLE_AFTER_S, WatchRequester

QUORUM_CACHE_MAX = 1_000
"""The maximum number of member sets for which the result of intersects_all_quorums is cached."""
STRAGGLER_S = 0.5
"""How long a new watch waits for the change logs of slow members, once it has enough logs to see every write.

Each extra log makes it more likely that the watch can be resumed from its first event id.
"""


@dataclass(slots=True)
class TailedLog:
    """Tracks how far one member's change log has been read. Times are from this node's monotonic clock."""

    boot_id: int = -1
    position: int = 0
    since_s: float = inf
    until_s: float = -inf
    """Every entry that the member logged between `since_s` and this time has been received."""
    long_poll: asyncio.Future[PeerResult | None] | None = None
    """The future for the reply to the latest change log request, if that request is a long poll.

    Completing the future with None abandons the poll.
    """


class LogTailer:
    """Reads new entries from the change logs of all members. It runs until the tasks in `tasks` are cancelled."""

    def __init__(
        self,
        requester: WatchRequester,
        tasks: Tasks,
        *,
        on_entry: Callable[[int, ChangeLogEntry], None],
        on_gap: Callable[[], None],
    ) -> None:
        self._requester = requester
        self._tasks = tasks
        self._on_entry = on_entry
        """Gets each entry with the node id of its log, in the order of that log."""
        self._on_gap = on_gap
        """Is called when so many logs have a gap at the same time that changes may have been missed."""
        self.prefixes: tuple[bytes, ...] = ()
        self.complete_until_s = -inf
        """Every write that was committed before this time has been received from at least one replica's change log."""
        self._wanted_s = -inf
        """The time up to which the change logs are needed at once.

        A log is long-polled only after it was read this far.
        """
        self.topology = requester.services.topology()
        """The cluster topology at the time up to which all committed writes have been received (`complete_until_s`)."""
        self._latest = self.topology
        self._topology_changed_s = -inf
        self.logs: dict[int, TailedLog] = {}
        self.sees_all_writes = lru_cache(QUORUM_CACHE_MAX)(self._intersects_all_quorums)
        self._advanced = asyncio.Event()
        self._tail_new_members()

    def contiguous_logs(self) -> dict[int, TailedLog]:
        """Return, by node id, the change logs that have lost no entries since the time `complete_until_s`."""
        return {node_id: log for node_id, log in self.logs.items() if log.since_s <= self.complete_until_s}

    async def wait_until_caught_up(self) -> None:
        """Wait until a log entry has been received for every change that was committed before this call."""
        wanted_s = self.poll_now()
        await self.wait_until(lambda: self.complete_until_s >= wanted_s)
        sick = self._requester.services.context.peer_health.sick
        others = [self.logs[node_id] for node_id in self._requester.reachable(self.logs) if node_id not in sick]
        with suppress(TimeoutError):
            async with asyncio.timeout(STRAGGLER_S):
                while any(log.until_s < wanted_s or log.since_s > self.complete_until_s for log in others):
                    await self._advanced.wait()

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition on how far the logs have been read."""
        while not condition():
            await self._advanced.wait()

    def poll_now(self) -> float:
        """Abandon all long polls so that every log is read again immediately. Return the current time."""
        self._wanted_s = self._requester.now_s()
        for log in self.logs.values():
            if log.long_poll is not None:
                set_result_once(log.long_poll, None)
        return self._wanted_s

    def _tail_new_members(self) -> None:
        for node_id in sorted(self._latest.by_node_id.keys() - self.logs.keys()):
            self.logs[node_id] = TailedLog()
            self._tasks.spawn(self._tail(node_id, self.logs[node_id]), "tail a change log")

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
        del self.logs[node_id]

    async def _read_page(self, node_id: int, log: TailedLog) -> PeerResult | None:
        """Request the next page of a member's change log. Return None if the request timed out or was abandoned."""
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
            log.since_s = self.poll_now()
        elif page.complete:
            log.until_s = sent_s
        self.advance()
        self._advanced.set()
        self._advanced.clear()

    def advance(self) -> None:
        """Advance the time up to which all committed writes have been received (`complete_until_s`).

        Report a gap if so many change logs have lost entries that a write may have been missed. Call this method also
        when the topology changes, so that the logs of departing members are read while they are still reachable.
        """
        if (latest := self._requester.services.topology()) is not self._latest:
            self._latest = latest
            self._topology_changed_s = self.poll_now()
            self.sees_all_writes.cache_clear()
            self._tail_new_members()
        contiguous = self.contiguous_logs()
        for until_s in sorted((log.until_s for log in contiguous.values()), reverse=True):
            if self.sees_all_writes(*(node_id for node_id, log in contiguous.items() if log.until_s >= until_s)):
                self.complete_until_s = max(self.complete_until_s, until_s)
                break
        else:
            if self.sees_all_writes(*(node_id for node_id, log in self.logs.items() if log.since_s < inf)):
                self.complete_until_s = self._requester.now_s()
                self._on_gap()
        if self.topology is not latest and self.complete_until_s >= self._topology_changed_s:
            self.topology = latest
            self.sees_all_writes.cache_clear()

    def _intersects_all_quorums(self, *node_ids: int) -> bool:
        return intersects_all_quorums(self.topology, node_ids) and intersects_all_quorums(self._latest, node_ids)
