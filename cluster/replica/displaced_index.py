"""Tells reads which weak writes this node stores beside its records (protocol/overlap.py).

The index has the newest deferred or displaced write of each key. An entry is removed together with the stored write
(coordination/weak_writing/displaced_writes.py), so the limit of the hint storage bounds the index too.
"""

from __future__ import annotations

from collections.abc import Mapping
from heapq import nlargest, nsmallest

from kvstore.cluster.model.key_set import KeySet
from kvstore.cluster.protocol.limits import LACKING_KEYS_MAX
from kvstore.cluster.protocol.overlap import lacks
from kvstore.cluster.replica.record_cache import RecordCache
from kvstore.storage.group_commit import GroupCommit
from kvstore.storage.ranges import KeyRange
from kvstore.storage.record import Record


class DisplacedIndex:
    def __init__(self, cache: RecordCache, commits: GroupCommit) -> None:
        self._cache = cache
        self._commits = commits
        self.newest: dict[bytes, Record] = {}

    def add(self, key: bytes, write: Record) -> None:
        if write.version >= self.newest.get(key, write).version:
            self.newest[key] = write

    def remove_up_to(self, key: bytes, version: int) -> None:
        if key in self.newest and self.newest[key].version <= version:
            del self.newest[key]

    def is_lacking(self, key: bytes, record: Record | None) -> bool:
        """Return True if the key has a stored write that `record` does not reflect."""
        return key in self.newest and lacks(record, self.newest[key])

    def lacking_in(self, keys: KeyRange | KeySet) -> dict[bytes, int]:
        """Return those of the keys whose rows on disk may lack a stored write, each with the size of that write."""
        found = {}
        for key in filter(keys.__contains__, self.newest):
            entry = self._cache.get(key)
            if entry is None or entry.ticket > self._commits.committed or self.is_lacking(key, entry.state.record):
                found[key] = len(self.newest[key].value or b"")
        return found


def first_lacking(sizes: Mapping[bytes, int], *, reverse: bool = False) -> dict[bytes, int]:
    """Return as many of the keys as fit into a reply, beginning with those that a listing reaches first."""
    return {key: sizes[key] for key in (nlargest if reverse else nsmallest)(LACKING_KEYS_MAX, sizes)}
