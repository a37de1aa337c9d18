"""Feed: makes events of notes, once for all watchers of a node.

A record that a majority has noted under one ballot is chosen, and an event at once. Any other note is *open*: of a
write that is under way or has failed, of a repair, of an intent. If nothing newer is chosen soon, a strong read says
what the key holds. An id never goes past an open note.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict

from msgspec.structs import replace

from kvstore.cluster.protocol.watch_messages import ChangeLogEntry
from kvstore.cluster.runtime.tasks import Tasks, poll_until
from kvstore.cluster.watching.events import Blind, Cursor, Event, kind_of, purged, rank_of
from kvstore.cluster.watching.expiries import AHEAD_S, Expiries
from kvstore.cluster.watching.log_tailer import Following
from kvstore.cluster.watching.peer_requests import BLIND_S, READS_AT_ONCE, Asking
from kvstore.cluster.watching.subscriber_index import Audience, few
from kvstore.storage.record import Record, is_intent

TICK_S = 0.05
OPEN_S = 0.3
"""Longer than a write or a transaction takes, as a rule: a read would skip versions, and get in their way."""
OPEN_MAX = TOLD_MAX = 50_000
"""Open notes of one log; keys of which the last event is remembered."""
IDLE_S = 5.0
"""So long it outlasts its last watcher."""
TOO_FEW = "this node does not hear from a majority of the replicas of all keys, or their release has no watches"
Votes = dict[int, ChangeLogEntry]
"""The notes of one ballot, by slot."""


class Feed:
    """From a node's first watcher until it has none, or can't go on."""

    def __init__(self, asking: Asking) -> None:
        self._asking = asking
        self._tasks = Tasks()
        self.audience = Audience()
        self._expiries = Expiries(asking, self._tasks, self.audience)
        self._following = Following(asking, self._tasks, self._noted, self._broken)
        self._open: dict[bytes, dict[int, Votes]] = {}
        self._by_log: defaultdict[int, OrderedDict[ChangeLogEntry, float]] = defaultdict(OrderedDict)
        """The same notes, and when they came."""
        self._to_read: OrderedDict[bytes, None] = OrderedDict()
        self._reading: set[bytes] = set()
        self._told: OrderedDict[bytes, tuple[int, int]] = OrderedDict()
        """Rank and ballot."""
        self._forgotten = 0
        """The highest rank that was pushed out of that."""
        self._began_s = self._needed_s = self._searched_s = asking.now_s()
        self._joining = 0
        self.why_over: str | None = None

    async def include(self, prefix: bytes, timeout_s: float, *, resumes: bool) -> None:
        """Returns when all that happens there from now on can be told. Raises Blind."""
        following = self._following
        if not prefix.startswith(following.prefixes):
            following.prefixes = few([*following.prefixes, prefix])
        self._joining += 1
        try:
            async with asyncio.timeout(min(timeout_s, BLIND_S)):
                await following.caught_up()
                if resumes:
                    await self._close_open(prefix)
        except TimeoutError:
            raise Blind(self.why_over or TOO_FEW) from None
        finally:
            self._joining -= 1
        if self.why_over is not None:
            raise Blind(self.why_over)
        if prefix not in self.audience.by_prefix:
            self.expire_from(prefix, self._asking.now_ms())

    async def _close_open(self, prefix: bytes) -> None:
        """What is open here another node may have told already, and what came after it: versions would go backwards."""
        those = [(notes, note) for notes in self._by_log.values() for note in notes if note.key.startswith(prefix)]
        await poll_until(lambda: not any(note in notes for notes, note in those), float("inf"))

    def expire_from(self, prefix: bytes, from_ms: int) -> None:
        """What expires there from that moment on is to be an event."""
        self._expiries.search([prefix], from_ms)

    def entered(self) -> None:
        """There is a new topology."""
        self._following.entered()

    @property
    def epoch(self) -> int:
        """The earliest of whose replicas it still has to hear."""
        return self._following.topology.epoch

    def id(self) -> str:
        """Of all that was told so far."""
        positions = {}
        for node_id, log in self._following.unbroken().items():
            oldest = next(iter(self._by_log[node_id]), None)
            positions[node_id] = log.boot, log.position if oldest is None else min(log.position, oldest.position)
        return str(Cursor(self.epoch, self._expiries.done_ms, positions))

    async def run(self) -> None:
        """Does what is a matter of time."""
        reason = None
        try:
            while (reason := self._why_stop()) is None:
                self._read_overdue()
                self._expiries.read_due()
                if self._asking.now_s() > self._searched_s + AHEAD_S / 2:
                    self._look_ahead()
                await asyncio.sleep(TICK_S)
        finally:
            self.why_over = reason or "this node stops"
            for watcher in self.audience.all():
                watcher.end(self.why_over)
            await self._tasks.cancel_all()

    def _why_stop(self) -> str | None:
        now_s = self._asking.now_s()
        if self._joining or self.audience.by_prefix:
            self._needed_s = now_s
        if self._asking.parts.node_id not in self._asking.parts.topology().by_node_id:
            return "this node is no member of its cluster any more"
        if now_s - BLIND_S > min(max(self._began_s, self._following.known_s), self._expiries.failing_since_s or now_s):
            return TOO_FEW
        if not self._asking.parts.context.peer_health.is_clock_right:
            return "this node's clock is off, so it can't tell when values expire"
        if any(len(notes) > OPEN_MAX for notes in self._by_log.values()):
            return "more changes than this node can follow"
        return "nobody watches" if now_s > self._needed_s + IDLE_S else None

    def _look_ahead(self) -> None:
        if not self._joining:
            self._following.prefixes = few(self.audience.by_prefix)
        self._searched_s = self._asking.now_s()
        self._expiries.search(self._following.prefixes, self._asking.now_ms())

    def _broken(self) -> None:
        for watcher in self.audience.all():
            watcher.reset("too many replicas have started again, or run ahead of this node")
        if self.audience.by_prefix:
            self._look_ahead()

    # -- from notes to events ----------------------------------------------------------------------------------------

    def _noted(self, node_id: int, note: ChangeLogEntry) -> None:
        key = note.key
        record = note.record
        told = self._told.get(key)
        if not self.audience.wants(key) or (told is not None and record.ballot <= told[1]):
            return
        self._expiries.expect(key, record.expires_at_ms)
        ballots = self._open.setdefault(key, {})
        votes = ballots.setdefault(record.ballot, {})
        self._by_log[node_id].setdefault(votes.setdefault(node_id, note), self._asking.now_s())
        topology = self._asking.parts.topology()
        voters = [one for one in topology.replicas_of(key) if one in votes]
        if is_intent(record) or topology.votes_of(key)(voters) < topology.majority:
            return
        is_enough = note.has_value or not any(watcher.wants_values for watcher in self.audience.of(key))
        if is_enough and (told is not None or note.rank > self._forgotten):
            self._close(key, record if note.has_value else replace(record, value=b""), [])
        else:
            self._to_read[key] = None
            self._begin_reads()

    def _close(self, key: bytes, record: Record, answered: list[tuple[int, ChangeLogEntry]]) -> None:
        """The record is chosen. That ends the notes up to its ballot, and those that were open before it was read."""
        ballots = self._open.get(key, {})
        ended = answered + [vote for ballot in ballots if ballot <= record.ballot for vote in ballots[ballot].items()]
        for node_id, note in ended:
            if self._by_log[node_id].pop(note, None) is not None:
                del ballots[note.record.ballot][node_id]
                if not ballots[note.record.ballot]:
                    del ballots[note.record.ballot]
        if not ballots:
            self._open.pop(key, None)
        kind = kind_of(record, [note for _, note in ended])
        rank = rank_of(record)
        if kind is None or rank <= self._told.get(key, (0, 0))[0]:
            return
        self._told[key] = rank, record.ballot
        self._told.move_to_end(key)
        if len(self._told) > TOLD_MAX:
            self._forgotten = max(self._forgotten, self._told.popitem(last=False)[1][0])
        self._expiries.expect(key, record.expires_at_ms)
        event = Event(key, kind, record, self.id())
        for watcher in self.audience.of(key):
            watcher.tell(event)

    def _read_overdue(self) -> None:
        before_s = self._asking.now_s() - OPEN_S
        for notes in self._by_log.values():
            for note, came_s in notes.items():
                if came_s > before_s:
                    break
                self._to_read[note.key] = None
        self._begin_reads()

    def _begin_reads(self) -> None:
        for _ in range(len(self._to_read)):
            if len(self._reading) >= READS_AT_ONCE:
                return
            key, _ = self._to_read.popitem(last=False)
            if key in self._reading:
                self._to_read[key] = None
            elif key in self._open:
                self._reading.add(key)
                self._tasks.spawn(self._read(key), "read what may have changed")

    async def _read(self, key: bytes) -> None:
        asked = [vote for votes in self._open.get(key, {}).values() for vote in votes.items()]
        try:
            record = await self._asking.read(key) or purged([note for _, note in asked])
        except Blind as blind:
            record = purged([])
            for watcher in self.audience.of(key):
                watcher.end(str(blind))
        self._close(key, record, asked)
        self._reading.remove(key)
        self._begin_reads()
