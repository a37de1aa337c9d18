"""Finds out when the watches of one prefix have received every strong write that was acknowledged before some time.

Such a write is on a majority, so it is enough to hear from members that include one of every majority. But their change
logs alone can miss it. Suppose that replica A accepts a write, a strong read from B and C returns the old value, and B
then accepts the write too. The write is acknowledged, although the logs of A and C show nothing since the read.

A record that one member holds, and that may still be committed, is therefore remembered as *undecided*. Its key is read
again for each progress request. The event feed reports the undecided records among new log entries. Older ones are
found by a scan of the prefix, and a member counts only while its log has had no gap since that scan. It must
not have gained a partition either, because the records that are moved to a member do not enter its log.
"""

import asyncio
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from itertools import count
from math import inf

from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages.replication import PeerResult, Scan, ScanReply
from kvstore.cluster.protocol.reader import shared_ballot
from kvstore.cluster.watching.events import (
    CountingSubscriber,
    WatchedIntent,
    WatchEvent,
    WatchUnavailable,
    may_replace,
    rank_of,
)
from kvstore.cluster.watching.feed import NO_QUORUM, PENDING_MAX, EventFeed
from kvstore.cluster.watching.peer_requests import READ_TIMEOUT_S, READS_AT_ONCE, WatchRequester
from kvstore.cluster.watching.prefix_scan import PrefixScan
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import ScanEntry
from kvstore.storage.record import Record, is_intent

STRAGGLER_S = 0.25
"""How long a client is kept waiting for a member that is not needed. That covers a round trip between continents."""
RESCAN_S = 5.0
"""The pause after a scan that has failed to add a missing member, because each attempt reads the whole prefix."""
JUST_EXPIRED_MS = 30_000
"""A value that expired this recently still needs an event, because a node with a slower clock may list it."""
SWEEP_S = 10.0
"""How often all undecided keys are read, so that few are left to read when another member fails."""

_Gaps = tuple[float, int]
"""The time of the last gap in a member's log, and the last epoch in which it gained a partition."""


@dataclass
class _UndecidedKey:
    reports: dict[int, int] = field(default_factory=dict)
    """The members that hold an undecided record, each with the serial number of the latest report of one."""
    sent_rank: int = 0
    """The rank of the last event that a read of the key has produced."""
    read_s: float = -inf
    """When the last finished read of the key began. It serves every round that had begun by then."""
    intents: dict[WatchedIntent, None] = field(default_factory=dict)
    """The intents that the key had not moved past at its last read."""


