"""Tells reads which weak writes this node stores beside its records (protocol/overlap.py).

The index has the newest deferred or displaced write of each key. An entry is removed together with the stored write
(coordination/weak_writing/displaced_writes.py), so the limit of the hint storage bounds the index too.
"""

from collections.abc import Mapping
from heapq import nlargest, nsmallest

from kvstore.cluster.model.key_set import KeySet
from kvstore.cluster.protocol.limits import LACKING_KEYS_MAX
from kvstore.cluster.protocol.overlap import lacks
from kvstore.cluster.replica.record_cache import RecordCache
from kvstore.storage.ranges import KeyRange
from kvstore.storage.record import Record, is_intent


class DisplacedIndex:
    """A deferred write is on a minority, so most strong reads may ignore it, and need not wait for its merge."""

    def __init__(self, cache: RecordCache) -> None:
        self._cache = cache
        self.newest: dict[bytes, Record] = {}
        self._newest_accepted: dict[bytes, Record] = {}
        """The newest stored write of each key among those that this replica may once have accepted."""

    def add(self, key: bytes, write: Record, *, was_accepted: bool) -> None:
        for writes in (self.newest, self._newest_accepted) if was_accepted else (self.newest,):
            if write.version >= writes.get(key, write).version:
                writes[key] = write

    def remove_up_to(self, key: bytes, version: int) -> None:
        for writes in (self.newest, self._newest_accepted):
            if key in writes and writes[key].version <= version:
                del writes[key]

    def writes(self, with_deferred: bool) -> Mapping[bytes, Record]:
        return self.newest if with_deferred else self._newest_accepted

    def is_lacking(self, key: bytes, record: Record | None, with_deferred: bool) -> bool:
        """Return True if the key has a stored write that `record` does not reflect. No read returns an intent."""
        write = self.writes(with_deferred).get(key)
        return write is not None and not is_intent(record) and lacks(record, write)

    def lacking_in(self, keys: KeyRange | KeySet, with_deferred: bool) -> dict[bytes, int]:
        """Return those of the keys whose records may lack a stored write, each with the size of that write."""
        writes = self.writes(with_deferred)
        found = {}
        for key in filter(keys.__contains__, writes):
            if (entry := self._cache.get(key)) is None or lacks(entry.state.record, writes[key]):
                found[key] = len(writes[key].value or b"")
        return found


def first_lacking(sizes: Mapping[bytes, int], *, reverse: bool = False) -> dict[bytes, int]:
    """Return as many of the keys as fit into a reply, beginning with those that a listing reaches first."""
    return {key: sizes[key] for key in (nlargest if reverse else nsmallest)(LACKING_KEYS_MAX, sizes)}
