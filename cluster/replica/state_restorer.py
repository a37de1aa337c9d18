"""Writes records that were recovered from other replicas into this replica, after state loss or corruption.

These writes bypass the acceptor's rules. That is safe because the replica rejects all requests for the keys at this
time: either their partition is recovering, or the keys are marked as corrupt.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial

from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.replica.barriers import Barriers
from kvstore.cluster.replica.leaf_check import LeafCheck
from kvstore.cluster.replica.loading import RecordLoader
from kvstore.cluster.replica.states import KeyStates
from kvstore.storage.engine import CorruptState, StorageEngine, StorageError
from kvstore.storage.record import EMPTY_STATE, Record


class StateRestorer:
    """Stores recovered records in a replica, and repairs the hash tree leaves of keys that were corrupt."""

    def __init__(
        self, engine: StorageEngine, leaves: LeafCheck, states: KeyStates, loader: RecordLoader, barriers: Barriers
    ) -> None:
        self._engine = engine
        self.leaves = leaves
        self._barriers = barriers
        self._states = states
        self._loader = loader
        self._commits = states.commits
        self._trees = states.trees
        self._watermarks = states.watermarks
        self.repaired_count = 0
        """The number of corrupt keys that have been repaired since the node started."""
        self.changes = 0
        """A counter that increases whenever recovery adds or removes rows."""

    async def restore(self, records: Mapping[bytes, Record | None], promised: int) -> int:
        """Store records that were recovered from other replicas. Return the number of the disk commit that stores them.

        A record of None means that no other replica holds the key. `promised` must be higher than any ballot that this
        replica can have promised for these keys.
        """
        self._states.exclude_all_from_purge(records)
        self._states.cache_dropping(records)
        # Keep references to the entries, because a small cache may evict them while other keys are loaded and written.
        entries = {key: self._states.cache.get(key) for key in records}
        missing = [key for key, entry in entries.items() if entry is None]
        loaded = await self._engine.load(missing) if missing else {}
        ticket = self._commits.committed
        self.changes += 1
        for key, record in records.items():
            entry = self._states.cache.get(key) or entries[key]
            state = entry.state if entry is not None else loaded[key]
            self._barriers.invalidate(self._trees.partition_of(key))
            is_corrupt = isinstance(state, CorruptState) or key in self._states.corrupt
            if isinstance(state, CorruptState):
                state = EMPTY_STATE  # A readable row that only a corrupt index had hidden is valid, and is kept.
            decision = Acceptor().restore(self._watermarks.apply(key, state), record, promised)
            self._loader.invalidate(key)
            ticket = self._states.write(key, None, state.record, decision)
            if decision.state.record is not state.record and key[0] and self._states.hooks.on_restored:
                self._states.hooks.on_restored(ticket)
            if is_corrupt:
                self._commits.on_durable(ticket, partial(self._restored, key))
        return ticket

    def _restored(self, key: bytes) -> None:
        """Mark a corrupt key as repaired, and recompute the checksum of its hash tree leaf from the rows on disk.

        The checksum cannot be updated incrementally, because the digest of the corrupt row is unknown.
        """
        self._states.corrupt.pop(key, None)
        self.repaired_count += 1
        self.leaves.correct_later(self._trees.leaf_of(key))

    async def read_between_repairs[Rows](self, read: Callable[[], Awaitable[Rows]]) -> Rows:
        """Repeat a read of a key range until no key was repaired during it. Such a key could be missing."""
        while True:
            repaired_before = self.repaired_count
            rows = await read()
            if self.repaired_count == repaired_before:
                return rows

    async def forget(self, keys: Iterable[bytes]) -> None:
        """During recovery, delete keys that the other replicas have already purged.

        These keys are below the partition's GC watermark, and no other replica holds them.
        """
        for key, state in (await self._engine.load(list(keys))).items():
            if not isinstance(state, CorruptState):
                self._loader.invalidate(key)
                self.changes += 1
                self._states.cache.remove(key)
                self._states.drop(key, state.record)
            elif state.is_unreadable:
                raise StorageError(state.reason)
