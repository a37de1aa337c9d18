"""The two ballots that apply to every key of a partition, whether or not this replica holds the key.

    GC watermark   a key without a record counts as deleted at this ballot, which is its version and its promise
    promise        no accept below this ballot is granted for any key; it comes from a partition-wide prepare

A key's row on disk does not contain these ballots. They are applied when the key is loaded, and to all cached keys when
one of them is raised. Both only rise for as long as this node holds the partition. They are stored as node metadata, in
the same transaction as the changes that depend on them.
"""

from collections.abc import Callable, Mapping

from kvstore.storage.ballot import NONE
from kvstore.storage.record import EMPTY_STATE, ReplicaState

_WATERMARK_PREFIX = "floor/"
_PROMISE_PREFIX = "promise/"


class PartitionWatermarks:
    """Holds two ballots for each of this node's partitions: its GC watermark, and a Paxos promise for all its keys.

    The GC watermark is the ballot up to which tombstones may be purged.
    """

    def __init__(self, partition_of: Callable[[bytes], int], metadata: Mapping[str, bytes]) -> None:
        """Load each partition's tombstone GC watermark and partition-wide Paxos promise from the node metadata."""
        self._partition_of = partition_of
        self.gc_watermarks = _read_ballots(metadata, _WATERMARK_PREFIX)
        """For each partition that has one, the GC watermark."""
        self.promises = _read_ballots(metadata, _PROMISE_PREFIX)
        """For each partition that has one, the ballot of a Paxos promise that covers all keys of the partition."""
        self._absent_states: dict[int, ReplicaState] = {}
        """Caches the state that all new and all purged keys of a partition share."""

    def apply(self, key: bytes, state: ReplicaState) -> ReplicaState:
        """Return the key's state with its partition's tombstone GC watermark and partition-wide Paxos promise applied.

        If neither changes anything, return `state` itself.
        """
        if not self.gc_watermarks and not self.promises:
            return state
        partition = self._partition_of(key)
        if state is not EMPTY_STATE:
            return self._applied(partition, state)
        if partition not in self._absent_states:
            self._absent_states[partition] = self._applied(partition, state)
        return self._absent_states[partition]

    def _applied(self, partition: int, state: ReplicaState) -> ReplicaState:
        promised = max(state.promised, self.promises.get(partition, NONE))
        watermark = state.watermark
        if state.record is None:
            watermark = max(watermark, self.gc_watermarks.get(partition, NONE))
            promised = max(promised, watermark)
        if (promised, watermark) == (state.promised, state.watermark):
            return state
        return ReplicaState(promised, state.record, watermark)

    def raise_watermark(self, partition: int, ballot: int) -> tuple[str, bytes]:
        """Raise a partition's GC watermark. Return the metadata entry for the caller to store."""
        self._absent_states.pop(partition, None)
        self.gc_watermarks[partition] = max(ballot, self.gc_watermarks.get(partition, NONE))
        return _WATERMARK_PREFIX + str(partition), str(self.gc_watermarks[partition]).encode()

    def raise_promise(self, partition: int, ballot: int) -> tuple[str, bytes]:
        """Raise the Paxos promise for all keys of a partition. Return the metadata entry to store before replying."""
        self._absent_states.pop(partition, None)
        self.promises[partition] = max(ballot, self.promises.get(partition, NONE))
        return _PROMISE_PREFIX + str(partition), str(self.promises[partition]).encode()

    def clear(self, partition: int) -> list[tuple[str, bytes]]:
        """Forget a partition that this node no longer holds, and return the metadata entries that record this."""
        self._absent_states.pop(partition, None)
        kinds = ((_WATERMARK_PREFIX, self.gc_watermarks), (_PROMISE_PREFIX, self.promises))
        return [(prefix + str(partition), b"") for prefix, ballots in kinds if ballots.pop(partition, None) is not None]


def _read_ballots(metadata: Mapping[str, bytes], prefix: str) -> dict[int, int]:
    return {
        int(name[len(prefix) :]): int(value) for name, value in metadata.items() if value and name.startswith(prefix)
    }
