"""Counts what this node's replica holds under each quota: once from its rows, and then from its writes."""

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from contextlib import nullcontext, suppress
from heapq import heappop, heappush

import structlog
from msgspec import MsgspecError

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.coverage import FOREVER
from kvstore.cluster.model.history import HISTORY_PREFIX, History, history_prefix
from kvstore.cluster.model.intents import intent_of
from kvstore.cluster.model.keys import AFTER_INTERNAL_KEYS, REGISTER_PREFIX
from kvstore.cluster.model.policies import PolicyTable
from kvstore.cluster.model.quotas import NOTHING, Usage, history_parts, usage_of
from kvstore.cluster.protocol.messages.policies import QuotaUsage
from kvstore.cluster.write_path.hooks import RecordChanges
from kvstore.process.redaction import redact_key
from kvstore.storage.engine import StorageError
from kvstore.storage.record import Record, ReplicaState, is_intent

HORIZON_MS = 3_600_000
"""A tally knows the expiry times only this far ahead, which bounds its memory. Later ones need another count."""
RECOUNT_LEAD_MS = 600_000
"""How long before the horizon that count starts, so that it ends in time for millions of keys."""
EXPIRY_STEP_MS = 1_000
"""Expiry times are rounded up to a multiple of this."""
PAGE_ROWS = 500
PAGE_BYTES = 256 << 10
"""A page of rows keeps the event loop busy for a few milliseconds."""
RECOUNT_PAUSE_S = 0.02
"""The pause after each page while an earlier tally is still in use."""
RETRY_S = 10.0
_AFTER_ALL_KEYS = b"\xff"
Parts = Iterable[tuple[Usage, int]]
"""What a row counts, as pairs of a usage and the Unix time in milliseconds at which it ends."""
log = structlog.get_logger()


def likely_record(record: Record | None) -> Record | None:
    """Assume that a transaction commits, because it may be acknowledged before its keys are unlocked."""
    intent = intent_of(record)
    return record if intent is None else intent.after or intent.before


class Tally:
    """The usage of one prefix. It covers the rows up to a cursor, which count() moves to the end."""

    def __init__(self, services: NodeServices, prefix: bytes, table: PolicyTable) -> None:
        self._services = services
        self._prefix = prefix
        self._table = table
        self.ranges = history_prefix(prefix), prefix
        self.by_partition: defaultdict[int, Usage] = defaultdict(Usage)
        self.written = NOTHING
        """The sum of all changes that writes have made."""
        self._cursor = b""
        self._written_ahead: dict[bytes, Parts] = {}
        """The rows beyond the cursor that have changed since the read of the current page began."""
        self._cluster_time_ms = services.context.ballots.cluster_time_ms
        self._now_ms = self._cluster_time_ms()
        self._horizon_ms = self._now_ms + HORIZON_MS
        self._first_unknown_expiry_ms = FOREVER
        self._expiring: dict[int, defaultdict[int, Usage]] = {}
        self._expiry_heap: list[int] = []
        self._disruptions = self._current_disruptions()
        self._has_earlier_limits = False

    def _current_disruptions(self) -> tuple[int, int]:
        """Identify the last membership change and repair, which remove rows without reporting their records."""
        return self._services.topology().epoch, self._services.replica.restorer.changes

    def note_history_limits(self, changed_prefixes: tuple[bytes, ...]) -> None:
        """Note that the limits of the histories under these prefixes have changed."""
        if self._prefix.startswith(changed_prefixes) or any(each.startswith(self._prefix) for each in changed_prefixes):
            self._has_earlier_limits = True

    def is_outdated(self) -> bool:
        services = self._services
        now_ms = self._cluster_time_ms()
        is_calm = services.topology().change is None and not services.health.recovering
        return (
            not self._now_ms - EXPIRY_STEP_MS <= now_ms < self._first_unknown_expiry_ms - RECOUNT_LEAD_MS
            or (is_calm and self._disruptions != self._current_disruptions())
            or self._has_earlier_limits
        )

    def note_change(self, key: bytes, before: Record | None, after: Record | None) -> None:
        if key > self._cursor:
            self._written_ahead[key] = self._parts_of(key, after)
        else:
            self.written += self._add(key, self._parts_of(key, after), 1) + self._add(
                key, self._parts_of(key, before), -1
            )

    def _parts_of(self, key: bytes, record: Record | None) -> Parts:
        if record is None or record.value is None:
            return ()
        if not key.startswith(REGISTER_PREFIX):
            return [(usage_of(key, len(record.value)), record.expires_at_ms or FOREVER)]
        with suppress(MsgspecError):  # A restore does not validate histories, and the write must not fail here.
            if key.startswith(HISTORY_PREFIX) and (history := History.decode(b"", record.value)).key.startswith(
                self._prefix
            ):
                policy = self._table.policy_of(history.key)
                parts = history_parts(history, policy.keep_versions, policy.keep_for_ms)
                return [(Usage(0, size), until_ms) for size, until_ms in parts]
        return ()

    def _add(self, key: bytes, parts: Parts, sign: int) -> Usage:
        partition = self._services.trees.partition_of(key)
        total = NOTHING
        for usage, until_ms in parts:
            if until_ms > self._horizon_ms:
                self._first_unknown_expiry_ms = min(self._first_unknown_expiry_ms, until_ms)
            elif (step_ms := until_ms + -until_ms % EXPIRY_STEP_MS) <= self._now_ms:
                continue
            else:
                if step_ms not in self._expiring:
                    self._expiring[step_ms] = defaultdict(Usage)
                    heappush(self._expiry_heap, step_ms)
                self._expiring[step_ms][partition] += usage * sign
            total += usage
        total *= sign
        self.by_partition[partition] += total
        return total

    def expire(self) -> None:
        self._now_ms = max(self._now_ms, self._cluster_time_ms())
        while self._expiry_heap and self._expiry_heap[0] <= self._now_ms:
            for partition, usage in self._expiring.pop(heappop(self._expiry_heap)).items():
                self.by_partition[partition] -= usage

    async def count(self, pause_s: float) -> None:
        """Count the stored rows while writes continue. Raises StorageError."""
        for prefix, end in zip(self.ranges, (AFTER_INTERNAL_KEYS, _AFTER_ALL_KEYS), strict=True):
            while self._cursor < end:
                self._written_ahead.clear()
                await self._services.commits.wait(self._services.commits.ticket)
                rows, last = await self._read_page(prefix)
                self._cursor = last or end
                for key, parts in (rows | self._written_ahead).items():
                    if key <= self._cursor:
                        self._add(key, parts, 1)
                await asyncio.sleep(pause_s if last else 0)
        self._written_ahead.clear()

    async def _read_page(self, prefix: bytes) -> tuple[dict[bytes, Parts], bytes | None]:
        """Return the next rows, and the last key unless the range ends there."""
        engine = self._services.engine
        is_history = prefix.startswith(HISTORY_PREFIX)
        page = await engine.scan(prefix, self._cursor or None, PAGE_ROWS, is_history, PAGE_BYTES)
        rows: dict[bytes, Parts] = {}
        for entry in page.entries:
            key = entry.key
            if is_history:
                rows[key] = self._parts_of(key, likely_record(entry.record))
            elif is_intent(entry.record):
                if isinstance(state := (await engine.load([key]))[key], ReplicaState):
                    rows[key] = self._parts_of(key, likely_record(state.record))
            elif not entry.tombstone:
                rows[key] = [(usage_of(key, entry.size), entry.record.expires_at_ms or FOREVER)]
        return rows, None if page.complete else page.entries[-1].key


