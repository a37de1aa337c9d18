"""Counts this node's rows by kind in the background, so that neither a write nor a scrape has to."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from kvstore.cluster.model.usage import KINDS, NATIVE_LAYOUT, Amount, add_rows
from kvstore.cluster.node import ClusterNode
from kvstore.storage.engine import StorageError
from kvstore.storage.ranges import END_OF_KEYS, KeyRange

STEP_ROWS = 1_000
"""One step occupies the event loop for about a millisecond."""
ROWS_PER_S = 50_000
"""The speed of a pass on an idle node."""
BUSY_ROWS_PER_S = 4_000
"""The speed of a pass on a busy node, which takes about 1% of a core. An idle node rests to average no more."""
REST_S_MIN = 5.0
"""The shortest time between two passes. It is below the usual scrape interval."""


class StoredData:
    def __init__(self, cluster: ClusterNode) -> None:
        self._cluster = cluster
        self.kinds: dict[str, Amount] = {}
        """The result of the last complete pass. It is empty until the first one ends."""

    async def run(self) -> None:
        while True:
            with suppress(StorageError):  # The scrubber reports a database that cannot be read.
                self.kinds = await self._count()
            rows = sum(amount.count for amount in self.kinds.values())
            await asyncio.sleep(max(REST_S_MIN, rows / BUSY_ROWS_PER_S))

    async def _count(self) -> dict[str, Amount]:
        cluster = self._cluster
        kinds = {kind: Amount() for kind in KINDS}
        start = b""
        while True:
            block = await cluster.engine.read_sizes([KeyRange(start, END_OF_KEYS)], STEP_ROWS, may_lag=True)
            add_rows(kinds, block.rows, NATIVE_LAYOUT, cluster.clock.wall_ms())
            if block.next is None:
                return kinds
            start = block.next
            await asyncio.sleep(STEP_ROWS / (ROWS_PER_S - cluster.traffic.load() * (ROWS_PER_S - BUSY_ROWS_PER_S)))
