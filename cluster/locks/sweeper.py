"""Looks through this replica's locks that have no expiry time, so that none of them stays for ever by accident.

- A lock manager times only the leases that it has seen. If both a holder and its manager have crashed, and nobody asks
  for the lock again, only this sweep shows the lease to the next manager.
- Stored data can have free locks without an expiry time, so the sweep adds it.

The sweep also builds the replica's index of held locks.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.locks.manager import LockManager
from kvstore.cluster.locks.replicated_register import ReplicatedRegisters
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.locks.forgetting import lock_expiry_ms
from kvstore.cluster.model.locks.state import LOCK_PREFIX, decode
from kvstore.cluster.model.requests import Condition, ConditionKind
from kvstore.cluster.protocol.limits import SCAN_VALUE_BYTES_MAX
from kvstore.cluster.runtime.sweeps import sweep_regularly
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.ballot import unix_ms_of
from kvstore.storage.engine import StorageError
from kvstore.storage.live_row import LiveRow
from kvstore.storage.ranges import END_OF_KEYS, UNLIMITED, KeyRange, RangeQuery

PAUSE_FACTOR = 10
"""The sweep pauses this many times as long as a reading of all locks took, so that it keeps no disk busy."""
PAUSE_S_MAX = 60.0
"""A reading takes arbitrarily long if the disk hangs for a while."""
PAGE_ROWS = 500
"""Decoding more locks at once would delay requests."""
WRITES_AT_ONCE = 16
"""More would compete with the clients' writes."""
TIMEOUT_S = 5.0
log = structlog.get_logger()


class LockSweeper:
    def __init__(self, services: NodeServices, registers: ReplicatedRegisters, manager: LockManager) -> None:
        self._services = services
        self._registers = registers
        self._manager = manager
        self._now_s = services.context.clock.monotonic_s
        self._now_ms = services.context.ballots.now_ms

    async def run(self) -> None:
        with suppress(StorageError):  # The first sweep reports it.
            await self._rebuild_index()
        await sweep_regularly(self._rebuild_and_sweep, self._now_ms)

    async def _rebuild_and_sweep(self) -> bool:
        began_s = self._now_s()
        try:
            await self._rebuild_index()
            await asyncio.sleep(min(PAUSE_FACTOR * (self._now_s() - began_s), PAUSE_S_MAX))
            return await self._sweep()
        except StorageError as error:
            log.warning("cannot read the locks; will retry", reason=str(error))
            return False

    async def _rebuild_index(self) -> None:
        with self._services.replica.states.held_locks.rebuilding() as held:
            async for rows in self._rows_without_expiry():
                held.update(row.key for row in rows if not decode(row.value).is_free)

    async def _sweep(self) -> bool:
        """Attend to the locks of which this node is the primary. Return False if another sweep should follow soon."""
        is_settled = True
        async for rows in self._rows_without_expiry():
            is_settled &= not any(decode(row.value).is_free for row in rows)
            own = (row for row in rows if self._registers.is_primary_of_key(row.key))
            await for_each_concurrently(own, self._attend, WRITES_AT_ONCE)
        return is_settled

    async def _attend(self, row: LiveRow) -> None:
        if expires_at_ms := lock_expiry_ms(decode(row.value), unix_ms_of(row.version)):
            put = PutChange(
                row.value, row.content_type, Condition(ConditionKind.IF_VERSION, row.version), expires_at_ms
            )
            await self._services.propose(row.key, put, self._now_s() + TIMEOUT_S)
        else:
            await self._manager.time_leases(row.key, TIMEOUT_S)

    async def _rows_without_expiry(self) -> AsyncIterator[list[LiveRow]]:
        commits = self._services.commits
        await commits.wait(commits.ticket)
        keys = KeyRange(LOCK_PREFIX, LOCK_PREFIX + END_OF_KEYS)
        while True:
            # No lock has fencing tokens. Asking for them keeps the summaries out of the cache, where each write of a
            # lock would have to update them.
            query = RangeQuery(
                keys,
                PAGE_ROWS,
                SCAN_VALUE_BYTES_MAX,
                wants_rows=True,
                dead_until_ms=UNLIMITED,
                live_after_ms=UNLIMITED,
                wants_fenced_keys=True,
            )
            block = await self._services.engine.read_range(query)
            yield block.rows
            if block.last is None:
                return
            keys = keys.after(block.last)
