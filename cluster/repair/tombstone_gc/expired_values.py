"""Frees the bytes of expired values that cannot be purged yet, by replacing them with tombstones.

A purge needs all members, and must wait for a key's fencing tokens. A tombstone needs only a majority. It is written by
the same proposal as for a strong read of an expired value, so a value that was renewed in the meantime stays.
"""

import asyncio
from collections.abc import Mapping

from kvstore.cluster.coordination.expiry import new_read_back
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.monitors.disk import SpaceReclaimer
from kvstore.cluster.protocol.messages.replication import ReadBackResult
from kvstore.cluster.repair.tombstone_gc.participant import RECLAIM_DELAY_S
from kvstore.cluster.runtime.workers import in_batches
from kvstore.storage.ballot import NONE

PAGE_KEYS = 2_000
"""The most values of a partition that one pass replaces, so that every partition gets its turn."""
KEYS_AT_ONCE = 64
BYTES_AT_ONCE = 2 << 20
"""The limits for concurrent proposals. Each replica sends the value with its promise, and clients wait behind that."""
RESTART_MS = 3_600_000
"""The search starts again from the oldest row this often, because a repair may have added old values."""
TIMEOUT_S = 5.0


class ExpiredValues:
    def __init__(self, services: NodeServices) -> None:
        self._services = services
        self._reclaimer = SpaceReclaimer(services, delay_s=RECLAIM_DELAY_S)
        self._swept_until_ms: dict[int, int] = {}
        """Up to when each partition has only tombstones, which the next search need not read again."""

    async def sweep(self, partition: int, before_ms: int) -> None:
        """Replace values without fencing tokens that expired before a Unix time. Raises StorageError."""
        since_ms = self._swept_until_ms.get(partition, 0)
        if since_ms // RESTART_MS != before_ms // RESTART_MS:
            since_ms = 0
        hashes = self._services.trees.partition_bounds(partition)
        sizes = await self._services.engine.expired(hashes, since_ms, before_ms, PAGE_KEYS)
        if await self.replace(sizes) and len(sizes) < PAGE_KEYS:
            self._swept_until_ms[partition] = before_ms

    async def sweep_all(self, partition: int) -> None:
        """Replace the values that have expired by now, with or without fencing tokens. Raises StorageError."""
        services = self._services
        now_ms = services.context.ballots.now_ms()
        await self.sweep(partition, now_ms)
        fenced = await services.engine.dead_fenced(services.trees.partition_bounds(partition), NONE, now_ms, PAGE_KEYS)
        await self.replace({row.key: row.size for row in fenced})

    async def replace(self, sizes: Mapping[bytes, int]) -> bool:
        """Replace those of these values that have expired. Stop and return False if a proposal fails."""
        services = self._services
        for keys in in_batches(sizes, sizes.__getitem__, BYTES_AT_ONCE, KEYS_AT_ONCE):
            change = new_read_back(services.context)
            deadline_s = services.context.clock.monotonic_s() + TIMEOUT_S
            outcomes = await asyncio.gather(*(services.propose(key, change, deadline_s) for key in keys))
            self._reclaimer.start()
            if not all(isinstance(outcome, ReadBackResult) for outcome in outcomes):
                return False
        return True