class Tallies:
    """Keeps a tally for each quota. It follows the replica's writes only while there is a quota."""

    def __init__(self, services: NodeServices) -> None:
        self._services = services
        self._table = PolicyTable()
        self._complete: dict[bytes, Tally] = {}
        self._counting: dict[bytes, Tally] = {}
        self._tasks: dict[bytes, asyncio.Task[None]] = {}
        self._recounting = asyncio.Lock()
        self._ranges: tuple[bytes, ...] = ()

    def update(self, table: PolicyTable) -> None:
        """Drop the tallies of removed quotas, and start to count those that are missing or outdated."""
        if table is not self._table:
            changes = table.history_limits_under(b"").items() ^ self._table.history_limits_under(b"").items()
            changed_prefixes = tuple(prefix for prefix, _ in changes)
            for tally in (*self._complete.values(), *self._counting.values()) if changes else ():
                tally.note_history_limits(changed_prefixes)
            self._table = table
        quotas = table.quotas()
        for prefix in sorted(self._tasks.keys() - quotas.keys()):
            self._tasks.pop(prefix).cancel()
            self._complete.pop(prefix, None)
            self._counting.pop(prefix, None)
        for prefix in quotas:
            is_idle = prefix not in self._tasks or self._tasks[prefix].done()
            if is_idle and (prefix not in self._complete or self._complete[prefix].is_outdated()):
                self._tasks[prefix] = self._services.tasks.spawn(self._count(prefix), "count the usage of a quota")
        hooks = self._services.hooks.on_change
        if bool(quotas) != bool(self._ranges):
            (hooks.append if quotas else hooks.remove)(self._on_changes)
        self._ranges = (*quotas, *map(history_prefix, quotas))

    async def _count(self, prefix: bytes) -> None:
        earlier = self._complete.get(prefix)
        try:
            async with self._recounting if earlier else nullcontext():
                tally = self._counting[prefix] = Tally(self._services, prefix, self._table)
                await tally.count(RECOUNT_PAUSE_S if earlier else 0)
        except StorageError as error:
            del self._counting[prefix]
            log.warning("Cannot count the usage of a quota; retrying", prefix=redact_key(prefix), error=str(error))
            await asyncio.sleep(RETRY_S)
            return
        tally.written = self.written(prefix)
        self._complete[prefix] = self._counting.pop(prefix)

    def _on_changes(self, changes: RecordChanges) -> None:
        for key, before, after in changes:
            if key.startswith(self._ranges) and (old := likely_record(before)) != (new := likely_record(after)):
                for tally in (*self._complete.values(), *self._counting.values()):
                    if key.startswith(tally.ranges):
                        tally.note_change(key, old, new)

    def written(self, prefix: bytes) -> Usage:
        """Return a sum that follows the replica's writes under a prefix. Only its differences have a meaning."""
        return self._complete[prefix].written if prefix in self._complete else NOTHING

    def report(self, prefixes: Iterable[bytes] | None) -> QuotaUsage:
        services = self._services
        health = services.health
        is_lost = health.read_rejection(allows_unverified=True) is not None
        owners = () if is_lost else services.topology().owners
        partitions = [partition for partition, node_ids in enumerate(owners) if services.node_id in node_ids]
        by_prefix = {}
        tallies = self._counting | self._complete
        for prefix in tallies if prefixes is None else filter(tallies.__contains__, prefixes):
            tally = tallies[prefix]
            tally.expire()
            by_prefix[prefix] = {partition: usage for partition, usage in tally.by_partition.items() if usage.size > 0}
        return QuotaUsage(partitions, by_prefix, [prefix for prefix in by_prefix if prefix not in self._complete])
