"""Applies the waiting changes to their keys, each exactly once.

The changes of a partition are delivered in order. An internal key in that partition, the *marker*, holds the number of
the last delivered change of each process that took some. One transaction compares the marker, applies the next changes
and raises the marker. After any failure or restart, the marker therefore says what has been applied, and a delayed
transaction cannot apply it again. Partitions share transactions, but an unavailable one delays no other.

If the marker of an earlier process is absent, sweeper.py may have deleted it, and RetiredRuns then takes its place.

A change that is dropped stays in the outbox until the markers have passed it, because a session may wait for it.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import takewhile

from msgspec.structs import replace

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.changes import Merge
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.operations import (
    AtomicOperation,
    OperationFailed,
    OperationResult,
    PatchAction,
    SetAction,
    evaluate,
    with_ancestry,
)
from kvstore.cluster.model.outbox import (
    RETIRED_RUNS_KEY,
    Base,
    RetiredRuns,
    WaitingChange,
    combined,
    unexpired,
    with_changes,
)
from kvstore.cluster.model.requests import Condition, ConditionKind, ReadOk, ReadRequest, WriteOk
from kvstore.cluster.outbox.dropped import TOO_LATE, DroppedChanges
from kvstore.cluster.outbox.progress import POLL_S, has_majority, progress_key
from kvstore.cluster.outbox.store import OutboxStore
from kvstore.cluster.protocol.messages.replication import ReadBackResult
from kvstore.cluster.transactions.outcomes import TransactionOutcome, TransactionRequest, TxnCompleted
from kvstore.storage.ballot import NONE, node_id_of, unix_ms_of
from kvstore.storage.keyspace import key_in_partition
from kvstore.storage.record import Record

MARKER_PREFIX = REGISTER_PREFIX + b"outbox/"
PAUSE_S = 0.15
"""The pause between two rounds of deliveries. Changes add up in that time, and other requests get at the keys."""
TIMEOUT_S = 5.0
"""Each step of a delivery is an ordinary read or write, so it gets the default timeout of a request. A step that hangs
holds up the partitions of its batch for this long.
"""
BATCHES_MAX = 8
"""Concurrent batches hide the round trips between sites. More would take memory and capacity from other requests."""
BATCH_KEYS_MAX = 99
"""A batch is one transaction, so its keys stay locked until it ends. This keeps it near the 100 keys that a client's
transaction may change. The markers of its partitions are not counted.
"""
BATCH_CHANGES_MAX = 2_000
"""A batch's changes are combined without yielding to the event loop, and one busy key can have any number of them."""
BATCH_BYTES_MAX = 2 << 20
"""The limit on the values of a batch's keys, because a delivery holds them all in memory at once. It counts the sizes
that this node knows, and one key always fits.
"""
YIELD_ABOVE_BYTES = 4_096
"""Trying the changes of a larger value one by one would hold up other requests."""
BASE_MS_MIN = 2_000
"""A key's base is kept for at least this long after a delivery, because a read may ask a replica that is behind."""


class _Failed(Exception):
    """A step of a delivery did not get its quorum. The next round tries again."""


@dataclass
class _Batch:
    changes: defaultdict[int, list[WaitingChange]] = field(default_factory=lambda: defaultdict(list))
    """The oldest changes of each partition in the batch. Those of one partition come from one process."""
    by_key: defaultdict[bytes, list[WaitingChange]] = field(default_factory=lambda: defaultdict(list))
    """The changes to apply, which leaves out the dropped ones."""
    size_bytes: int = 0
    count: int = 0
    is_withdrawn: bool = False
    """True if the batch must not begin to commit, because a weak delete has overtaken it."""

    @property
    def is_full(self) -> bool:
        has_keys = len(self.by_key) >= BATCH_KEYS_MAX
        return has_keys or self.count >= BATCH_CHANGES_MAX or self.size_bytes >= BATCH_BYTES_MAX


