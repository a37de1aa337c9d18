"""Relearning: what a replica has forgotten, or what has rotted, is put back from what the others settled.

It comes past the acceptor's rule, for the keys take part in nothing at this time: their partition is recovering, or
they are damaged.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial

from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.replica.barriers import Barriers
from kvstore.cluster.replica.hash_trees import digest, row_pages
from kvstore.cluster.replica.loading import RecordLoader
from kvstore.cluster.replica.states import KeyStates
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import CorruptState, StorageEngine
from kvstore.storage.record import Record, ReplicaState

LEAF_ATTEMPTS = 20
_EMPTY_STATE = ReplicaState()


class StateRestorer:
    """One replica's."""

    def __init__(
        self,
        engine: StorageEngine,
        tasks: Tasks,
        states: KeyStates,
        loader: RecordLoader,
        barriers: Barriers,
        acceptor: Acceptor,
    ) -> None:
        self._engine = engine
        self._tasks = tasks
        self._barriers = barriers
        self._acceptor = acceptor
        self._states = states
        self._loader = loader
        self._commits = states.commits
        self._trees = states.trees
        self._watermarks = states.watermarks
        self.repaired_count = 0
        """How many damaged keys became sound again since the start."""
        self.changes = 0
        """Grows whenever rows come or go by this way."""

    async def restore(self, records: Mapping[bytes, Record | None], promised: int) -> int:
        """Puts in what rounds without this replica settled; the ticket of the commit that holds it.

        `promised` is above all that this replica can have promised for the keys. None: nobody else holds the key.
        """
        # Held on to: with little memory an entry may leave it while the others are loaded and written.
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
                state = _EMPTY_STATE  # a row that was only lost, behind an index that had rotted, is true
            decision = self._acceptor.restore(self._watermarks.apply(key, state), record, promised)
            self._loader.invalidate(key)
            ticket = self._states.write(key, None, state.record, decision)
            if is_corrupt:
                self._commits.on_durable(ticket, partial(self._restored, key))
        return ticket

    def _restored(self, key: bytes) -> None:
        """A damaged key is sound again; what its lost row was in the hash tree is not known."""
        self._states.corrupt.pop(key, None)
        self.repaired_count += 1
        self._tasks.spawn(self.rebuild_leaf(self._trees.leaf_of(key)), "rebuild a leaf")

    async def forget(self, keys: Iterable[bytes]) -> None:
        """Drops what the floor of its partition covers and nobody else holds. The partition is recovering."""
        for key, state in (await self._engine.load(list(keys))).items():
            if not isinstance(state, CorruptState):
                self._loader.invalidate(key)
                self.changes += 1
                self._states.cache.remove(key)
                self._states.drop(key, state.record)

    async def rebuild_leaf(self, leaf: int) -> None:
        """Sums up a leaf of the hash trees anew from its rows: what was in it of a damaged row can't be known.

        Gives up when the leaf changes all the time; anti-entropy then finds nothing in it that differs, and the next
        damaged row of it, or start, tries again.
        """
        first, end = self._trees.leaf_bounds(leaf)
        for _ in range(LEAF_ATTEMPTS):
            before = self._trees.sum_of(leaf)
            await self._commits.wait(self._commits.ticket)
            total = 0
            async for rows in row_pages(self._engine, first, end):
                total += sum(digest(row.key, row.ballot, row.fences) for row in rows if row.ballot != NONE)
            if self._trees.sum_of(leaf) == before:
                await self._commits.wait(self._commits.repair_leaf(*self._trees.set_sum(leaf, total)))
                return
