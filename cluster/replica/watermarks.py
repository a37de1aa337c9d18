"""Marks: what a replica holds true of all keys of a partition, held or not.

    floor     up to this ballot what is absent here is deleted for good: the origin and the promise of every absent key
    promise   nothing below this ballot is accepted for any key: the promise of a round over the whole partition

A key's state on disk does not have them; they are put on when it is loaded, and on what is in memory when they rise.
Both only rise while the partition is here. They are facts on disk, written in the transaction of what they stand for.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from kvstore.storage.ballot import NONE
from kvstore.storage.record import ReplicaState

_WATERMARK_PREFIX = "floor/"
_PROMISE_PREFIX = "promise/"


class PartitionWatermarks:
    """The marks of this node's partitions."""

    def __init__(self, partition_of: Callable[[bytes], int], metadata: Mapping[str, bytes]) -> None:
        """facts: what is on disk."""
        self._partition_of = partition_of
        self.gc_watermarks = _read_ballots(metadata, _WATERMARK_PREFIX)
        """Partition -> floor; absent is NONE."""
        self.promises = _read_ballots(metadata, _PROMISE_PREFIX)
        """Partition -> promise; absent is NONE."""

    def apply(self, key: bytes, state: ReplicaState) -> ReplicaState:
        """The key's state with its partition's marks; identical (`is`) where they say nothing new."""
        if not self.gc_watermarks and not self.promises:
            return state
        partition = self._partition_of(key)
        promised = max(state.promised, self.promises.get(partition, NONE))
        watermark = state.watermark
        if state.record is None:
            watermark = max(watermark, self.gc_watermarks.get(partition, NONE))
            promised = max(promised, watermark)
        if (promised, watermark) == (state.promised, state.watermark):
            return state
        return ReplicaState(promised, state.record, watermark)

    def raise_watermark(self, partition: int, ballot: int) -> tuple[str, bytes]:
        """The new floor, and the fact that must go to disk with what it stands for."""
        self.gc_watermarks[partition] = max(ballot, self.gc_watermarks.get(partition, NONE))
        return _WATERMARK_PREFIX + str(partition), str(self.gc_watermarks[partition]).encode()

    def raise_promise(self, partition: int, ballot: int) -> tuple[str, bytes]:
        """The new promise, and the fact that must be on disk before anybody is told."""
        self.promises[partition] = max(ballot, self.promises.get(partition, NONE))
        return _PROMISE_PREFIX + str(partition), str(self.promises[partition]).encode()

    def clear(self, partition: int) -> list[tuple[str, bytes]]:
        """This node holds the partition no longer; the facts that say so."""
        kinds = ((_WATERMARK_PREFIX, self.gc_watermarks), (_PROMISE_PREFIX, self.promises))
        return [(prefix + str(partition), b"") for prefix, ballots in kinds if ballots.pop(partition, None) is not None]


def _read_ballots(metadata: Mapping[str, bytes], prefix: str) -> dict[int, int]:
    return {
        int(name[len(prefix) :]): int(value) for name, value in metadata.items() if value and name.startswith(prefix)
    }
