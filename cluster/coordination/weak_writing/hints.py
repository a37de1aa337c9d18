"""Hinted handoff, which stores weak writes on this node's disk for replicas that could not be reached.

See DeCandia et al., "Dynamo: Amazon's Highly Available Key-value Store" (2007), section 4.6. Unlike in Dynamo, a hint
never counts toward a quorum. The one exception is an eventual write that needs a single acknowledgement and reached no
replica. That write is acknowledged on its hint alone, which is then called an only-copy hint.

The life of a hint:

1. It is stored on disk, in one row for all its targets, before the write is acknowledged.
2. It is sent to each target separately once that target is writable, in order and at a limited rate. The message is the
   write's ordinary yielding accept, under the write's own ballot.
3. A target no longer needs the hint if it has the write, a newer weak write, or a GC watermark above the write. If the
   target rejects the hint, the write is re-proposed to all replicas as a displaced write (displaced_writes.py).
   The same happens if this node leaves the cluster, or if the partition of an only-copy hint moves to other replicas.
4. It is deleted when its last target no longer needs it. At the size limit, the oldest hints are dropped undelivered,
   because anti-entropy also delivers their writes. So are hints whose values have expired while their targets are
   down. An only-copy hint is never dropped, because its write must still supersede the key's older value.

The targets of the hints are kept in memory, and the values only on disk. The disk does not always record that some of a
hint's targets are finished. After a restart those targets get the hint again, which has no effect.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from functools import partial
from itertools import batched

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.weak_writing.displaced_writes import DisplacedWrites, stored_size
from kvstore.cluster.coordination.weak_writing.outages import POLL_S
from kvstore.cluster.coordination.weak_writing.pending_versions import PendingVersions
from kvstore.cluster.protocol.messages.replication import Accept, Accepted, PeerResult, Refused
from kvstore.cluster.protocol.writes.weak_write import is_acknowledged
from kvstore.cluster.runtime.clock import sleep_to_tick
from kvstore.cluster.runtime.sweeps import sweep_regularly
from kvstore.cluster.runtime.tasks import call_safely, poll_until, set_result_once
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.engine import HintPage, StorageError
from kvstore.storage.record import Hint, Record

BYTES_MAX = 256 << 20
"""The default limit on the total size of the writes that a node stores for later delivery, such as hints."""
INTERVAL_S = 0.5
"""The delay before a failed delivery is retried, unless the target goes down and returns in that time."""
IN_FLIGHT = 1_024
"""The limit on hints in flight to one replica. A distant replica gets this many in each round trip."""
RATE_PER_S = 5_000
"""The limit on hints sent to one replica per second, so that hinted handoff does not crowd out client requests."""
PAGE_BYTES = 4 << 20
"""The limit on the total size of the hints that are loaded into memory at once for delivery to one replica."""
REPLY_TIMEOUT_S = 5.0
"""How long hinted handoff waits for a replica's reply. After a timeout, delivery to that replica is retried later."""
MERGES_MAX = 10_000
"""Hinted handoff pauses while this many rejected weak writes wait to be proposed again, as they are held in memory."""
EXPIRED_KEPT_MS = 60_000
"""How long a hint outlasts its value, so that a restarted replica gets it, and how often expired hints are dropped."""
EXPIRED_BATCH = 2_000
"""Dropping more hints at once would block the event loop."""

MERGED = -1
"""A placeholder for a hint's target node id. It means that the hint's write must be proposed through the key's primary
instead of being sent to one replica. The placeholder is never stored on disk.
"""
log = structlog.get_logger()


class _HintEntry:
    """The in-memory entry of a hint. The hint's key and value are only on disk."""

    __slots__ = ("expires_at_ms", "is_displaced", "is_only_copy", "partition", "size", "targets", "version")

    def __init__(self, hint: Hint, partition: int) -> None:
        self.targets = hint.targets
        self.is_only_copy = hint.is_only_copy
        self.partition = partition
        self.version = hint.record.version
        self.expires_at_ms = hint.record.expires_at_ms
        self.size = stored_size(hint.key, hint.record)
        self.is_displaced = False