class PrefixCoverage:
    """Is shared by the watches of one prefix that make progress requests, and is dropped with the last of them."""

    def __init__(self, requester: WatchRequester, feed: EventFeed, prefix: bytes) -> None:
        """Start the first scan. The feed must already have a subscriber for the prefix."""
        self._requester = requester
        self._services = requester.services
        self._feed = feed
        self._tailer = feed.tailer
        self.prefix = prefix
        self.subscribers: dict[CountingSubscriber, float] = {}
        """The time at which each subscriber joined."""
        self._topology = self._services.topology()
        self._gained_in: dict[int, int] = {}
        """The last epoch in which each member may have gained a partition."""
        self._scanned: dict[int, _Gaps] = {}
        """For each member that was scanned, its last gaps before that scan."""
        self._undecided: dict[bytes, _UndecidedKey] = {}
        self._serial_numbers = count()
        self._reading = asyncio.Lock()
        self._rescan_at_s = -inf
        self.end_reason: str | None = None
        self._sweeping = self._services.tasks.spawn(self._sweep(), "read undecided keys")
        self.first_scan = self._scanning = self._services.tasks.spawn(self._scan_first(), "scan a watched prefix")
        """A client must not list the prefix before this task has ended."""

    def end(self, reason: str) -> None:
        """End the watches. Their clients start new ones, and list the prefix again."""
        self.end_reason = reason
        self._scanning.cancel()
        self._sweeping.cancel()
        self._undecided.clear()
        for subscriber in list(self.subscribers):
            subscriber.end(reason)

    def note_undecided(self, node_id: int, key: bytes) -> None:
        self._undecided.setdefault(key, _UndecidedKey()).reports[node_id] = next(self._serial_numbers)
        if len(self._undecided) > PENDING_MAX:
            self.end("the replicas of too many watched keys differ")

    def note_intent(self, intent: WatchedIntent) -> None:
        if (undecided := self._undecided.get(intent.key)) is not None:
            undecided.intents[intent] = None
        for subscriber in list(self.subscribers):
            subscriber.on_intent(intent)

    def send_undecided_intents(self, subscriber: CountingSubscriber) -> None:
        """Tell a new subscriber of the intents that may commit without appearing in another log that is read."""
        for undecided in self._undecided.values():
            for intent in undecided.intents:
                subscriber.on_intent(intent)

    def is_caught_up(self, since_s: float) -> bool:
        """Return True if catch_up() would have nothing to wait for, provided that no log entry is pending."""
        return not self._undecided and self._tailer.sees_all_writes(*self._members_read(since_s))

    async def catch_up(self, since_s: float) -> None:
        """Wait until the subscribers have every strong write that was acknowledged before `since_s`, or have ended."""
        await self._tailer.wait_until(lambda: self._tailer.sees_all_writes(*self._members_read(since_s)))
        node_ids = self._members_read(since_s)
        await self._feed.wait_for_pending(self.prefix)
        async with self._reading:
            await self._read_undecided(node_ids, since_s, STRAGGLER_S)

    def _members_read(self, since_s: float) -> list[int]:
        """Return the members whose logs have been read without a gap from their scan up to this time."""
        logs = self._tailer.logs.items()
        return [
            node_id
            for node_id, log in logs
            if self._gaps_of(node_id) == self._scanned.get(node_id) and log.until_s >= since_s
        ]

    def _gaps_of(self, node_id: int) -> _Gaps:
        return self._tailer.logs[node_id].since_s, self._gained_in.get(node_id, 0)

    def on_topology_changed(self) -> None:
        """Stop counting the members that own new partitions. Until then, every write needed the earlier owners too."""
        before, self._topology = self._topology, (topology := self._services.topology())
        self._gained_in |= dict.fromkeys(_gaining_members(before, topology), topology.epoch)
        for node_id in before.by_node_id.keys() - topology.by_node_id.keys():
            self._scanned.pop(node_id, None)
            for key, undecided in list(self._undecided.items()):
                if undecided.reports.pop(node_id, None) is not None and not undecided.reports:
                    del self._undecided[key]

    # -- undecided records -------------------------------------------------------------------------------------------

    async def _read_undecided(self, node_ids: Collection[int], since_s: float, straggler_s: float) -> None:
        """Read the keys of these members' undecided records, except those that were read after `since_s`."""
        keys = [
            key
            for key, undecided in self._undecided.items()
            if undecided.read_s < since_s and undecided.reports.keys() & node_ids
        ]
        for start in range(0, len(keys), READS_AT_ONCE):
            chunk = keys[start : start + READS_AT_ONCE]
            await asyncio.gather(*(self._read_again(key, node_ids, straggler_s) for key in chunk))

    async def _read_again(self, key: bytes, node_ids: Collection[int], straggler_s: float) -> None:
        """Send the key's committed state if it is new, and forget the records that can no longer replace it."""
        if (undecided := self._undecided.get(key)) is None:
            return
        reports = {node_id: number for node_id, number in undecided.reports.items() if node_id in node_ids}
        replies = await self._services.broadcast(reports, Scan(key, None, 1, values=False), straggler_s)
        began_s = self._requester.now_s()
        try:
            record = await self._requester.read(key)
        except WatchUnavailable as error:
            self.end(str(error))
            return
        undecided.read_s = max(undecided.read_s, began_s)
        if record is not None and rank_of(record) > undecided.sent_rank:
            if not self._send(key, record, began_s):
                return
            undecided.sent_rank = rank_of(record)
            undecided.intents = {intent: None for intent in undecided.intents if intent.version >= record.version}
        for node_id, page in _pages_among(replies).items():
            is_decided = not any(entry.key == key and _is_undecided(entry, record) for entry in page.entries)
            if is_decided and undecided.reports.get(node_id) == reports[node_id]:
                del undecided.reports[node_id]
                if not undecided.reports:
                    self._undecided.pop(key, None)

    def _send(self, key: bytes, record: Record, read_s: float) -> bool:
        """Send the result of a read that began at `read_s`. Return False if some subscribers need a later read.

        Those that have joined since may have missed the event of a newer delete.
        """
        self._feed.expiries.schedule(key, record.expires_at_ms)
        if record.value is None:
            self._feed.drop_events_before(key, record)
        event = WatchEvent(key, "delete" if record.value is None else "put", record, self._feed.id())
        earlier = [subscriber for subscriber, joined_s in self.subscribers.items() if joined_s < read_s]
        for subscriber in earlier:
            subscriber.on_event(event)
        return len(earlier) == len(self.subscribers)

    async def _sweep(self) -> None:
        """Forget the decided records of members that reply too late to take part in rounds, such as distant ones."""
        while True:
            await asyncio.sleep(SWEEP_S)
            await self._read_undecided(self._members_to_scan(), inf, READ_TIMEOUT_S)

    # -- scans -------------------------------------------------------------------------------------------------------

    def check_members(self) -> None:
        """End the watches if too few members count, or else start to scan those that are back after a gap."""
        if not self.first_scan.done() or self.end_reason is not None:
            return
        counting = self._members_read(-inf)
        is_enough = self._tailer.sees_all_writes
        # If a member stops before one that has restarted counts again, only a new scan can do without it.
        is_stuck = not is_enough(*self._requester.reachable(counting)) and is_enough(*self._members_to_scan())
        if is_stuck or not is_enough(*counting):
            self.end("several replicas have restarted, or the members of the cluster have changed")
        elif self._requester.now_s() >= self._rescan_at_s and self._is_member_missing(counting):
            self._scanning = self._services.tasks.keep_running(self._scanning, self._rescan, "scan a prefix again")

    def _is_member_missing(self, node_ids: Collection[int]) -> bool:
        """Return True if another member is worth a scan. One that is joining would need a second scan soon."""
        others = set(self._topology.voters).difference(node_ids, self._services.context.peer_health.sick)
        return bool(others and others & self._members_to_scan().keys())

    async def _scan_first(self) -> None:
        self._scanned = await self._scan(STRAGGLER_S)
        if not self._scanned:
            self.end(NO_QUORUM)

    async def _rescan(self) -> None:
        """Add members. No client lists what the scan finds committed, so the earlier members must first report it."""
        scanned = await self._scan(READ_TIMEOUT_S)
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                await self.catch_up(self._tailer.poll_now())
        except TimeoutError:
            self.end(NO_QUORUM)
        else:
            self._scanned |= scanned
            if self._is_member_missing(self._members_read(-inf)):
                self._rescan_at_s = self._requester.now_s() + RESCAN_S

    def _members_to_scan(self) -> dict[int, _Gaps]:
        logs = self._tailer.logs
        readable = filter(self._services.context.peer_health.is_readable, self._requester.reachable(logs))
        return {node_id: self._gaps_of(node_id) for node_id in readable if logs[node_id].since_s < inf}

    async def _scan(self, straggler_s: float) -> dict[int, _Gaps]:
        """Find the undecided records. Return the members that were read in full, or none if those are too few."""
        members = self._members_to_scan()
        scan = PrefixScan(
            self._requester, self.prefix, members, self._tailer.sees_all_writes, straggler_s, self._compare
        )
        await scan.run()
        return {node_id: members[node_id] for node_id in scan.node_ids}

    def _compare(self, key: bytes, entries: Mapping[int, Mapping[bytes, ScanEntry]]) -> None:
        topology = self._services.topology()
        held = {node_id: entries[node_id].get(key) for node_id in topology.replicas_of(key) if node_id in entries}
        ballots = {node_id: NONE if entry is None else entry.record.ballot for node_id, entry in held.items()}
        ballot = shared_ballot(ballots, topology.majority, topology.votes_of(key))
        chosen = next((entry for entry in held.values() if entry and entry.record.ballot == ballot), None)
        committed = chosen.record if chosen else None
        if chosen and not chosen.tombstone and chosen.record.expires_at_ms > self._requester.now_ms() - JUST_EXPIRED_MS:
            self._feed.expiries.schedule(key, chosen.record.expires_at_ms)
        needs_read = ballot is None or is_intent(committed)
        if chosen and chosen.tombstone and min(ballots.values()) < chosen.record.ballot:
            needs_read = not self._feed.drop_events_before(key, chosen.record)  # A member may yet log an older put.
        for node_id, entry in held.items():
            if entry is not None and (needs_read or _is_undecided(entry, committed)):
                self.note_undecided(node_id, key)
                if is_intent(entry.record):
                    self.note_intent(WatchedIntent(key, entry.record.version, None))


def _gaining_members(before: Topology, after: Topology) -> set[int]:
    """Return the members that own a partition only in `after`, or all members unless that is an ordinary next step."""
    if after.epoch != before.epoch + 1 or after.n != before.n or (after.change is not None and after.change.is_forced):
        return {*before.by_node_id, *after.by_node_id}
    return {
        node_id for old, new in zip(before.owners, after.owners, strict=True) for node_id in new if node_id not in old
    }


def _pages_among(replies: Mapping[int, PeerResult]) -> dict[int, ScanReply]:
    return {node_id: reply for node_id, reply in replies.items() if isinstance(reply, ScanReply)}


def _is_undecided(entry: ScanEntry, committed: Record | None) -> bool:
    return committed is None or may_replace(entry.record, committed)
