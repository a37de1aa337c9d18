"""The event feed, which turns change log entries into events, once for all the watch subscribers of a node.

A write that a majority of replicas has logged under the same ballot is committed, and becomes an event immediately. Any
other entry is *pending*. It comes from a write that is in progress or has failed, from a repair, or from a transaction
that has locked the key. If no newer write is committed soon, a strong read determines what the key holds. An event id
never advances past a pending entry.
"""

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Callable

from msgspec.structs import replace

from kvstore.cluster.protocol.messages.watches import ChangeLogEntry
from kvstore.cluster.runtime.ballot_clock import CLOCK_JUMP_MS
from kvstore.cluster.runtime.tasks import Tasks, poll_until
from kvstore.cluster.watching.events import (
    WatchCursor,
    WatchedIntent,
    WatchEvent,
    WatchUnavailable,
    kind_of,
    may_replace,
    purged_tombstone,
    rank_of,
)
from kvstore.cluster.watching.expiries import LOOKAHEAD_S, ExpiryScheduler
from kvstore.cluster.watching.log_tailer import LogTailer
from kvstore.cluster.watching.peer_requests import READS_AT_ONCE, UNAVAILABLE_AFTER_S, WatchRequester
from kvstore.cluster.watching.subscriber_index import SubscriberIndex, covering_prefixes
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, is_intent

TICK_S = 0.05
"""How often the watch event feed checks for unconfirmed writes, for expired values, and whether it has to stop."""
READ_AFTER_S = 0.3
"""How long a watch waits for a majority of replicas to log a write, before it reads the key to learn the outcome.

Writes and transactions normally finish sooner. An earlier read would skip versions and interfere with them.
"""
PENDING_MAX = 50_000
"""A node ends its watches if more than this many writes in one member's change log are not yet known to be committed.

The limit bounds memory use.
"""
LAST_EVENTS_MAX = 50_000
"""The number of keys for which the event feed remembers the last event, in order to drop duplicates."""
DECIDED_INTENTS_MAX = 10_000
"""How many intents the event feed remembers in order to ignore their entries in slower logs. A duplicate is safe."""
IDLE_S = 5.0
"""How long the event feed keeps running after its last subscriber has left."""
NO_QUORUM = "too few replicas of some keys are reachable and healthy"
Votes = dict[int, ChangeLogEntry]
"""The change log entries in which replicas reported the same write (one ballot of one key), by node id."""


