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
from kvstore.cluster.watching.events import are_witnesses
from kvstore.cluster.watching.peer_requests import BLIND_S, RETRY_S, Asking

REMEMBERED_MAX = 1_000
"""Groups of members of which it is known whether they are enough."""
STRAGGLER_S = 0.5
"""How long a new watcher waits for logs that it can do without: its first id is the better for each."""


@dataclass(slots=True)
class Source:
    """One member's log. Times are this node's."""

    boot: int = -1
    position: int = 0
    since_s: float = inf
    until_s: float = -inf
    """All that it has noted between these two is here."""
    waiting: asyncio.Future[PeerResult | None] | None = None


class Following:
    """Lasts as long as its tasks."""

    def __init__(
        self, asking: Asking, tasks: Tasks, on_note: Callable[[int, ChangeLogEntry], None], on_gap: Callable[[], None]
    ) -> None:
        """on_note(slot, note) is told of each, in the order of its log; on_gap, that too many logs broke at once."""
        self._asking = asking
        self._tasks = tasks
        self._on_note = on_note
        self._on_gap = on_gap
        self.prefixes: tuple[bytes, ...] = ()
        self.known_s = self._wanted_s = -inf
        """Of every record that was chosen before, a note has come."""
        self.topology = self._latest = asking.parts.topology()
        """That of then."""
        self._entered_s = -inf
        self._sources: dict[int, Source] = {}
        self._enough: dict[tuple[int, ...], bool] = {}
        self._advanced = asyncio.Event()
        self._meet()

    def unbroken(self) -> dict[int, Source]:
        """The logs that count, by slot."""
        return {node_id: source for node_id, source in self._sources.items() if source.since_s <= self.known_s}

    async def caught_up(self) -> None:
        """Returns when all is here that was noted before the call."""
        wanted_s = self._hurry()
        while self.known_s < wanted_s:
            await self._advanced.wait()
        others = [self._sources[node_id] for node_id in self._asking.reachable(self._sources)]
        with suppress(TimeoutError):
            async with asyncio.timeout(STRAGGLER_S):
                while any(one.until_s < wanted_s or one.since_s > self.known_s for one in others):
                    await self._advanced.wait()

    def entered(self) -> None:
        """There is a new topology. Those who leave have to tell of the last one while they still can be asked."""
        self._advance()

    def _hurry(self) -> float:
        """Has all asked anew, for an answer at once; the time."""
        self._wanted_s = self._asking.now_s()
        for source in self._sources.values():
            if source.waiting is not None:
                set_result_once(source.waiting, None)
        return self._wanted_s

    def _meet(self) -> None:
        for node_id in sorted(self._latest.by_node_id.keys() - self._sources.keys()):
            self._sources[node_id] = Source()
            self._tasks.spawn(self._follow(node_id, self._sources[node_id]), "follow a log")

    async def _follow(self, node_id: int, source: Source) -> None:
        while node_id in self._latest.by_node_id or node_id in self.topology.by_node_id:
            asked_s = self._asking.now_s()
            prefixes = self.prefixes
            if not self._asking.reachable([node_id]):
                await asyncio.sleep(RETRY_S)
            elif isinstance(answer := await self._ask(node_id, source), ChangeLogPage):
                if prefixes == self.prefixes:
                    self._take(node_id, source, answer, asked_s)
            elif answer is not None:
                await asyncio.sleep(RETRY_S)
        del self._sources[node_id]

    async def _ask(self, node_id: int, source: Source) -> PeerResult | None:
        parts = self._asking.parts
        waits = source.until_s >= self._wanted_s
        answer: asyncio.Future[PeerResult | None] = asyncio.get_running_loop().create_future()
        source.waiting = answer if waits else None
        follow = ReadChangeLog(self.prefixes, source.boot, source.position, parts.node_id if waits else None)
        parts.context.transport.send(node_id, follow, lambda _, told: set_result_once(answer, told))
        timer = asyncio.get_running_loop().call_later(BLIND_S, set_result_once, answer, None)
        try:
            return await answer
        finally:
            timer.cancel()

    def _take(self, node_id: int, source: Source, answer: ChangeLogPage, asked_s: float) -> None:
        for note in answer.entries:
            source.position = note.position + 1
            self._on_note(node_id, note)
        source.boot = answer.boot_id
        source.position = answer.position
        if not answer.is_contiguous:
            source.since_s = self._hurry()
        elif answer.complete:
            source.until_s = asked_s
        self._advance()
        self._advanced.set()
        self._advanced.clear()

    def _advance(self) -> None:
        if (latest := self._asking.parts.topology()) is not self._latest:
            self._latest, self._entered_s, self._enough = latest, self._hurry(), {}
            self._meet()
        unbroken = self.unbroken()
        for until_s in sorted((source.until_s for source in unbroken.values()), reverse=True):
            if self._are_enough(*(node_id for node_id, source in unbroken.items() if source.until_s >= until_s)):
                self.known_s = max(self.known_s, until_s)
                break
        else:
            if self._are_enough(*(node_id for node_id, source in self._sources.items() if source.since_s < inf)):
                self.known_s = self._asking.now_s()
                self._on_gap()
        if self.topology is not latest and self.known_s >= self._entered_s:
            self.topology = latest
            self._enough = {}

    def _are_enough(self, *node_ids: int) -> bool:
        if node_ids not in self._enough:
            if len(self._enough) > REMEMBERED_MAX:
                self._enough.clear()
            self._enough[node_ids] = are_witnesses(self.topology, node_ids) and are_witnesses(self._latest, node_ids)
        return self._enough[node_ids]
