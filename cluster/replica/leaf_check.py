"""Compares the leaves of a replica's hash trees with the rows that they cover.

If a disk drops the write of a page, the page keeps its earlier rows, whose checksums are valid. Anti-entropy sees no
difference either, because it compares the stored leaves. A leaf is committed together with its rows, so a leaf that
does not match them means that the replica has lost state.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

from kvstore.cluster.replica.hash_trees import LEAVES
from kvstore.cluster.replica.states import KeyStates
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.storage.engine import LeafComparison, StorageEngine

STEP_ROWS = 2_000
"""At most this many rows are compared at a time, which takes a few milliseconds, unless one leaf has more."""


class LeafCheck:
    """Finds and corrects the leaves that do not match their rows. Its coroutines raise StorageError."""

    def __init__(self, engine: StorageEngine, states: KeyStates, tasks: Tasks) -> None:
        self._engine = engine
        self._states = states
        self._trees = states.trees
        self._tasks = tasks
        self._turn = asyncio.Lock()
        """Keeps a comparison from finding a difference whose correction is not committed yet."""
        self.outdated: Counter[int] = Counter()
        """The number of corrections that each leaf is waiting for, because corrupt rows in it were replaced."""
        self.on_mismatch: Callable[[int], None] = lambda partition: None
        """Is called for a partition whose rows differ from its hash tree, unless a corrupt key explains that."""

    async def verify(self, leaves: range, pause: Callable[[int], Awaitable[None]] | None = None) -> bool:
        """Report differences to `on_mismatch`, and return True if there were none.

        `pause` is awaited with the number of rows after each step.
        """
        mismatched: set[int] = set()
        async for rows in self._compare(leaves, partial(self._report, mismatched)):
            if pause is not None:
                await pause(rows)
        return not mismatched

    async def correct(self, leaves: range) -> None:
        """Make the leaves match their rows. This hides a loss, so the rows must have been recovered."""
        await self._states.commits.wait(self._states.commits.ticket)
        async for _ in self._compare(leaves, self._adjust):
            pass

    def correct_later(self, leaf: int) -> None:
        """Correct a leaf in the background, because the digest of a corrupt row cannot be subtracted from it."""

        async def correct() -> None:
            try:
                await self.correct(range(leaf, leaf + 1))
            finally:
                self.outdated -= Counter([leaf])

        self.outdated[leaf] += 1
        self._tasks.spawn(correct(), "rebuild a leaf")

    async def _compare(self, leaves: range, handle: Callable[[LeafComparison], Awaitable[None]]) -> AsyncIterator[int]:
        trees = self._trees
        while leaves:
            async with self._turn:
                comparison = await self._engine.compare_leaves(leaves, trees.leaf_count, STEP_ROWS, trees.sums_of)
                await handle(comparison)
            yield comparison.rows
            leaves = range(comparison.end, leaves.stop)

    async def _report(self, mismatched: set[int], comparison: LeafComparison) -> None:
        explained = {*self.outdated, *map(self._trees.leaf_of, self._states.corrupt)}
        for partition in sorted({leaf // LEAVES for leaf in comparison.differences.keys() - explained}):
            mismatched.add(partition)
            self.on_mismatch(partition)

    async def _adjust(self, comparison: LeafComparison) -> None:
        """Add the differences to the current sums. Writes since the comparison have changed rows and sums alike."""
        commits = self._states.commits
        for leaf, difference in comparison.differences.items():
            commits.repair_leaf(*self._trees.set_sum(leaf, self._trees.sum_of(leaf) + difference))
        if comparison.differences:
            await commits.wait(commits.ticket)