class EventFeed:
    """Produces the events for all watches on a node. It runs from the first watch until it is idle or fails."""

    def __init__(self, requester: WatchRequester) -> None:
        self._requester = requester
        self._tasks = Tasks()
        self.subscribers = SubscriberIndex()
        self.expiries = ExpiryScheduler(requester, self._tasks, self.subscribers)
        self.tailer = LogTailer(requester, self._tasks, on_entry=self._on_entry, on_gap=self._on_gap)
        self._pending: dict[bytes, dict[int, Votes]] = {}
        """The change log entries whose writes are not yet known to be committed, by key and ballot."""
        self._pending_by_log: defaultdict[int, OrderedDict[ChangeLogEntry, float]] = defaultdict(OrderedDict)
        """The change log entries whose writes are not yet known to be committed, by node id.

        Each node's entries are in log order, and map to their arrival times.
        """
        self._to_read: OrderedDict[bytes, None] = OrderedDict()
        self._reading: set[bytes] = set()
        self._last_events: OrderedDict[bytes, tuple[int, int]] = OrderedDict()
        """For each recently changed key, the rank (see events.py) and ballot of its last watch event."""
        self._evicted_rank = 0
        """The highest rank among the watch events that were evicted from `_last_events`."""
        self._began_s = requester.now_s()
        self._needed_s = self._began_s
        """The monotonic time at which the watch event feed last had a subscriber."""
        self._searched_s = self._began_s
        """When the last search for expiring values started."""
        self._searched_ms = requester.now_ms()
        """The same moment as a Unix time."""
        self._joining = 0
        self.stop_reason: str | None = None
        self.on_undecided: Callable[[int, bytes], None] = lambda node_id, key: None
        """Is called if a replica holds a write that is not committed, but may still be. See coverage.py."""
        self.on_intent: Callable[[WatchedIntent], None] = lambda intent: None
        self._decided_intents: OrderedDict[tuple[WatchedIntent, int], None] = OrderedDict()

    async def include(self, prefix: bytes, timeout_s: float, *, resumes: bool) -> None:
        """Start watching a key prefix, and return once every later change under the prefix will produce an event.

        Raises WatchUnavailable if that is not achieved within the timeout, or if the feed has stopped.
        """
        if not prefix.startswith(self.tailer.prefixes):
            self.tailer.prefixes = covering_prefixes([*self.tailer.prefixes, prefix])
        self._joining += 1
        try:
            async with asyncio.timeout(min(timeout_s, UNAVAILABLE_AFTER_S)):
                await self.tailer.wait_until_caught_up()
                if resumes:  # The client may have received later writes from another node, and must not go back.
                    await self.wait_for_pending(prefix)
        except TimeoutError:
            raise WatchUnavailable(self.stop_reason or NO_QUORUM) from None
        finally:
            self._joining -= 1
        if self.stop_reason is not None:
            raise WatchUnavailable(self.stop_reason)
        if prefix not in self.subscribers.by_prefix:
            self.expiries.search([prefix], self._requester.now_ms())

    async def wait_for_pending(self, prefix: bytes) -> None:
        """Wait for the outcome of each write under `prefix` that is now logged but not known to be committed."""
        logs = self._pending_by_log.values()
        pending = [(entries, entry) for entries in logs for entry in entries if entry.key.startswith(prefix)]
        await poll_until(lambda: not any(entry in entries for entries, entry in pending), float("inf"))

    def pending_prefixes(self) -> set[bytes]:
        """Return the watched prefixes under which a write is logged but not known to be committed."""
        return {prefix for key in self._pending for prefix in self.subscribers.prefixes_of(key)}

    def id(self) -> str:
        """Return the event id that covers all the events sent so far."""
        positions = {}
        for node_id, log in self.tailer.contiguous_logs().items():
            oldest = next(iter(self._pending_by_log[node_id]), None)
            positions[node_id] = log.boot_id, log.position if oldest is None else min(log.position, oldest.position)
        return str(WatchCursor(self.tailer.topology.epoch, self.expiries.done_ms, positions))

    async def run(self) -> None:
        """Do the periodic work of the watch event feed until it is idle or fails, and then end all its watches."""
        reason = None
        try:
            while (reason := self._reason_to_stop()) is None:
                self._read_overdue()
                self._check_clock()
                self.expiries.read_due()
                if self._requester.now_s() > self._searched_s + LOOKAHEAD_S / 2:
                    self._search_expiries()
                await asyncio.sleep(TICK_S)
        finally:
            self.stop_reason = reason or "this node is stopping"
            for subscriber in self.subscribers.all():
                subscriber.end(self.stop_reason)
            await self._tasks.cancel_all()

    def _reason_to_stop(self) -> str | None:
        now_s = self._requester.now_s()
        if self._joining or self.subscribers.by_prefix:
            self._needed_s = now_s
        if self._requester.services.node_id not in self._requester.services.topology().by_node_id:
            return "this node is no longer a member of its cluster"
        observed_s = max(self._began_s, self.tailer.complete_until_s)
        if now_s - UNAVAILABLE_AFTER_S > min(observed_s, self.expiries.failing_since_s or now_s):
            return NO_QUORUM
        if not self._requester.services.context.peer_health.is_clock_right:
            return "this node's clock is wrong, so it cannot tell when values expire"
        if any(len(entries) > PENDING_MAX for entries in self._pending_by_log.values()):
            return "keys are changing faster than this node can process the changes"
        return "no watches are open" if now_s > self._needed_s + IDLE_S else None

    def _search_expiries(self) -> None:
        if not self._joining:
            self.tailer.prefixes = covering_prefixes(self.subscribers.by_prefix)
        self._searched_s, self._searched_ms = self._requester.now_s(), self._requester.now_ms()
        self.expiries.search(self.tailer.prefixes, self._searched_ms)

    def _check_clock(self) -> None:
        """Reset the watches if the cluster's time has jumped, and search the time that it has skipped.

        After a jump forward, values can be purged before they are read. After a jump back, expired values can return.
        The search is needed too, because a client may list the keys on a node whose clock has not jumped yet.
        """
        expected_ms = self._searched_ms + int(1000 * (self._requester.now_s() - self._searched_s))
        if abs(self._requester.now_ms() - expected_ms) > CLOCK_JUMP_MS:
            for subscriber in self.subscribers.all():
                subscriber.reset("expiries may have been missed because the clocks have jumped")
            self.expiries.search(self.tailer.prefixes, self._searched_ms)
            self._search_expiries()

    def _on_gap(self) -> None:
        """Tell all watch subscribers that they may have missed events."""
        for subscriber in self.subscribers.all():
            subscriber.reset("events may have been missed because several replicas restarted or this node fell behind")
        if self.subscribers.by_prefix:
            self._search_expiries()

    # -- from log entries to events ----------------------------------------------------------------------------------

    def _on_entry(self, node_id: int, entry: ChangeLogEntry) -> None:
        """Process a write from one replica's change log, and emit a watch event once a majority has logged it."""
        key = entry.key
        record = entry.record
        last_event = self._last_events.get(key)
        if not self.subscribers.is_watched(key):
            return
        if last_event is not None and record.ballot <= last_event[1]:
            if entry.rank > last_event[0]:
                self.on_undecided(node_id, key)
            if is_intent(record):
                self._report_intent(entry, is_decided=True, is_rolled_back=False)
            return
        self.expiries.schedule(key, record.expires_at_ms)
        ballots = self._pending.setdefault(key, {})
        votes = ballots.setdefault(record.ballot, {})
        self._pending_by_log[node_id].setdefault(votes.setdefault(node_id, entry), self._requester.now_s())
        topology = self._requester.services.topology()
        voters = [replica_id for replica_id in topology.replicas_of(key) if replica_id in votes]
        if is_intent(record) or topology.votes_of(key)(voters) < topology.majority:
            return
        is_enough = entry.has_value or not any(each.wants_values for each in self.subscribers.subscribers_of(key))
        if is_enough and (last_event is not None or entry.rank > self._evicted_rank):
            self._on_chosen(key, record if entry.has_value else replace(record, value=b""), [])
        else:
            self._to_read[key] = None
            self._begin_reads()

    def _on_chosen(self, key: bytes, record: Record, read_entries: list[tuple[int, ChangeLogEntry]]) -> None:
        """Handle a record that is known to be committed, and emit a watch event if the key has changed.

        The key's change log entries up to the record's ballot stop waiting for an outcome. So do `read_entries`, which
        were already waiting before the strong read that returned the record.
        """
        ballots = self._pending.get(key, {})
        covered = [vote for ballot in ballots if ballot <= record.ballot for vote in ballots[ballot].items()]
        resolved = read_entries + covered
        for node_id, entry in resolved:
            if may_replace(entry.record, record):
                self.on_undecided(node_id, key)
            if is_intent(entry.record):
                is_decided = not may_replace(entry.record, record)
                is_rolled_back = is_decided and record.version == entry.record.version
                self._report_intent(entry, is_decided=is_decided, is_rolled_back=is_rolled_back)
            if self._pending_by_log[node_id].pop(entry, None) is not None:
                del ballots[entry.record.ballot][node_id]
                if not ballots[entry.record.ballot]:
                    del ballots[entry.record.ballot]
        if not ballots:
            self._pending.pop(key, None)
        kind = kind_of(record, [entry for _, entry in resolved])
        rank = rank_of(record)
        if kind is None or rank <= self._last_events.get(key, (0, 0))[0]:
            return
        self._remember(key, rank, record.ballot)
        self.expiries.schedule(key, record.expires_at_ms)
        event = WatchEvent(key, kind, record, self.id())
        for subscriber in self.subscribers.subscribers_of(key):
            subscriber.on_event(event)

    def _report_intent(self, entry: ChangeLogEntry, *, is_decided: bool, is_rolled_back: bool) -> None:
        intent = WatchedIntent(entry.key, entry.record.version, entry.attempt)
        if (intent, entry.record.ballot) in self._decided_intents:
            return
        if is_decided:
            self._decided_intents[intent, entry.record.ballot] = None
            if len(self._decided_intents) > DECIDED_INTENTS_MAX:
                self._decided_intents.popitem(last=False)
        if not is_rolled_back:
            self.on_intent(intent)

    def _remember(self, key: bytes, rank: int, ballot: int) -> None:
        self._last_events[key] = rank, ballot
        self._last_events.move_to_end(key)
        if len(self._last_events) > LAST_EVENTS_MAX:
            self._evicted_rank = max(self._evicted_rank, self._last_events.popitem(last=False)[1][0])

    def drop_events_before(self, key: bytes, tombstone: Record) -> bool:
        """Drop the late events of a key that is known to be deleted. Return False if an older one was already sent.

        A client that has listed the key as absent has no version by which it could recognise a late put.
        """
        rank, ballot = self._last_events.get(key, (0, NONE))
        if rank >= rank_of(tombstone):
            return True
        self._remember(key, rank_of(tombstone) - 1, ballot)
        return ballot == NONE

    def _read_overdue(self) -> None:
        before_s = self._requester.now_s() - READ_AFTER_S
        for entries in self._pending_by_log.values():
            for entry, arrived_s in entries.items():
                if arrived_s > before_s:
                    break
                self._to_read[entry.key] = None
        self._begin_reads()

    def _begin_reads(self) -> None:
        for _ in range(len(self._to_read)):
            if len(self._reading) >= READS_AT_ONCE:
                return
            key, _ = self._to_read.popitem(last=False)
            if key in self._reading:
                self._to_read[key] = None
            elif key in self._pending:
                self._reading.add(key)
                self._tasks.spawn(self._read(key), "read a watched key")

    async def _read(self, key: bytes) -> None:
        """Find out with a strong read what became of a key's unconfirmed writes.

        If the read fails, end the key's watches.
        """
        read_entries = [vote for votes in self._pending.get(key, {}).values() for vote in votes.items()]
        try:
            record = await self._requester.read(key) or self._on_absent(key, [entry for _, entry in read_entries])
        except WatchUnavailable as error:
            record = purged_tombstone([])
            for subscriber in self.subscribers.subscribers_of(key):
                subscriber.end(str(error))
        self._on_chosen(key, record, read_entries)
        self._reading.remove(key)
        self._begin_reads()

    def _on_absent(self, key: bytes, entries: list[ChangeLogEntry]) -> Record:
        """Handle a key of which a majority has no record, and return a tombstone that produces no event.

        A logged delete has then either been purged or not been committed. In the second case, its event would make
        clients drop a later put with a lower version, so they must list the keys instead.
        """
        if kind_of(purged_tombstone(entries), entries) is not None:
            for subscriber in self.subscribers.subscribers_of(key):
                subscriber.reset("the outcome of a delete is unknown")
        return purged_tombstone([])
