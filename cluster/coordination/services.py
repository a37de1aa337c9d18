"""Parts: the node's parts that repair works on, under one name."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from kvstore.cluster.coordination.driver import Context
from kvstore.cluster.membership.health import Fitness
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.replica.hash_trees import HashTrees
from kvstore.cluster.replica.replica import Replica
from kvstore.cluster.replica.watermarks import PartitionMarks
from kvstore.cluster.runtime.tasks import Tasks, settle
from kvstore.storage.engine import Engine
from kvstore.storage.group_commit import GroupCommit


@dataclass(frozen=True, slots=True)
class Parts:
    """One node's."""

    context: Context
    replica: Replica
    engine: Engine
    commits: GroupCommit
    marks: PartitionMarks
    trees: HashTrees
    fitness: Fitness
    tasks: Tasks
    topology: Callable[[], Topology]
    slot: int

    def holds(self, partition: int) -> bool:
        """Whether this node has a replica of the partition; False for one that is not there."""
        sets = self.topology().replica_slots
        return 0 <= partition < len(sets) and self.slot in sets[partition]

    def why_no_replica(self, partition: int) -> str | None:
        """That it has none, in words; None where it has one."""
        return None if self.holds(partition) else f"this node holds no replica of partition {partition}"

    def others(self, partition: int) -> tuple[int, ...]:
        """The other replicas of a partition."""
        return tuple(slot for slot in self.topology().replica_slots[partition] if slot != self.slot)

    async def ballots_durable(self) -> None:
        """Returns when every ballot given out so far may leave this node."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.context.ballots.when_durable(partial(settle, done, None))
        await done
