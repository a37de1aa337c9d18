"""Hinted handoff: weak writes kept on this node's disk for home replicas that could not be reached.

DeCandia et al., "Dynamo: Amazon's Highly Available Key-value Store" (2007), section 4.6. One difference: a hint is
never a vote. Only an eventual write that asks for one acknowledgement, and reached no home replica, is answered for its
hint alone, which is a **sole** hint then.

    stored      on disk before the write is answered, one row for all its targets
    replayed    to each target by itself once it is writable, in the order of the hints' numbers, so many at a time, as
                the ordinary yielding accept of the write, under its own ballot
    done with   by a target that has it, or something newer and weak, or a floor above it; or that refuses it: then the
                record is kept aside and merged back (merge_back.py), which reaches all
    merged      in place of that, where this node leaves, or the partition of a sole one has other replicas by now
    dropped     with its last target; or unsent at the bound, the oldest first, for anti-entropy brings it too. Never a
                sole one

Which hint is for whom is in memory, the values are on disk only. What memory knows and the disk does not is that some
targets of several are done with: after a restart those are sent it once more, which does nothing.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from functools import partial

import structlog

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.coordination.pending_versions import PendingVersions
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages import Accept, Accepted, PeerResult, Refused
from kvstore.cluster.protocol.weak_write import is_acknowledged
from kvstore.cluster.runtime.tasks import Tasks, call_safely, set_result_once
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.engine import HintPage, StorageEngine, StorageError
from kvstore.storage.group_commit import GroupCommit
from kvstore.storage.record import Hint, Record

BYTES_MAX = 256 << 20
"""Unless it is set."""
OVERHEAD_BYTES = 512
"""What a hint counts for beside its key and value: its row, and its place in memory."""
INTERVAL_S = 0.5
"""Between two looks at who has returned, and before a target that did not take a hint is tried again."""
IN_FLIGHT = 64
"""Hints on their way to one target at a time: they are not to crowd out the applications."""
RATE_PER_S = 2_000
"""Hints sent to one target in a second at most."""
PAGE_BYTES = 4 << 20
"""Values in memory at a time, per target."""
REPLY_TIMEOUT_S = 5.0
"""A target that does not answer for so long is left alone until the next look."""
MERGES_MAX = 10_000
"""Replaying waits while so many records are kept aside already: those are in memory with their values."""

MERGED = -1
"""In place of a target, in memory only: whoever holds the key, by way of merge_back.py."""
StoreDisplaced = Callable[[bytes, Record, Callable[[], None]], None]
"""(key, record, kept): keeps the record on disk, then calls kept."""
log = structlog.get_logger()


class _Kept:
    """What memory knows of a hint."""

    __slots__ = ("is_kept_aside", "is_sole", "partition", "size", "targets", "version")

    def __init__(self, hint: Hint, partition: int) -> None:
        self.targets = hint.targets
        self.is_sole = hint.is_only_copy
        self.partition = partition
        self.version = hint.record.version
        self.size = stored_size(hint.key, hint.record)
        self.is_kept_aside = False


class HintedHandoff:
    """The hints of one node, and the task that delivers them."""

    def __init__(
        self,
        context: ProtocolContext,
        engine: StorageEngine,
        commits: GroupCommit,
        tasks: Tasks,
        *,
        topology: Callable[[], Topology],
        own_id: int,
        partition_of: Callable[[bytes], int],
        store_displaced: StoreDisplaced,
        displaced_usage: Callable[[], tuple[int, int]],
        on_added: Callable[[int, int], None],
        bytes_max: int = BYTES_MAX,
    ) -> None:
        """kept_aside(): how many records wait to be merged back, and their bytes, which count with the hints'."""
        self._context = context
        self._engine = engine
        self._commits = commits
        self._tasks = tasks
        self._partition_of = partition_of
        self._store_displaced = store_displaced
        self._displaced_usage = displaced_usage
        self._topology = topology
        self._own_id = own_id
        self.bytes_max = bytes_max
        self._entries: dict[int, _Kept] = {}
        self._droppable: OrderedDict[int, None] = OrderedDict()
        self._waiting: dict[int, OrderedDict[int, None]] = {}
        self._replaying: set[int] = set()
        self._versions = PendingVersions()
        self._last_number = 0
        self._says_full = False
        self._droppable_bytes = 0
        self.size_bytes = 0
        """All that is kept, as it counts at the bound."""
        self.delivered = 0
        """Times that a target was done with a hint, since this node started."""
        self.dropped = 0
        """Hints that were dropped unsent at the bound, since this node started."""
        self.on_added = on_added
        """Called with partition and origin of each hint that is added, before it is on disk."""

    # -- what is kept ------------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Learns what is on disk; to be awaited before anything else."""
        is_complete = False
        while not is_complete:
            page = await self._engine.hints(self._last_number, 1_000, PAGE_BYTES)
            for number, hint in page.hints.items():
                self._add(number, hint)
                self._enqueue(number)
            self._drop_damaged(page)
            self._last_number = max((self._last_number, *page.hints, *page.corrupt))
            is_complete = page.complete

    def add(self, key: bytes, record: Record, targets: tuple[int, ...], sole: bool, stored: Callable[[], None]) -> bool:
        """Keeps the write for these targets; stored() follows once it is on disk. False when there is no room."""
        if not self._make_room(stored_size(key, record)):
            return False
        self._last_number += 1
        number = self._last_number
        hint = Hint(key, record, targets, sole)
        self._add(number, hint)
        call_safely(self.on_added, self._entries[number].partition, record.version)
        ticket = self._commits.put_hint(number, hint)
        self._commits.on_durable(ticket, partial(self._enqueue, number))
        self._commits.on_durable(ticket, stored)
        return True

    def has_capacity(self, key: bytes, record: Record) -> bool:
        """Whether one more write could be kept, here or aside, once what may go has gone."""
        used = self.size_bytes - self._droppable_bytes + self._displaced_usage()[1]
        return used + stored_size(key, record) <= self.bytes_max

    def _make_room(self, size: int) -> bool:
        """Drops the oldest that may go until so many bytes fit; False, and drops none, when they never would."""
        kept_aside = self._displaced_usage()[1]
        has_room = self.size_bytes - self._droppable_bytes + kept_aside + size <= self.bytes_max
        while has_room and self.size_bytes + kept_aside + size > self.bytes_max:
            self._remove(next(iter(self._droppable)))
            self.dropped += 1
        if not has_room and not self._says_full:
            log.warning(
                "there is no room for more hints: what is kept may not be dropped, as it may be the only copy",
                hints_bytes=self.size_bytes,
                kept_aside_bytes=kept_aside,
                hints_bytes_max=self.bytes_max,
            )
        self._says_full = not has_room
        return has_room

    def _add(self, number: int, hint: Hint) -> None:
        kept = self._entries[number] = _Kept(hint, self._partition_of(hint.key))
        self._versions.add(kept.partition, number, kept.version)
        self.size_bytes += kept.size
        if not kept.is_sole:
            self._let_go(number, kept)

    def _let_go(self, number: int, kept: _Kept) -> None:
        """At the bound it may be dropped."""
        kept.is_sole = False
        self._droppable[number] = None
        self._droppable_bytes += kept.size

    def _enqueue(self, number: int) -> None:
        """It is on disk."""
        kept = self._entries.get(number)
        if kept is None:
            return
        targets = self._targets_now(kept)
        for node_id in set(kept.targets).difference(targets):
            self._waiting.get(node_id, OrderedDict()).pop(number, None)
        kept.targets = targets
        for node_id in targets:
            self._waiting.setdefault(node_id, OrderedDict())[number] = None
        if not targets:
            self._remove(number)

    def _targets_now(self, kept: _Kept) -> tuple[int, ...]:
        """Only a replica that has the partition whatever becomes of a change: another might take it, and drop it."""
        topology = self._topology()
        if not topology.is_changed:
            return kept.targets
        lasting = tuple(
            node_id for node_id in kept.targets if all(node_id in one for one in topology.replica_sets[kept.partition])
        )
        is_astray = MERGED in kept.targets or (kept.is_sole and lasting != kept.targets)
        return (MERGED,) if is_astray or self._own_id in topology.leaving else lasting

    def retarget(self) -> None:
        """The topology is another one."""
        for number in sorted({number for waiting in self._waiting.values() for number in waiting}):
            self._enqueue(number)

    def _remove(self, number: int) -> None:
        kept = self._entries.pop(number)
        self._versions.remove(kept.partition, number)
        self.size_bytes -= kept.size
        if not kept.is_sole:
            del self._droppable[number]
            self._droppable_bytes -= kept.size
        for node_id in kept.targets:
            if node_id in self._waiting:
                self._waiting[node_id].pop(number, None)
        self._commits.drop_hint(number)

    def _drop_damaged(self, page: HintPage) -> None:
        for number, reason in page.corrupt.items():
            log.error("a hint is damaged and can't be delivered; it is dropped", hint=number, reason=reason)
            if number in self._entries:
                self._remove(number)
            else:
                self._commits.drop_hint(number)

    # -- replaying ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Replays, for ever: to each target that is writable, whatever becomes of the others."""
        while True:
            for node_id, waiting in self._waiting.items():
                if waiting and node_id not in self._replaying and self._is_there(node_id):
                    self._replaying.add(node_id)
                    self._tasks.spawn(self._replay(node_id), "replay hints")
            await asyncio.sleep(INTERVAL_S)

    def _is_there(self, node_id: int) -> bool:
        return node_id == MERGED or self._context.peer_health.is_writable(node_id)

    async def _replay(self, node_id: int) -> None:
        """One pass over what waits for a target."""
        numbers = deque(sorted(self._waiting[node_id]))
        try:
            while numbers and self._is_there(node_id) and self._displaced_usage()[0] < MERGES_MAX:
                began_s = self._context.clock.monotonic_s()
                batch = await self._read_first(node_id, numbers)
                if batch and not await self._deliver(node_id, batch):
                    return
                due_s = began_s + len(batch) / RATE_PER_S
                await asyncio.sleep(max(due_s - self._context.clock.monotonic_s(), 0.0))
        except StorageError as error:
            log.error("hints can't be read", error=str(error))
        finally:
            self._replaying.discard(node_id)

    async def _read_first(self, node_id: int, numbers: deque[int]) -> dict[int, Hint]:
        """Takes the first of these numbers away and gives their hints: those that still wait for this target."""
        page = await self._engine.hints(numbers[0] - 1, IN_FLIGHT, PAGE_BYTES)
        self._drop_damaged(page)
        last = numbers[-1] if page.complete else max(page.hints)
        batch: dict[int, Hint] = {}
        while numbers and numbers[0] <= last:
            number = numbers.popleft()
            if number not in self._waiting[node_id]:
                continue
            if number in page.hints:
                batch[number] = page.hints[number]
            else:
                log.error("a hint is gone from the disk; it is forgotten", hint=number)
                self._remove(number)
        return batch

    async def _deliver(self, node_id: int, hints: Mapping[int, Hint]) -> bool:
        """Sends them all and waits for what comes. False when the target is better left alone for a while."""
        if node_id == MERGED:
            for number, hint in hints.items():
                self._refused(number, node_id, hint)
            return True
        loop = asyncio.get_running_loop()
        answered = list[asyncio.Future[bool]]()
        for number, hint in hints.items():
            accept = Accept(hint.key, hint.record, NONE, yielding=True)
            answered.append(loop.create_future())
            self._context.transport.send(node_id, accept, partial(self._answered, answered[-1], number, hint))
        _, silent = await asyncio.wait(answered, timeout=REPLY_TIMEOUT_S)
        return not silent and any(one.result() for one in answered)

    def _answered(
        self, answered: asyncio.Future[bool], number: int, hint: Hint, node_id: int, answer: PeerResult
    ) -> None:
        """answered: is told whether the target needs the hint no longer. It may come late, and counts all the same."""
        is_taken_now = type(answer) is Accepted or is_acknowledged(answer, hint.record)
        if is_taken_now:
            self._done(number, node_id, hint)
        elif type(answer) is Refused:
            self._refused(number, node_id, hint)
        set_result_once(answered, is_taken_now or type(answer) is Refused)

    def _refused(self, number: int, node_id: int, hint: Hint) -> None:
        """A promise, or a strong record, is in the way: the write has to be merged."""
        kept = self._entries.get(number)
        if kept is None:
            return
        # Not before it is on disk there: at no moment may neither of the two know of it.
        done = partial(self._done, number, node_id, hint)
        if kept.is_kept_aside:
            self._commits.on_durable(self._commits.ticket, done)
        else:
            kept.is_kept_aside = True
            self._store_displaced(hint.key, hint.record, done)

    def _done(self, number: int, node_id: int, hint: Hint) -> None:
        """This target needs it no longer."""
        kept = self._entries.get(number)
        if kept is None or node_id not in kept.targets:
            return
        self.delivered += 1
        kept.targets = tuple(target for target in kept.targets if target != node_id)
        self._waiting[node_id].pop(number, None)
        if not kept.targets:
            self._remove(number)
            return
        if kept.is_sole:
            self._let_go(number, kept)
        if not any(map(self._context.peer_health.is_writable, kept.targets)):  # else it is gone in a moment
            self._commits.put_hint(number, Hint(hint.key, hint.record, kept.targets, False))

    # -- what others ask ---------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def only_copy_count(self) -> int:
        """Hints that may be the only copy of their write."""
        return len(self._entries) - len(self._droppable)

    def oldest_version(self, partition: int) -> int | None:
        """The lowest origin of which a hint is kept in this partition; None when there is none."""
        return self._versions.oldest(partition)

    def counts_by_target(self) -> dict[int, int]:
        """How many wait for each slot."""
        return {node_id: len(waiting) for node_id, waiting in self._waiting.items() if waiting and node_id != MERGED}

    def oldest_age_s(self, now_ms: int) -> float:
        """How long ago the write was made that has waited longest; 0 when none waits."""
        firsts = [next(iter(waiting)) for waiting in self._waiting.values() if waiting]
        oldest_ms = min((unix_ms_of(self._entries[number].version) for number in firsts), default=now_ms)
        return max(now_ms - oldest_ms, 0) / 1000


def stored_size(key: bytes, record: Record) -> int:
    """The bytes for which a hint, or a record kept aside, counts at the bound."""
    return OVERHEAD_BYTES + len(key) + len(record.value or b"")
