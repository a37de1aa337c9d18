"""Tracks, per partition, the versions of the writes that this node still has to deliver.

A tombstone must not be purged while an older write to its partition is undelivered (see repair/tombstone_gc). So each
component that holds such writes must be able to find a partition's oldest write without scanning the other partitions.
"""

from collections import defaultdict
from collections.abc import Hashable


class PendingVersions:
    """The versions of undelivered writes, by partition and by an id that the caller chooses."""

    def __init__(self) -> None:
        self._by_partition: defaultdict[int, dict[Hashable, int]] = defaultdict(dict)

    def add(self, partition: int, write_id: Hashable, version: int) -> None:
        self._by_partition[partition][write_id] = version

    def remove(self, partition: int, write_id: Hashable) -> None:
        self._by_partition[partition].pop(write_id, None)

    def oldest(self, partition: int) -> int | None:
        """Return the lowest version among the partition's undelivered writes, or None if there are none."""
        return min(self._by_partition[partition].values(), default=None) if partition in self._by_partition else None