class HintedHandoff:
    """Stores this node's hints for unreachable replicas, and runs the task that delivers the hints."""

    def __init__(self, services: NodeServices, displaced: DisplacedWrites, bytes_max: int) -> None:
        """Create an empty hint store. The displaced writes count toward `bytes_max` too."""
        self._context = services.context
        self._engine = services.engine
        self._commits = services.commits
        self._space = services.replica.space
        self._tasks = services.tasks
        self._partition_of = services.trees.partition_of
        self._displaced = displaced
        self._superseded = displaced.superseded
        self._topology = services.topology
        self._own_id = services.node_id
        self.bytes_max = bytes_max
        self._entries: dict[int, _HintEntry] = {}
        self._droppable: OrderedDict[int, None] = OrderedDict()
        self._waiting: dict[int, OrderedDict[int, None]] = {}
        self._replaying: set[int] = set()
        self._versions = PendingVersions()
        self._last_number = 0
        self._has_logged_full = False
        self._droppable_bytes = 0
        self.size_bytes = 0
        """The total size of all hints, as counted toward `bytes_max`."""
        self.delivered = 0
        """The number of hint deliveries since this node started. A hint counts once for each target."""
        self.dropped = 0
        """The number of hints that were dropped at the size limit, undelivered, since this node started."""
        self.on_added = displaced.on_added
        """Called with the partition and version of each new hint, before the hint is on disk."""

    # -- storing hints -----------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Load the list of stored hints from disk, without keeping their values. Await this method before any other."""
        is_complete = False
        while not is_complete:
            page = await self._engine.hints(self._last_number, 1_000, PAGE_BYTES)
            for number, hint in page.hints.items():
                self._add(number, hint)
                self._enqueue(number)
            self._drop_corrupt(page)
            self._last_number = max((self._last_number, *page.hints, *page.corrupt))
            is_complete = page.complete

    def add(
        self, key: bytes, record: Record, targets: tuple[int, ...], is_only_copy: bool, on_stored: Callable[[], None]
    ) -> bool:
        """Store a hint for the target nodes, and call `on_stored` once it is on disk. Return False if there is no
        space.
        """
        if not (self._space.charge(len(record.value or b"")) and self._make_space(key, record)):
            return False
        self._last_number += 1
        number = self._last_number
        hint = Hint(key, record, targets, is_only_copy)
        self._add(number, hint)
        call_safely(self.on_added, self._entries[number].partition, record.version)
        ticket = self._commits.put_hint(number, hint)
        self._commits.on_durable(ticket, partial(self._enqueue, number))
        self._commits.on_durable(ticket, on_stored)
        return True

    def has_capacity(self, key: bytes, record: Record) -> bool:
        """Return True if one more undelivered write would fit in the hint store, after evicting all droppable hints."""
        undroppable_bytes = self.size_bytes - self._droppable_bytes + self._displaced.size_bytes
        return undroppable_bytes + stored_size(key, record) <= self.bytes_max

    def _make_space(self, key: bytes, record: Record) -> bool:
        """Evict the oldest droppable hints until a write fits. If that cannot work, evict none and return False."""
        fits = self.has_capacity(key, record)
        while fits and self.size_bytes + self._displaced.size_bytes + stored_size(key, record) > self.bytes_max:
            self._remove(next(iter(self._droppable)))
            self.dropped += 1
        if not fits and not self._has_logged_full:
            log.warning(
                "Hint storage full: the stored hints may be the only copies of their writes and cannot be dropped. "
                "Bring the missing nodes back, or raise --hints-bytes-max",
                hints_bytes=self.size_bytes,
                kept_aside_bytes=self._displaced.size_bytes,
                hints_bytes_max=self.bytes_max,
            )
        self._has_logged_full = not fits
        return fits

    def _add(self, number: int, hint: Hint) -> None:
        entry = self._entries[number] = _HintEntry(hint, self._partition_of(hint.key))
        self._superseded.outages.note_missed(entry.version, None if hint.is_only_copy else hint.targets)
        self._versions.add(entry.partition, number, entry.version)
        self.size_bytes += entry.size
        if not entry.is_only_copy:
            self._mark_droppable(number, entry)

    def _mark_droppable(self, number: int, entry: _HintEntry) -> None:
        """Allow a hint to be evicted at the size limit, because it is not the only copy of its write."""
        entry.is_only_copy = False
        self._droppable[number] = None
        self._droppable_bytes += entry.size

    def _enqueue(self, number: int) -> None:
        """Queue a hint that is on disk for delivery to its current targets, or remove the hint if it has none."""
        entry = self._entries.get(number)
        if entry is None:
            return
        targets = self._current_targets(entry)
        for node_id in set(entry.targets).difference(targets):
            self._waiting.get(node_id, OrderedDict()).pop(number, None)
        entry.targets = targets
        for node_id in targets:
            self._waiting.setdefault(node_id, OrderedDict())[number] = None
        if not targets:
            self._remove(number)

    def _current_targets(self, entry: _HintEntry) -> tuple[int, ...]:
        """Return the nodes to which a hint must be delivered under the current cluster topology.

        During a membership change, a node counts only if it holds the partition both before and after the change. Any
        other node might accept the hint and then drop the partition.
        """
        topology = self._topology()
        if not topology.is_changed:
            return entry.targets
        lasting = tuple(
            node_id
            for node_id in entry.targets
            if all(node_id in replica_set for replica_set in topology.replica_sets[entry.partition])
        )
        needs_merge = MERGED in entry.targets or (entry.is_only_copy and lasting != entry.targets)
        return (MERGED,) if needs_merge or self._own_id in topology.leaving else lasting

    def retarget(self) -> None:
        """Recompute the targets of all queued hints after a topology change."""
        for number in sorted({number for waiting in self._waiting.values() for number in waiting}):
            self._enqueue(number)

    def _remove(self, number: int) -> None:
        entry = self._entries.pop(number)
        self._versions.remove(entry.partition, number)
        self.size_bytes -= entry.size
        if not entry.is_only_copy:
            del self._droppable[number]
            self._droppable_bytes -= entry.size
        for node_id in entry.targets:
            if node_id in self._waiting:
                self._waiting[node_id].pop(number, None)
        self._commits.drop_hint(number)

    async def sweep_expired(self) -> None:
        """Drop the hints of expired values until cancelled. A wrong clock only leaves more work to anti-entropy."""
        await sweep_regularly(self._drop_expired, self._context.ballots.now_ms, EXPIRED_KEPT_MS)

    async def _drop_expired(self) -> bool:
        before_ms = self._context.ballots.now_ms() - EXPIRED_KEPT_MS
        for numbers in batched(list(self._droppable), EXPIRED_BATCH):
            for number in numbers:
                entry = self._entries.get(number)
                if entry and 0 < entry.expires_at_ms <= before_ms and not any(map(self._is_available, entry.targets)):
                    self._remove(number)
            await asyncio.sleep(0)
        return True

    def _drop_corrupt(self, page: HintPage) -> None:
        for number, reason in page.corrupt.items():
            log.error("Corrupt hint on disk; dropping it without delivery", hint=number, reason=reason)
            if number in self._entries:
                self._remove(number)
            else:
                self._commits.drop_hint(number)

    # -- replaying ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Deliver hints until cancelled, with an independent task for each target that is writable."""
        while True:
            for node_id, waiting in self._waiting.items():
                if waiting and node_id not in self._replaying and self._is_available(node_id):
                    self._replaying.add(node_id)
                    self._tasks.spawn(self._replay(node_id), "replay hints")
            await sleep_to_tick(self._context.clock, POLL_S if self._entries else INTERVAL_S)

    def _is_available(self, node_id: int) -> bool:
        return node_id == MERGED or self._context.peer_health.is_writable(node_id)

    async def _replay(self, node_id: int) -> None:
        """Make one delivery pass over the hints that are queued for a target, and pause if some of them remain."""
        waiting = self._waiting[node_id]
        last = max(waiting, default=0)
        try:
            await self._deliver_pages(node_id, deque(sorted(waiting)))
            await poll_until(
                lambda: next(iter(waiting), last + 1) > last or not self._is_available(node_id), INTERVAL_S, POLL_S
            )
        finally:
            self._replaying.discard(node_id)

    async def _deliver_pages(self, node_id: int, numbers: deque[int]) -> None:
        try:
            while numbers and self._is_available(node_id) and len(self._displaced) < MERGES_MAX:
                began_s = self._context.clock.monotonic_s()
                batch = await self._load_page(node_id, numbers)
                if batch and not await self._deliver(node_id, batch):
                    return
                due_s = began_s + len(batch) / RATE_PER_S
                await asyncio.sleep(max(due_s - self._context.clock.monotonic_s(), 0.0))
        except StorageError as error:
            log.error("Cannot read hints from disk; delivery will be retried", error=str(error))

    async def _load_page(self, node_id: int, numbers: deque[int]) -> dict[int, Hint]:
        """Load the next page of hints that a replica still needs from disk, and remove their ids from `numbers`."""
        page = await self._engine.hints(numbers[0] - 1, IN_FLIGHT, PAGE_BYTES)
        self._drop_corrupt(page)
        last = numbers[-1] if page.complete else max(page.hints)
        batch: dict[int, Hint] = {}
        while numbers and numbers[0] <= last:
            number = numbers.popleft()
            if number not in self._waiting[node_id]:
                continue
            if number in page.hints:
                batch[number] = page.hints[number]
            else:
                log.error("Hint not found on disk; dropping it without delivery", hint=number)
                self._remove(number)
        return batch

    async def _deliver(self, node_id: int, hints: Mapping[int, Hint]) -> bool:
        """Send hints to a target and wait for its replies. Return False if delivery to the target should pause."""
        if node_id == MERGED:
            for number, hint in hints.items():
                self._displace(number, node_id, hint)
            return True
        loop = asyncio.get_running_loop()
        handled = list[asyncio.Future[bool]]()
        for number, hint in hints.items():
            accept = Accept(hint.key, hint.record, NONE, yielding=True)
            handled.append(loop.create_future())
            self._context.transport.send(node_id, accept, partial(self._on_reply, handled[-1], number, hint))
        replies = asyncio.gather(*handled)
        deadline_s = loop.time() + REPLY_TIMEOUT_S
        while not replies.done() and self._is_available(node_id) and loop.time() < deadline_s:
            await asyncio.wait([replies], timeout=POLL_S)
        return replies.done() and any(replies.result())

    def _on_reply(
        self, handled: asyncio.Future[bool], number: int, hint: Hint, node_id: int, reply: PeerResult
    ) -> None:
        """Handle a target's reply to a hint, even a late one. `handled` becomes False if the delivery failed."""
        if type(reply) is Refused and (entry := self._entries.get(number)) is not None and entry.is_only_copy:
            self._superseded.on_rejected(hint.key, entry.version, reply.version)
        is_delivered = type(reply) is Accepted or is_acknowledged(reply, hint.record)
        if is_delivered:
            self._mark_delivered(number, node_id, hint)
        elif type(reply) is Refused:
            self._displace(number, node_id, hint)
        set_result_once(handled, is_delivered or type(reply) is Refused)

    def _displace(self, number: int, node_id: int, hint: Hint) -> None:
        """Schedule a hint's write to be proposed through the key's primary, because the target replica rejected the
        hint.

        A replica rejects a hint because of a Paxos promise or because it holds a strong write.
        """
        entry = self._entries.get(number)
        if entry is None:
            return
        # Keep the hint until the displaced write is on disk, so that the write is always stored as one or the other.
        mark_delivered = partial(self._mark_delivered, number, node_id, hint)
        if entry.is_displaced:
            self._commits.on_durable(self._commits.ticket, mark_delivered)
        else:
            entry.is_displaced = True
            self._displaced.add_rejected_hint(hint.key, hint.record, mark_delivered)

    def _mark_delivered(self, number: int, node_id: int, hint: Hint) -> None:
        """Record that a target no longer needs a hint, and remove the hint if that was its last target."""
        entry = self._entries.get(number)
        if entry is None or node_id not in entry.targets:
            return
        self.delivered += 1
        entry.targets = tuple(target for target in entry.targets if target != node_id)
        self._waiting[node_id].pop(number, None)
        if not entry.targets:
            self._remove(number)
            return
        if entry.is_only_copy:
            self._mark_droppable(number, entry)
        # Update the hint's row only if no other target is writable. Otherwise the row is about to be deleted.
        if not any(map(self._context.peer_health.is_writable, entry.targets)):
            self._commits.put_hint(number, Hint(hint.key, hint.record, entry.targets, False))

    # -- statistics --------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def only_copy_count(self) -> int:
        """The number of only-copy hints."""
        return len(self._entries) - len(self._droppable)

    def oldest_version(self, partition: int) -> int | None:
        """Return the lowest version among the partition's hints, or None if there are none."""
        return self._versions.oldest(partition)

    def counts_by_target(self) -> dict[int, int]:
        """Return the number of queued hints for each target, by node id."""
        return {node_id: len(waiting) for node_id, waiting in self._waiting.items() if waiting and node_id != MERGED}

    def oldest_age_s(self, now_ms: int) -> float:
        """Return the age in seconds of the write whose hint has been queued longest, or 0 if no hint is queued."""
        heads = [next(iter(waiting)) for waiting in self._waiting.values() if waiting]
        oldest_ms = min((unix_ms_of(self._entries[number].version) for number in heads), default=now_ms)
        return max(now_ms - oldest_ms, 0) / 1000
