"""Finds the dead rows of a partition that have fencing tokens, and retires the tokens that those rows refuse.

model/locks/forgetting.py has the rules. Retiring is safe at any time, so a purge that then fails does no harm.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from msgspec import msgpack

from kvstore.cluster.coordination.expiry import is_expired
from kvstore.cluster.coordination.reading.key_reader import KeyReader
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.forgetting import lowest_usable_fence, without_retired_fences
from kvstore.cluster.model.locks.register import NotChanged, Register, RegisterError
from kvstore.cluster.model.locks.state import decode, encode, lock_key
from kvstore.cluster.model.requests import Condition, ConditionKind, ReadOk, ReadOutcome, ReadRequest, WriteOk
from kvstore.cluster.model.snapshot_entries import RestoreMarker
from kvstore.cluster.protocol.messages.repair import RetiredFences
from kvstore.cluster.replica import fenced_rows
from kvstore.cluster.runtime.tasks import await_callback
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.ballot import unix_ms_of
from kvstore.storage.engine import DeadRow
from kvstore.storage.keyspace import hash_of

PAUSE_MS_PER_ROW = 1
"""The pause between two searches, for each row with fencing tokens that this node has.

No index orders these rows by time, so a search examines all of them. With this pause, that takes about 1% of a core.
"""
LOCKS_AT_ONCE = 4
"""The locks that are read at once for each partition of a group. More would compete with the clients' requests."""
LOCKS_MAX = 4_000
"""The most locks that one purge names, which keeps its message near 1 MB."""
TIMEOUT_S = 5.0


class FenceRetirer:
    def __init__(self, services: NodeServices, reader: KeyReader, marker: Register) -> None:
        """`marker` is the register of the RestoreMarker."""
        self._services = services
        self._reader = reader
        self._marker = marker
        self._next_hash: dict[int, int] = {}
        """Where the search continues, for each partition whose last page was full."""
        self._paused_ms: dict[int, range] = {}
        self._retired_below = 0
        self._marker_lock = asyncio.Lock()

    async def next_rows(self, partition: int, watermark: int) -> list[DeadRow]:
        """Return the partition's next dead rows with tokens, or none between two searches. Raises StorageError."""
        services = self._services
        start, end = services.trees.partition_bounds(partition)
        if partition not in self._next_hash:
            now_ms = unix_ms_of(watermark)
            if now_ms in self._paused_ms.get(partition, ()):
                return []
            if not (count := await services.engine.count_fenced((start, end))):
                return []
            self._paused_ms[partition] = range(now_ms, now_ms + count * services.trees.partitions * PAUSE_MS_PER_ROW)
        start = self._next_hash.pop(partition, start)
        rows = await fenced_rows.read_dead_fenced(services.engine, (start, end), watermark)
        if len(rows) > fenced_rows.PAGE_ROWS // 2:  # A full page lacks the rows that were written just now.
            self._next_hash[partition] = hash_of(rows[-1].key) + 1
        return rows

    async def retire(self, rows: Sequence[DeadRow], watermark: int) -> RetiredFences | None:
        """Retire as many as possible of the tokens that the rows refuse. Return None if that frees no row."""
        due = [row.record.fences or {} for row in rows if fenced_rows.is_due(row, watermark)]
        if not due:
            return None
        horizon = fenced_rows.retirement_horizon(watermark)
        lowest_usable: dict[str, int] = {}

        async def retire_lock(name: str) -> None:
            lowest_usable[name] = await self._retire_lock(name, horizon)

        with suppress(RegisterError):
            if await self._raise_marker(horizon):
                names = list(dict.fromkeys(name for fences in due for name in fences))
                await for_each_concurrently(names[:LOCKS_MAX], retire_lock, LOCKS_AT_ONCE)
        retired = RetiredFences((hash_of(rows[0].key), hash_of(rows[-1].key) + 1), lowest_usable)
        return retired if any(map(retired.covers, due)) else None

    async def _raise_marker(self, horizon: int) -> bool:
        """Store that the tokens below `horizon` are retired. Return False if a restore prevents that."""

        def raised(value: bytes | None, _: int) -> bytes | None:
            before = RestoreMarker.decode(value)
            return None if (after := before.retiring(horizon)) is before else msgpack.encode(after)

        async with self._marker_lock:
            if self._retired_below < horizon:
                changed = await self._marker.change(raised, TIMEOUT_S)
                self._retired_below = RestoreMarker.decode(changed.value).fence
        return self._retired_below >= horizon

    async def _retire_lock(self, name: str, horizon: int) -> int:
        """Remove the retired tokens from a lock's record. Return its lowest usable token, or 0 if the lock is busy."""
        services = self._services
        # Most of these locks are expired or purged, and a read that waits would write a tombstone for an expired one.
        request = ReadRequest(lock_key(name), Level.STRONG, services.topology().majority, TIMEOUT_S)
        found: ReadOutcome = await await_callback(partial(self._reader.begin_read, request, waits=False))
        if not isinstance(found, ReadOk) and not isinstance(found := await self._reader.read(request), ReadOk):
            raise NotChanged(found)
        record = found.record
        state = decode(None if record is None else record.value)
        trimmed = without_retired_fences(state, horizon)
        if record is not None and trimmed != state and not is_expired(services.context, record):
            if_unchanged = Condition(ConditionKind.IF_VERSION, record.version)
            put = PutChange(encode(trimmed), record.content_type, if_unchanged, record.expires_at_ms)
            deadline_s = services.context.clock.monotonic_s() + TIMEOUT_S
            if not isinstance(await services.propose(request.key, put, deadline_s), WriteOk):
                return 0
        return lowest_usable_fence(state, horizon)
