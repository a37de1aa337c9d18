"""Merging back what is kept aside.

A weak write that was pushed out or refused lies on this node's disk until the key is settled on it or on something
newer. It comes back by a merge round under its own origin (protocol/changes.py, Merge), so it does not matter how
many nodes try, or how often.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.coordination.hints import stored_size
from kvstore.cluster.coordination.pending_versions import PendingVersions
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import FORCED_READ_BACK, Merge
from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.messages import Change, ChangeOutcome, ReadBackResult
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import Record

INTERVAL_S = 0.5
"""Pause between two looks. What was just pushed out is mostly superseded by what pushed it out, and that takes a
moment to be settled."""
CONCURRENT_MERGES_MAX = 16
"""Merges under way at a time, so that a long list does not crowd out the applications."""
MERGE_TIMEOUT_S = 5.0


class DisplacedWrites:
    """The records kept aside by this node, in memory with their values, and the task that brings them back."""

    def __init__(
        self, context: ProtocolContext, topology: Callable[[], Topology], forget: Callable[[bytes, int], object]
    ) -> None:
        """forget(key, origin) removes a record from the disk."""
        self._context = context
        self._topology = topology
        self._forget = forget
        self._records: dict[bytes, dict[int, Record]] = {}
        self._under_way: set[bytes] = set()
        self._next: deque[bytes] = deque()
        self._failures_left = CONCURRENT_MERGES_MAX
        self._versions = PendingVersions()
        self._count = 0
        self.size_bytes = 0
        """Of all of them, as hints count (cluster/coordination/hints.py)."""
        self.on_added: Callable[[int, int], None] = _nobody_cares
        """Called with partition and origin of each record that is added."""

    def __len__(self) -> int:
        return self._count

    def oldest_version(self, partition: int) -> int | None:
        """The lowest origin of the partition that is kept aside; None when there is none."""
        return self._versions.oldest(partition)

    def keys_and_versions(self) -> set[tuple[bytes, int]]:
        """Key and origin of each."""
        return {(key, version) for key, records in self._records.items() for version in records}

    def add(self, key: bytes, record: Record) -> None:
        """This record is on disk among the kept-aside ones."""
        records = self._records.setdefault(key, {})
        if record.version in records:
            return
        records[record.version] = record
        partition = self._partition_of(key)
        self._versions.add(partition, (key, record.version), record.version)
        self._count += 1
        self.size_bytes += stored_size(key, record)
        call_safely(self.on_added, partition, record.version)

    async def run(self) -> None:
        """Merges, for ever. A slow primary holds back its own keys only."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            self._failures_left = CONCURRENT_MERGES_MAX
            if not self._next:
                self._next.extend(key for key in self._records if key not in self._under_way)
            self._merge_next()

    def _merge_next(self) -> None:
        """As many as may be under way. Once too many of them failed, the rest waits for the next look."""
        while self._next and self._failures_left > 0 and len(self._under_way) < CONCURRENT_MERGES_MAX:
            key = self._next.popleft()
            if key in self._records and key not in self._under_way:
                call_safely(self._merge, key)

    def _merge(self, key: bytes) -> None:
        """Merges the newest of a key: what is older is superseded by it."""
        record = max(self._records[key].values(), key=lambda record: record.version)
        # To the end of the line, so that keys whose primary is silent don't stand in front for ever.
        self._records[key] = self._records.pop(key)
        self._propose(key, Merge(record), partial(self._merged, key, record.version))

    def _propose(self, key: bytes, change: Change, ended: Callable[[ChangeOutcome], None]) -> None:
        deadline_s = self._context.clock.monotonic_s() + MERGE_TIMEOUT_S
        self._under_way.add(key)
        try:
            self._context.submit(key, change, self._topology().majority, deadline_s, ended)
        except BaseException:
            self._under_way.discard(key)
            self._failures_left -= 1
            raise

    def _merged(self, key: bytes, version: int, outcome: ChangeOutcome) -> None:
        if isinstance(outcome, WriteOk | ReadBackResult):
            self._settled(key, version)
        else:
            self._failures_left -= 1
        if isinstance(outcome, ReadBackResult) and outcome.record is not None and outcome.record.version == version:
            # A majority had it already, so nothing was proposed: whoever refused it still lacks it.
            self._propose(key, FORCED_READ_BACK, partial(self._ended, key))
        else:
            self._ended(key, outcome)

    def _ended(self, key: bytes, outcome: ChangeOutcome) -> None:
        self._under_way.discard(key)
        asyncio.get_running_loop().call_soon(self._merge_next)  # not here: this may be called before submit returns

    def _settled(self, key: bytes, version: int) -> None:
        """The key is settled on this origin or a newer one."""
        records = self._records[key]
        partition = self._partition_of(key)
        for old in [old for old in records if old <= version]:
            self._count -= 1
            self.size_bytes -= stored_size(key, records.pop(old))
            self._versions.remove(partition, (key, old))
            self._forget(key, old)
        if not records:
            del self._records[key]

    def _partition_of(self, key: bytes) -> int:
        return partition_of(key, self._topology().partitions)


def _nobody_cares(partition: int, version: int) -> None:
    """Until somebody does."""
