"""Keeps the rows that a node starts with from voting until a lost or damaged page can no longer change a result.

Checking a large database would take far longer than a restart, so each hash tree leaf is cleared separately:

    checked     The rows that lookups find add up to the leaf's sum. A request that needs a leaf has it checked first,
                and the first sweep of the scrub checks the rest.
    confirmed   The leaf is checked, or every other replica has had the same sum since this node started. Each of them
                then holds whatever this replica may have lost, so it is no worse than a replica that lags behind.

A confirmed leaf may vote in a quorum with another replica. Whatever relies on this replica's rows themselves needs a
checked leaf: a read of one replica, a recovery, a partition transfer, and the purge of the other replicas' tombstones.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable
from itertools import takewhile

from kvstore.cluster.replica.hash_trees import LEAVES, HashTrees
from kvstore.cluster.replica.leaf_check import STEP_ROWS, LeafCheck
from kvstore.storage.engine import StorageEngine, StorageError

WAIT_S_MAX = 10.0
"""How long a request waits for the check of many leaves. The next request continues where this one has stopped."""


class LeafTrust:
    """Tracks the leaves that are not checked or not confirmed yet. The first sweep of the scrub leaves none."""

    def __init__(self, engine: StorageEngine, trees: HashTrees, check: LeafCheck) -> None:
        self._engine = engine
        self._trees = trees
        self._check = check
        self.unchecked = set(filter(trees.sum_of, range(trees.leaf_count)))
        """The leaves that had records at the start and are not checked. An empty leaf has nothing to lose."""
        self.unconfirmed = set(self.unchecked)
        self._equal: defaultdict[int, set[int]] = defaultdict(set)
        """For each peer, the unconfirmed leaves that it was found to have with the same sum."""
        self._turn = asyncio.Lock()
        """Keeps concurrent requests from checking the same leaves."""
        self.needs_scrub = False
        """True if a check has met damage, which only the scrub can identify and repair."""

    def trust_all(self) -> None:
        self.unchecked.clear()
        self.unconfirmed.clear()
        self._equal.clear()
        self.needs_scrub = False

    def is_checked(self, key: bytes) -> bool:
        return not self.unchecked or self._trees.leaf_of(key) not in self.unchecked

    def is_confirmed(self, key: bytes) -> bool:
        return not self.unconfirmed or self._trees.leaf_of(key) not in self.unconfirmed

    def note_equal(self, node_id: int, leaves: Iterable[int], other_replicas: Collection[int]) -> None:
        """Record that a peer has these leaves of one partition on disk with the same sums as this replica."""
        if self.unconfirmed and node_id in other_replicas:
            equal = self.unconfirmed.intersection(leaves)
            self._equal[node_id] |= equal
            self.unconfirmed -= equal.intersection(*(self._equal[other] for other in other_replicas))

    async def check_key(self, key: bytes) -> str | None:
        """Check the key's leaf if that is still due. Return None if it is intact, and otherwise the reason."""
        leaf = self._trees.leaf_of(key)
        return await self._check_pending(self.unchecked, range(leaf, leaf + 1))

    async def check_partition(self, partition: int) -> str | None:
        """Do the work of check_key() for all leaves of a partition."""
        return await self._check_pending(self.unchecked, self._trees.leaves_of(partition))

    async def check_for_listing(self, is_only_replica: bool) -> str | None:
        """Do the work of check_key() for a key range, from which a key of any leaf could be missing."""
        pending = self.unchecked if is_only_replica else self.unconfirmed
        return await self._check_pending(pending, range(self._trees.leaf_count))

    async def _check_pending(self, pending: set[int], leaves: range) -> str | None:
        """Check those of `leaves` that are in `pending`, which other checks and comparisons may shrink meanwhile."""
        if not pending or pending.isdisjoint(leaves):
            return None

        def is_worth_reading(leaf: int) -> bool:
            return leaf in pending or not self._trees.sum_of(leaf)

        count = 1
        try:
            async with asyncio.timeout(WAIT_S_MAX):
                for first in filter(pending.__contains__, leaves):
                    async with self._turn:
                        if run := list(takewhile(is_worth_reading, range(first, min(first + count, leaves.stop)))):
                            rows = await self._check_run(range(first, run[-1] + 1))
                            count = max(1, min(STEP_ROWS * len(run) // max(rows, 1), LEAVES))
        except TimeoutError:
            return "this node has just started, and is still checking its rows against its hash trees"
        except StorageError as error:
            return str(error)
        return None

    async def _check_run(self, leaves: range) -> int:
        """Check consecutive leaves, and return the number of their records. Raises StorageError unless all pass."""
        trees = self._trees
        try:
            versions = await self._engine.versions(trees.leaf_bounds(leaves[0])[0], trees.leaf_bounds(leaves[-1])[1])
        except StorageError:
            self.needs_scrub = True
            raise
        sums = trees.sums_of(versions)
        # A write in progress can cause a difference too, but not in the slower comparison of LeafCheck.
        differing = [leaf for leaf in leaves if sums.get(leaf, 0) != trees.sum_of(leaf)]
        if differing and not await self._check.verify(range(differing[0], differing[-1] + 1)):
            raise StorageError("Lost write: this replica's rows do not match its stored hash trees")
        self.unchecked.difference_update(leaves)
        self.unconfirmed.difference_update(leaves)
        return len(versions)
