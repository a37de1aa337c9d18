"""Bundles the core components of a node for the features that are built on them, such as repair and transactions."""

import asyncio
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from functools import partial

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.link.transport import broadcast, send_request
from kvstore.cluster.membership.directory_state import DirectoryState
from kvstore.cluster.membership.health import HealthFlag, NodeHealth
from kvstore.cluster.membership.sickness import Sickness
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.membership.unhealthy_members import describe_unhealthy
from kvstore.cluster.membership.upgrade_gate import UpgradeGate
from kvstore.cluster.model.consistency import LocalQuorum, Site
from kvstore.cluster.model.usage import describe_absent_members
from kvstore.cluster.protocol.messages.replication import Change, ChangeOutcome, PeerRequest, PeerResult
from kvstore.cluster.replica.hash_trees import HashTrees
from kvstore.cluster.replica.replica import Replica
from kvstore.cluster.replica.watermarks import PartitionWatermarks
from kvstore.cluster.runtime.tasks import Tasks, await_callback
from kvstore.cluster.write_path.hooks import WriteHooks
from kvstore.storage.engine import StorageEngine
from kvstore.storage.group_commit import GroupCommit

DISK_TOO_SLOW = "this node's disk did not finish a commit before the request's timeout"


@dataclass(frozen=True, slots=True)
class NodeServices:
    """The shared components of a node, bundled for features such as repair, rebalancing and transactions."""

    context: ProtocolContext
    replica: Replica
    engine: StorageEngine
    commits: GroupCommit
    watermarks: PartitionWatermarks
    trees: HashTrees
    health: NodeHealth
    tasks: Tasks
    topology: Callable[[], Topology]
    node_id: int
    hooks: WriteHooks
    clock_offset_max_s: float
    """The largest tolerated difference between the wall clocks of two nodes."""
    gate: UpgradeGate

    def directory(self) -> DirectoryState:
        """Return the committed state of this node's data directory."""
        return DirectoryState(self.engine.metadata)

    def holds_partition(self, partition: int) -> bool:
        """Return True if this node has a replica of the partition. An invalid partition number gives False."""
        sets = self.topology().replica_ids
        return 0 <= partition < len(sets) and self.node_id in sets[partition]

    def no_replica_reason(self, partition: int) -> str | None:
        """Return a rejection message if this node has no replica of the partition, and None if it has one."""
        return None if self.holds_partition(partition) else f"this node holds no replica of partition {partition}"

    def site(self, topology: Topology) -> Site:
        return topology.site_of(topology.name_of(self.node_id))

    def local_read_quorum(self, topology: Topology) -> tuple[Topology, LocalQuorum]:
        """Return the part of the topology at this node's site, and the number of its replicas that a read needs."""
        site = self.site(topology)
        return topology.at_site(site.name), site.quorum(is_write=False)

    def other_replicas(self, partition: int) -> tuple[int, ...]:
        """Return the node ids of the partition's replicas, without this node."""
        return tuple(node_id for node_id in self.topology().replica_ids[partition] if node_id != self.node_id)

    def is_merging(self, partition: int) -> bool:
        """Return True if a forced recovery lets peers copy this partition, although this node has not recovered it."""
        return self.topology().is_merging and partition in self.health.recovering

    def down_members(self, topology: Topology) -> list[int]:
        return [node_id for node_id in topology.by_node_id if not self.context.transport.is_alive(node_id)]

    def members_with_flags(self, wanted: HealthFlag) -> list[int]:
        """Return the members, including this node, that last reported one of these health flags."""
        flags = self.context.peer_health.flags | {self.node_id: self.health.flags}
        return [node_id for node_id in self.topology().by_node_id if flags.get(node_id, 0) & wanted]

    def absent_members_advice(self) -> str:
        """Return a sentence to append to a message about a full disk if members are down, or else ""."""
        topology = self.topology()
        down = topology.names(self.down_members(topology))
        return f". {describe_absent_members(down)}" if down else ""

    def describe_unhealthy(self, node_ids: Collection[int], with_read_errors: Collection[int] = ()) -> str:
        """Say why each of these members cannot accept writes. Return "" unless one of them is up but unhealthy."""
        topology = self.topology()
        flags = self.context.peer_health.flags | {self.node_id: self.health.flags}
        down = set(self.down_members(topology)).intersection(node_ids)
        up = sorted(topology.by_node_id.keys() & set(node_ids) - down)
        hung = [node_id for node_id in up if self.context.peer_health.sickness_of(node_id) is Sickness.HUNG_DISK]
        flags_by_name = ((topology.name_of(node_id), flags.get(node_id, HealthFlag(0))) for node_id in up)
        stalled = self.context.peer_health.stalled_disks.keys() & up
        return describe_unhealthy(flags_by_name, *map(topology.names, (down, hung, with_read_errors, stalled)))

    def are_all_members_up(self) -> bool:
        return not self.down_members(self.topology())

    async def ballots_durable(self) -> None:
        """Wait until the Paxos ballots issued so far may be sent, because an upper bound on them is stored on disk."""
        durable = asyncio.Event()
        self.context.ballots.when_durable(durable.set)
        await durable.wait()

    def reason_not_to_wait_for_disk(self, deadline_s: float) -> str | None:
        """Return why a write that has not started must stop waiting for this node's disk, or None if it may wait."""
        if self.context.peer_health.own_sickness is Sickness.HUNG_DISK:
            return self.health.reason_for(HealthFlag.STUCK)
        return DISK_TOO_SLOW if self.context.clock.monotonic_s() >= deadline_s else None

    def is_replaced_as_primary(self, key: bytes) -> bool:
        """Return True if this node is sick, and another replica is therefore the key's primary."""
        peer_health = self.context.peer_health
        is_sick = bool(peer_health.own_sickness)
        return is_sick and peer_health.primary_of(self.topology().replicas_of(key)) not in (None, self.node_id)

    async def send(self, node_id: int, request: PeerRequest, timeout_s: float) -> PeerResult:
        """Send a request to a node, and return its reply, or NoReply after the timeout."""
        return await send_request(self.context.transport, node_id, request, timeout_s)

    async def broadcast(self, node_ids: Iterable[int], request: PeerRequest, timeout_s: float) -> dict[int, PeerResult]:
        """Send the same request to several nodes, and return each node's reply, or NoReply after the timeout."""
        return await broadcast(self.context.transport, dict.fromkeys(node_ids, request), timeout_s)

    def notify(self, node_ids: Iterable[int], request: PeerRequest) -> None:
        """Send a request to several nodes, and ignore their replies."""
        for node_id in node_ids:
            self.context.transport.send(node_id, request, lambda *_: None)

    async def propose(self, key: bytes, change: Change, deadline_s: float, needed: int = 0) -> ChangeOutcome:
        """Have the key's primary propose a change to a majority, or to `needed` replicas if that is given.

        Cancelling the caller does not stop the change.
        """
        needed = needed or self.topology().majority
        return await await_callback(partial(self.context.submit, key, change, needed, deadline_s))

    def remoteness(self, node_id: int) -> tuple[int, int, bool]:
        """Return a sort key that puts near nodes first, and among those, this site or zone. Penalised ones are last."""
        peer_health = self.context.peer_health
        members = self.topology().by_node_id
        own, other = members.get(self.node_id), members.get(node_id)
        is_own_zone = own and other and own.zone.partition("/")[0] == other.zone.partition("/")[0]
        return peer_health.read_penalty(node_id), peer_health.distances.rank(node_id), not is_own_zone