class Delivery:
    def __init__(
        self,
        services: NodeServices,
        store: OutboxStore,
        coordinator: Coordinator,
        transact: Callable[[TransactionRequest], Awaitable[TransactionOutcome]],
        limit_growth: Callable[[bytes, AtomicOperation], AtomicOperation],
        run_id: int,
    ) -> None:
        """`limit_growth` gives an operation the size limit of its key's policy, as `transact` does."""
        self._services = services
        self._store = store
        self._read_key = coordinator.read
        self._transact = transact
        self._limit_growth = limit_growth
        self._now_ms = services.context.ballots.cluster_time_ms
        self._run_id = run_id
        self._started_s = services.context.clock.monotonic_s()
        self._markers = {(run_id, partition): 0 for partition in range(services.topology().partitions)}
        """The value of each marker that is known for certain, by process and partition."""
        self._busy: set[int] = set()
        self._batches = 0
        self._sending: dict[bytes, _Batch] = {}
        """The running batch that may change each key."""
        self._held: Counter[int] = Counter()
        """The number of running weak deletes that may cancel each change. No batch takes such a change."""
        self._dropped_numbers: set[int] = set()
        """The changes in the outbox that will not be applied."""
        self.dropped = DroppedChanges()

    async def run(self) -> None:
        """Deliver changes until cancelled."""
        store = self._store
        while True:
            await store.has_work.wait()
            store.has_work.clear()
            while store.by_partition:
                for batch in self._next_batches():
                    self._busy.update(batch.changes)
                    self._sending |= dict.fromkeys(batch.by_key, batch)
                    self._batches += 1
                    self._services.tasks.spawn(self._run_batch(batch), "deliver waiting changes")
                await asyncio.sleep(PAUSE_S)

    def _next_batches(self) -> Iterator[_Batch]:
        store = self._store
        batch = _Batch()
        idle = [partition for partition in store.by_partition if partition not in self._busy]
        available = [partition for partition in idle if self._is_available(partition)]
        for partition in sorted(available, key=lambda one: next(iter(store.by_partition[one]))):
            if self._batches >= BATCHES_MAX:
                break
            self._fill(batch, partition)
            if batch.is_full:
                yield batch
                batch = _Batch()
        if batch.changes:
            yield batch

    def _is_available(self, partition: int) -> bool:
        services = self._services
        first = next(iter(self._store.by_partition[partition].values()))
        if self._must_wait(first):
            return False
        may_be_retired = first.run != self._run_id and (first.run, partition) not in self._markers
        if may_be_retired and not has_majority(services, services.trees.partition_of(RETIRED_RUNS_KEY)):
            return False
        return has_majority(services, partition)

    def _must_wait(self, change: WaitingChange) -> bool:
        """A patch waits while a member has been rolled back to a release that cannot decode it."""
        return change.number in self._held or (type(change.action) is PatchAction and not self._services.gate.is_open)

    def _fill(self, batch: _Batch, partition: int) -> None:
        waiting = self._store.by_partition[partition].values()
        run = next(iter(waiting)).run
        for change in takewhile(lambda change: change.run == run and not batch.is_full, waiting):
            if self._must_wait(change):
                break
            batch.changes[partition].append(change)
            batch.count += 1
            if change.number not in self._dropped_numbers and not change.is_cancelled:
                earlier = batch.by_key[change.key]
                batch.size_bytes += max(change.value_bytes - (earlier[-1].value_bytes if earlier else 0), 0)
                batch.size_bytes += len(change.action.value) if type(change.action) is PatchAction else 0
                earlier.append(change)
        sent_up_to = self._store.sent_up_to
        sent_up_to[partition] = max(sent_up_to[partition], batch.changes[partition][-1].number)

    async def _run_batch(self, batch: _Batch) -> None:
        keys = list(batch.by_key)
        try:
            with suppress(_Failed):
                if not await self._remove_delivered(batch):
                    await self._drop_late(batch)
                    await self._apply(batch)
        finally:
            self._busy.difference_update(batch.changes)
            for key in keys:
                del self._sending[key]
            self._batches -= 1

    @contextmanager
    def holding(self, key: bytes) -> Iterator[Sequence[int]]:
        """Keep the key's present changes out of new batches, add no increments to them, and yield their numbers."""
        numbers = list(self._store.by_key[key].changes)
        sent_up_to, partition = self._store.sent_up_to, self._services.trees.partition_of(key)
        sent_up_to[partition] = max(sent_up_to[partition], numbers[-1])
        self._held.update(numbers)
        try:
            yield numbers
        finally:
            for number in numbers:
                self._held[number] -= 1
                if not self._held[number]:
                    del self._held[number]

    async def finish_or_withdraw(self, key: bytes, timeout_s: float) -> None:
        """Ensure that no running batch gives a held key a higher version than this node's next ballot.

        A batch that has begun to commit has its versions already. Any other is withdrawn, unless it ends in time.
        """
        services = self._services
        now_s, partition = services.context.clock.monotonic_s, services.trees.partition_of(key)
        deadline_s = now_s() + timeout_s
        while (batch := self._sending.get(key)) and not batch.is_withdrawn:
            if now_s() < deadline_s and has_majority(services, partition):
                await asyncio.sleep(POLL_S)
            else:
                batch.is_withdrawn = True

    def cancel(self, key: bytes, numbers: Iterable[int], tombstone: Record) -> None:
        """Cancel held changes, because a weak delete has followed them. The key's later changes start from it.

        The last change of a partition leaves a placeholder, so that the markers pass the others. So do the changes of
        a partition whose batch is running, because that batch may remove them.
        """
        store, partition = self._store, self._services.trees.partition_of(key)
        waiting = store.by_partition.get(partition, {})
        changes = [waiting[number] for number in numbers if number in waiting]
        if any(not change.is_cancelled for change in changes):
            store.set_base(Base(key, tombstone, is_in_doubt=False))
        for change in changes:
            if partition in self._busy or change.number == next(reversed(waiting)):
                store.cancel(change)
            else:
                self._remove(change)

    def discard_expired(self) -> None:
        """Make space by dropping the changes that have expired with their keys, as far as this node knows.

        The last change of a partition stays, so that the markers pass the others. A node that has started alone may
        have a wrong clock, so it keeps each change until it has itself run for that change's TTL.
        """
        now_ms = self._now_ms()
        is_unverified = HealthFlag.UNVERIFIED in self._services.health.flags
        uptime_ms = 1000 * (self._services.context.clock.monotonic_s() - self._started_s)
        for partition in self._store.by_partition.keys() - self._busy:
            for change in list(self._store.by_partition[partition].values())[:-1]:
                if is_unverified and uptime_ms < (change.ttl_ms or change.expires_at_ms - change.created_ms):
                    continue
                if change.ends_with_key and change.is_overdue(now_ms):
                    self._drop(change, TOO_LATE)
                    self._remove(change)

    async def _drop_late(self, batch: _Batch) -> None:
        """Drop the changes whose TTL has run out, unless their keys have outlived it."""
        now_ms = self._now_ms()
        keys = [key for key, changes in batch.by_key.items() if any(change.is_overdue(now_ms) for change in changes)]
        if keys and HealthFlag.UNVERIFIED in self._services.health.flags:
            raise _Failed  # The node may not have compared its clock with those of its peers yet.
        for key, found in zip(keys, await self._read(keys, Level.STRONG), strict=True):
            record = unexpired(found, now_ms)
            for change in batch.by_key.pop(key):
                if change.is_too_late(record, now_ms):
                    self._drop(change, TOO_LATE)
                else:
                    batch.by_key[key].append(change)

    async def _remove_delivered(self, batch: _Batch) -> bool:
        """Read the markers that are in doubt, and remove the changes that they cover. Return True if there were any."""
        ids = [(changes[0].run, partition) for partition, changes in batch.changes.items()]
        unknown = [marker for marker in ids if marker not in self._markers]
        records = await self._read([self._marker_key(*marker) for marker in unknown], Level.STRONG)
        found = {marker: int((record and record.value) or 0) for marker, record in zip(unknown, records, strict=True)}
        absent = {(run, partition) for (run, partition), number in found.items() if not number and run != self._run_id}
        retired = await self._read_retired_runs() if absent else RetiredRuns()
        delivered = [
            change
            for (run, partition), number in found.items()
            for change in self._store.by_partition.get(partition, {}).values()
            if change.run == run and (retired.covers(change) if (run, partition) in absent else change.number <= number)
        ]
        keys = list(dict.fromkeys(change.key for change in delivered))
        current = zip(keys, await self._read(keys, Level.STRONG), strict=True)
        self._finish(
            delivered, [Base(key, record and record.without_fences(), is_in_doubt=False) for key, record in current]
        )
        self._markers |= found
        return bool(delivered)

    async def _read_retired_runs(self) -> RetiredRuns:
        """Call this after reading the markers, because a run is retired before its markers are deleted."""
        (record,) = await self._read([RETIRED_RUNS_KEY], Level.STRONG)
        return RetiredRuns.decode(record.value if record else None)

    async def _apply(self, batch: _Batch) -> None:
        await self._store_bases(list(batch.by_key))
        now_ms = self._now_ms()
        operations = [(key, change.operation(now_ms)) for key in batch.by_key for change in combined(batch.by_key[key])]
        lasts = {partition: changes[-1] for partition, changes in batch.changes.items()}
        raised = {(last.run, partition): last.number for partition, last in lasts.items()}
        marks = [(self._marker_key(*one), _mark(self._markers.pop(one), number)) for one, number in raised.items()]
        marks += [self._progress_mark(partition, last.version) for partition, last in lasts.items() if last.version]
        # The new versions exceed the provisional ones, so that a read with at-least finds what it asks for.
        above = max(last.version for last in lasts.values())
        majority = self._services.topology().majority
        request = TransactionRequest([*operations, *marks], majority, TIMEOUT_S, None, [], above=above)
        match await self._transact(replace(request, is_withdrawn=lambda: batch.is_withdrawn)):
            case TxnCompleted(TxnApplied(results)):
                last = {key: result for (key, _), result in zip(operations, results, strict=False)}
                bases = [self._base_after(batch.by_key[key], result, now_ms) for key, result in last.items()]
                self._finish([change for changes in batch.changes.values() for change in changes], bases)
                self._markers |= raised
            case TxnCompleted(OperationFailed()) if not await self._remove_delivered(batch):
                await self._drop_unfit(batch)
            case _:
                pass

    async def _store_bases(self, keys: Sequence[bytes]) -> None:
        """Store each key's record from before the batch, and wait until that and the batch's changes are on disk."""
        records = dict(zip(keys, await self._read(keys, Level.WEAK), strict=True))
        # The transaction could miss a weak put that the changes followed, and its result would then supersede that put.
        await asyncio.gather(*(self._merge(key, record) for key, record in records.items() if record and record.weak))
        await asyncio.gather(*(self._merge(key, record) for key, record in self._missed_deletes(records)))
        for key, current in records.items():
            outbox = self._store.by_key[key]
            record = outbox.start_from(current)
            is_estimate = outbox.starts_from_estimate(record)
            self._store.set_base(
                Base(key, record and record.without_fences(), is_in_doubt=True, is_estimate=is_estimate)
            )
        await self._services.commits.wait(self._services.commits.ticket)

    def _missed_deletes(self, records: dict[bytes, Record | None]) -> Iterator[tuple[bytes, Record]]:
        """Yield the tombstones that have cancelled changes, and that the replicas with these records lack."""
        for key, current in records.items():
            outbox = self._store.by_key[key]
            start = outbox.start_from(current)
            if start and start is not current and start.weak and start.value is None:
                yield key, start

    async def _merge(self, key: bytes, record: Record) -> None:
        deadline_s = self._services.context.clock.monotonic_s() + TIMEOUT_S
        outcome = await self._services.propose(key, Merge(record.without_fences()), deadline_s)
        if not isinstance(outcome, WriteOk | ReadBackResult):
            raise _Failed

    def _base_after(self, changes: Sequence[WaitingChange], result: OperationResult, now_ms: int) -> Base:
        """Return a key's base after a delivery. Only an increment returns the value, so any other is an estimate."""
        key = changes[0].key
        start = unexpired(self._store.by_key[key].start_from(None), now_ms)
        record = result.returned_value or with_changes(start, changes, now_ms)
        if record is not None:
            record = replace(record.without_fences(), version=result.version, expires_at_ms=result.expires_at_ms)
            record = with_ancestry(record, start, [change.operation(now_ms) for change in changes])
        return Base(key, record, is_in_doubt=False, is_estimate=result.returned_value is None)

    def _finish(self, delivered: Iterable[WaitingChange], bases: Iterable[Base]) -> None:
        for base in bases:
            known = self._store.by_key[base.key].start_from(None)
            version = NONE if base.record is None else base.record.version
            is_overtaken = known is not None and known.weak and known.value is None and known.version > version
            self._store.set_base(Base(base.key, known, is_in_doubt=False) if is_overtaken else base)
        for change in delivered:
            self._remove(change)

    def _remove(self, change: WaitingChange) -> None:
        self._store.remove(change, is_applied=change.number not in self._dropped_numbers)
        self._dropped_numbers.discard(change.number)

    async def _drop_unfit(self, batch: _Batch) -> None:
        """Drop all changes of the batch that do not fit their keys, so that the next attempt delivers the others."""
        records = await self._read(list(batch.by_key), Level.STRONG)
        now_ms = self._now_ms()
        for (key, changes), found in zip(batch.by_key.items(), records, strict=True):
            record = unexpired(found, now_ms)
            for change in changes:
                evaluated = evaluate([self._limit_growth(key, change.operation(now_ms))], record, NONE)
                if isinstance(evaluated, OperationFailed):
                    self._drop(change, getattr(evaluated.reason, "reason", ""))
                else:
                    record = evaluated.record
                if change.value_bytes > YIELD_ABOVE_BYTES:
                    await asyncio.sleep(0)

    def _drop(self, change: WaitingChange, reason: str) -> None:
        if change.number not in self._dropped_numbers and not change.is_cancelled:
            self._dropped_numbers.add(change.number)
            self.dropped.add(change, reason, self._now_ms())

    async def forget_bases(self) -> None:
        """Forget the keys without changes once a replica shows their deliveries, until cancelled."""
        by_key = self._store.by_key
        while True:
            await asyncio.sleep(BASE_MS_MIN / 1000)
            for key, outbox in list(by_key.items()):
                base = outbox.base
                version = base.record.version if base and base.record and not base.is_in_doubt else NONE
                if outbox.changes or self._now_ms() - BASE_MS_MIN < unix_ms_of(version) <= self._now_ms():
                    continue
                with suppress(_Failed):
                    is_shown = not version or await self._has(key, version)
                    if is_shown and by_key.get(key) is outbox and outbox.base is base and not outbox.changes:
                        self._store.forget(key)

    async def _has(self, key: bytes, version: int) -> bool:
        """Return True if a replica has at least this version. That must be this node's replica, if it has one."""
        found = await self._read_key(ReadRequest(key, Level.WEAK, 1, TIMEOUT_S, ignores_intent=True))
        topology, node_id = self._services.topology(), self._services.node_id
        is_replica = node_id in topology.replicas_of(key)
        if not isinstance(found, ReadOk) or (is_replica and topology.name_of(node_id) not in found.replicas):
            return False
        # Without a record, the key's tombstone may have been purged.
        return found.record.version >= version if found.record else await self._read([key], Level.STRONG) == [None]

    async def _read(self, keys: Sequence[bytes], level: Level) -> list[Record | None]:
        needed = self._services.topology().majority if level is Level.STRONG else 1
        requests = [ReadRequest(key, level, needed, TIMEOUT_S, ignores_intent=True) for key in keys]
        outcomes = await asyncio.gather(*map(self._read_key, requests))
        if not all(isinstance(outcome, ReadOk) for outcome in outcomes):
            raise _Failed
        return [outcome.record for outcome in outcomes if isinstance(outcome, ReadOk)]

    def _marker_key(self, run: int, partition: int) -> bytes:
        return key_in_partition(b"%b%016x/" % (MARKER_PREFIX, run), partition, self._services.topology().partitions)

    def _progress_mark(self, partition: int, version: int) -> tuple[bytes, AtomicOperation]:
        key = progress_key(node_id_of(version), partition, self._services.topology().partitions)
        return key, AtomicOperation(SetAction(b"%d" % version))


def _mark(before: int, after: int) -> AtomicOperation:
    """Return the operation that raises a marker, and fails unless the marker has the value `before`."""
    action = SetAction(b"%d" % after)
    return AtomicOperation(action, equals=b"%d" % before) if before else AtomicOperation(action, _IF_ABSENT)


_IF_ABSENT = Condition(ConditionKind.IF_ABSENT)
