"""Counts this node's rows by kind in the background, so that neither a write nor a scrape has to."""

import asyncio
from contextlib import suppress
from math import inf
from operator import itemgetter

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
SKIPPED_PASSES_MAX = 12
"""How many passes in a row are skipped while no record changes. A row with only a Paxos promise can still appear."""


class StoredData:
    def __init__(self, cluster: ClusterNode) -> None:
        self._cluster = cluster
        self.kinds: dict[str, Amount] = {}
        """The result of the last complete pass. It is empty until the first one ends."""
        self._next_expiry_ms = inf

    async def run(self) -> None:
        checksum = None
        while True:
            previous, checksum = checksum, self._checksum()
            skips = 0
            with suppress(StorageError):  # The scrubber reports a database that cannot be read.
                # Once the writes have stopped, one pass must include the last of them.
                self.kinds = await self._count(may_lag=checksum != previous)
                skips = SKIPPED_PASSES_MAX if checksum == previous else 0
            rows = sum(amount.count for amount in self.kinds.values())
            for _ in range(1 + skips):
                await asyncio.sleep(max(REST_S_MIN, rows / BUSY_ROWS_PER_S))
                if self._cluster.clock.wall_ms() >= self._next_expiry_ms or self._checksum() != checksum:
                    break

    def _checksum(self) -> int:
        trees = self._cluster.trees
        return sum(map(trees.root, range(trees.partitions)))

    async def _count(self, *, may_lag: bool) -> dict[str, Amount]:
        self._next_expiry_ms = inf
        cluster = self._cluster
        kinds = {kind: Amount() for kind in KINDS}
        start = b""
        while True:
            block = await cluster.engine.read_sizes([KeyRange(start, END_OF_KEYS)], STEP_ROWS, may_lag=may_lag)
            now_ms = cluster.clock.wall_ms()
            add_rows(kinds, block.rows, NATIVE_LAYOUT, now_ms)
            expiries_ms = set(map(itemgetter(2), block.rows))
            self._next_expiry_ms = min([self._next_expiry_ms, *(at_ms for at_ms in expiries_ms if at_ms > now_ms)])
            if block.next is None:
                return kinds
            start = block.next
            await asyncio.sleep(STEP_ROWS / (ROWS_PER_S - cluster.traffic.load() * (ROWS_PER_S - BUSY_ROWS_PER_S)))
