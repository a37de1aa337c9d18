"""Re-proposes displaced writes until they are committed or superseded.

A displaced write is a weak write that a strong proposal pushed out of a replica, or that a replica rejected. The write
stays on this node's disk until its key has committed that write or a newer one. It is re-proposed as a Merge change
(model/changes.py) under its original version, so any number of nodes can retry it any number of times.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial

from kvstore.cluster.coordination.hints import stored_size
from kvstore.cluster.coordination.pending_versions import PendingVersions
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.changes import FORCED_READ_BACK, Merge
from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.messages.replication import Change, ChangeOutcome, ReadBackResult
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import Record

INTERVAL_S = 0.5
"""The pause between attempts to re-propose weak writes that replicas rejected or overwrote. Such a write is usually
superseded by the strong write that competed with it, and the pause gives that strong write time to commit.
"""
CONCURRENT_MERGES_MAX = 16
"""The limit on weak writes that are re-proposed at once, so that a large backlog does not crowd out client requests."""
MERGE_TIMEOUT_S = 5.0
"""The timeout for re-proposing one weak write that a replica rejected or overwrote. After a timeout it is retried
later.
"""


class DisplacedWrites:
    """Holds the weak writes that replicas rejected or overwrote (displaced writes), and re-proposes them in the
    background.
    """

    def __init__(self, services: NodeServices, on_added: Callable[[int, int], None]) -> None:
        """`on_added` is called with the partition and version of each write that is added."""
        self._context = services.context
        self._topology = services.topology
        self._delete_from_disk = services.commits.drop_displaced
        self.on_added = on_added
        self._records: dict[bytes, dict[int, Record]] = {}
        self._in_flight: set[bytes] = set()
        self._queue: deque[bytes] = deque()
        self._failures_left = CONCURRENT_MERGES_MAX
        self._versions = PendingVersions()
        self._count = 0
        self.size_bytes = 0
        """The total size of the weak writes that wait to be re-proposed. It counts toward the size limit of the hint
        store.
        """

    def __len__(self) -> int:
        return self._count

    def oldest_version(self, partition: int) -> int | None:
        """Return the lowest version among the partition's weak writes that wait to be re-proposed, or None if none
        wait.
        """
        return self._versions.oldest(partition)

    def keys_and_versions(self) -> set[tuple[bytes, int]]:
        """Return the key and version of every weak write that waits to be re-proposed."""
        return {(key, version) for key, records in self._records.items() for version in records}

    def add(self, key: bytes, record: Record) -> None:
        """Schedule a weak write that a replica rejected or overwrote to be re-proposed. It must already be on disk."""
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
        """Re-propose the stored weak writes in a loop until cancelled. A slow primary delays only its own keys."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            self._failures_left = CONCURRENT_MERGES_MAX
            if not self._queue:
                self._queue.extend(key for key in self._records if key not in self._in_flight)
            self._start_merges()

    def _start_merges(self) -> None:
        """Start re-proposing weak writes, up to the concurrency limit. After too many failures, the rest wait for
        later.
        """
        while self._queue and self._failures_left > 0 and len(self._in_flight) < CONCURRENT_MERGES_MAX:
            key = self._queue.popleft()
            if key in self._records and key not in self._in_flight:
                call_safely(self._merge, key)

    def _merge(self, key: bytes) -> None:
        """Re-propose the newest of the weak writes that are stored for a key. That write supersedes the older ones."""
        record = max(self._records[key].values(), key=lambda record: record.version)
        # Move the key to the end, so that keys whose primary does not reply cannot block the others forever.
        self._records[key] = self._records.pop(key)
        self._propose(key, Merge(record), partial(self._on_merge_outcome, key, record.version))

    def _propose(self, key: bytes, change: Change, on_outcome: Callable[[ChangeOutcome], None]) -> None:
        deadline_s = self._context.clock.monotonic_s() + MERGE_TIMEOUT_S
        self._in_flight.add(key)
        try:
            self._context.submit(key, change, self._topology().majority, deadline_s, on_outcome)
        except BaseException:
            self._in_flight.discard(key)
            self._failures_left -= 1
            raise

    def _on_merge_outcome(self, key: bytes, version: int, outcome: ChangeOutcome) -> None:
        if isinstance(outcome, WriteOk | ReadBackResult):
            self._remove_up_to(key, version)
        else:
            self._failures_left -= 1
        if isinstance(outcome, ReadBackResult) and outcome.record is not None and outcome.record.version == version:
            # A majority already had the write, so nothing was proposed and the replica that rejected it still lacks it.
            self._propose(key, FORCED_READ_BACK, partial(self._finish, key))
        else:
            self._finish(key, outcome)

    def _finish(self, key: bytes, outcome: ChangeOutcome) -> None:
        self._in_flight.discard(key)
        # Defer the next merges, because this callback may run before submit() returns.
        asyncio.get_running_loop().call_soon(self._start_merges)

    def _remove_up_to(self, key: bytes, version: int) -> None:
        """Delete the key's weak writes up to `version` from the retry list, once that version or a newer one is
        committed.
        """
        records = self._records[key]
        partition = self._partition_of(key)
        for old in [old for old in records if old <= version]:
            self._count -= 1
            self.size_bytes -= stored_size(key, records.pop(old))
            self._versions.remove(partition, (key, old))
            self._delete_from_disk(key, old)
        if not records:
            del self._records[key]

    def _partition_of(self, key: bytes) -> int:
        return partition_of(key, self._topology().partitions)
