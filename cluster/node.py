"""ClusterNode, the interface between the cluster package and the server that runs a node.

This module has the node's lifecycle (load, start, topology changes, drain) and its entry points. Client requests enter
through `pipeline` (writes), `router` (reads) and `listings`. Requests from other nodes enter through `on_request`
(dispatch.py). assembly.py builds the node's components.
"""

import asyncio
from collections.abc import Callable
from functools import cached_property
from typing import Literal, NamedTuple

import structlog

from kvstore.cluster.assembly import CLOCK_CEILING, NodeComponents
from kvstore.cluster.coordination.driver import BUDGET_SHARE
from kvstore.cluster.coordination.reading.range_comparison import slices_of_digests
from kvstore.cluster.coordination.weak_writing.outages import POLL_S
from kvstore.cluster.dispatch import Handler, RequestDispatcher
from kvstore.cluster.link.transport import TIMED_OUT, ask_live_nodes
from kvstore.cluster.membership.directory_state import NEW_DIRECTORY_REASON
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.links import BrokenLink
from kvstore.cluster.membership.sickness import SICKNESS_DESCRIPTIONS, Sickness
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages.repair import PartitionRepaired, RepairPartition
from kvstore.cluster.protocol.messages.replication import PeerResult, ReadRecord, RecordReply, Unhealthy
from kvstore.cluster.runtime.clock import sleep_to_tick
from kvstore.cluster.runtime.tasks import poll_until

DRAIN_POLL_S = 0.01
"""How often a node that is shutting down checks whether its running requests have finished."""
log = structlog.get_logger()


class UndeliveredWrites(NamedTuple):
    """The weak writes that a node stores for later delivery: as hints, as displaced writes or in its outbox."""

    waiting: int
    oldest_s: float
    superseded: int
    """How many weak writes this node has seen lose to the other side of a network partition, since it started."""


class ClusterNode(NodeComponents):
    """One member of a cluster: a replica of some partitions, and a coordinator for requests on any key."""

    # -- lifecycle ---------------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Load the undelivered weak writes, such as hints, from disk, and rebuild the hash trees if they are corrupt.

        Await this method before the node receives any request. The group commit must already be running.
        """
        if self.engine.leaves_are_corrupt:
            log.warning("Corrupt hash trees on disk; rebuilding them from the stored records")
            await self.commits.wait(self.commits.set_all_leaves(await self.trees.rebuild(self.engine)))
        for (key, _), record in (await self.engine.displaced_writes()).items():
            self.displaced_writes.add_stored(key, record)
        await self.hints.load()
        await asyncio.sleep(self.ballots.restart_delay_s())

    async def start(self) -> None:
        """Start the node's background tasks, such as heartbeats, hinted handoff and anti-entropy."""
        self.tasks.spawn(self.disk_monitor.run(), "monitor the disk")
        self.tasks.spawn(self.sickness_monitor.run(), "measure the delays of the disk and the process")
        self._keep_filters_filled()
        self.tasks.spawn(self._watch_peers(), "watch the peers")
        self.tasks.spawn(self.displaced_writes.run(), "re-propose displaced writes")
        self.tasks.spawn(self.hints.run(), "replay hints")
        self.tasks.spawn(self.hints.sweep_expired(), "drop the hints of expired values")
        await self.state_loss.start()
        self.tasks.spawn(self.anti_entropy.run(), "run anti-entropy")
        self.tasks.spawn(self.tombstone_gc.run(), "collect tombstones")
        self.tasks.spawn(self.locks.manager.run(), "expire lock leases")
        self.tasks.spawn(self.locks.sweeper.run(), "sweep the locks")
        self.tasks.spawn(self.heartbeats.run(self._before_heartbeat), "send heartbeats")
        self.tasks.spawn(self.rebalancer.run(), "run membership changes")
        self.tasks.spawn(self.transactions.abandoned.run(), "finish abandoned transactions")
        self.tasks.spawn(self.restorer.follow_marker(), "follow the restore marker")
        self.tasks.spawn(self.policies.run(), "refresh the policies")
        self.tasks.spawn(self.quotas.run(), "exchange the usage of quotas")
        self.tasks.spawn(self.history.cleaner.run(), "remove old history entries")
        self.tasks.spawn(self.outbox.delivery.run(), "deliver the outbox")
        self.tasks.spawn(self.outbox.delivery.forget_bases(), "forget delivered changes")
        self.tasks.spawn(self.marker_sweeper.run(), "delete old outbox markers")
        self.rebalancer.on_new_topology()

    def _keep_filters_filled(self) -> None:
        cache = self.replica.states.cache
        keys, large_values = cache.key_filter, cache.large_values
        self.tasks.spawn(keys.refills.run(lambda: keys.fill(self.engine, cache)), "fill the key filter")
        self.tasks.spawn(large_values.refills.run(lambda: large_values.fill(self.engine)), "find the large values")

    async def _watch_peers(self) -> None:
        """Pass the failure detector's findings to the components that react to an outage, until cancelled."""
        outages = self.superseded_writes.outages
        outages.check(self.topology().peers_of(self.node_id), quiet=())
        while True:
            await sleep_to_tick(self.clock, POLL_S)
            peers = self.topology().peers_of(self.node_id)
            quiet = self.relays.check(peers)
            outages.check(peers, quiet)
            self.anti_entropy.check_peers(peers, quiet)

    def _before_heartbeat(self) -> None:
        self.order_switch.check()
        self.fast_path.check_isolation()
        self.fast_path.evict_expired_ballots()
        if self.is_majority_visible():
            self.fast_path.majority_seen_s = self.clock.monotonic_s()

    def is_majority_visible(self) -> bool:
        """Return True if at least one partition has a majority of replicas that seem writable from this node."""
        return self._has_majority(self.peer_health.is_writable)

    def is_majority_reachable(self) -> bool:
        """Return True if at least one partition has a majority of replicas that are up, whether healthy or not."""
        return self._has_majority(self.transport.is_alive)

    def _has_majority(self, is_counted: Callable[[int], bool]) -> bool:
        topology = self.topology()
        return max(topology.votes_by_partition(filter(is_counted, topology.by_node_id))) >= topology.majority

    def adopt_topology(self, topology: Topology) -> None:
        """Switch to `topology` if it belongs to this cluster and has a later epoch than the current topology.

        The new topology reaches the disk no later than any decision that this node makes under it.
        """
        before = self.topology()
        state_loss = self.state_loss
        if not topology.is_changed or topology.epoch <= before.epoch or topology.cluster_id != before.cluster_id:
            return
        is_new_directory = not (before.is_changed or state_loss.peers.node_ids or self.topology_register.state.record)
        self.commits.change_metadata(self.services.directory().enter_epoch(topology, self.node_id))
        previous_primaries = list(map(self.peer_health.primary_of, before.replica_ids))
        self.switch_topology(topology)
        self.order_switch.follow_topology()
        self.context.epoch = topology.epoch
        self.gate.on_new_topology()
        self.engine.expect_range_slices(slices_of_digests(topology))
        self.fast_path.unprepared.topology_changed()
        self.fast_path.ballot_expiry.set_members(topology.by_node_id)
        move = topology.last_change
        log.info(
            "Switched to a new topology epoch",
            epoch=topology.epoch,
            phase=move and move.phase.value,
            steps=move and move.steps,
        )
        pairs = zip(before.replica_ids, topology.replica_ids, strict=True)
        changed = [old for old, new in pairs if old != new and self.node_id in (*old, *new)]
        if is_new_directory:
            state_loss.report_loss(NEW_DIRECTORY_REASON)
        elif self.topology_register.has_lost_votes and any(self.node_id not in old for old in changed):
            state_loss.report_loss("the node's last recovery left out partitions that it may have held before")
        elif topology.is_merging and self.health.flags & HealthFlag.UNVERIFIED:
            state_loss.report_loss("a forced recovery began before the other members had verified its data")
        state_loss.on_new_topology(replica_sets_changed=bool(changed))
        if topology.owners != before.owners:
            self.fast_path.discard_prepared()
            self.primary_handoff.on_replicas_changed(previous_primaries)
        if topology.replica_sets != before.replica_sets or topology.leaving != before.leaving:
            self.hints.retarget()
        self.topology_register.on_new_topology()
        self.watches.on_topology_changed()
        self.rebalancer.on_new_topology()
        self.heartbeats.send_to_all()

    async def drain(self, timeout_s: float) -> None:
        """Prepare the node for shutdown within `timeout_s` seconds.

        A write that is still running when its connection closes ends with an unknown outcome. So the node first tells
        its peers to stop forwarding writes to it, and then waits for its running requests. Finally it stores an exact
        upper bound on the Paxos ballots that it has issued, for use after the restart.
        """
        deadline_s = self.clock.monotonic_s() + timeout_s

        def announce() -> None:
            self.forward_handler.close()
            self.heartbeats.announce_shutdown()

        def is_idle() -> bool:
            return not (self.context.deadlines or self.locks.manager.pending_requests)

        self.locks.manager.step_down()
        await self.primary_handoff.step_down(announce)
        await self.heartbeats.flush(deadline_s)
        await poll_until(is_idle, deadline_s - self.clock.monotonic_s(), DRAIN_POLL_S)
        await self.heartbeats.flush(deadline_s)  # The last replies must arrive before their connections close.
        self.agreed_time.store_with(CLOCK_CEILING, str(self.ballots.close()).encode())

    # -- requests from clients ---------------------------------------------------------------------------------------

    async def versions(self, key: bytes, timeout_s: float) -> dict[int, PeerResult | None]:
        """Ask every replica of a key for its record without the value, and return the replies by node id.

        A replica that seems to be down is not asked, and its entry is None.
        """
        read = ReadRecord(key, value=False)
        return await ask_live_nodes(self.transport, self.topology().replicas_of(key), read, timeout_s)

    async def repair(self, partition: int, timeout_s: float) -> PartitionRepaired | str:
        """Have one replica run anti-entropy for a partition now. Return its report, or the reason for a failure."""
        topology = self.topology()
        node_id = next(iter(self.peer_health.readable(topology.replica_ids[partition])), None)
        if node_id is None:
            return "no replica of this partition is reachable and healthy"
        request = RepairPartition(partition, int(timeout_s * BUDGET_SHARE * 1000))
        reply = await self.services.send(node_id, request, timeout_s)
        name = topology.by_node_id[node_id].name
        if reply is TIMED_OUT:
            return f"timeout while waiting for {name}, which may still repair the differences that it has found"
        if isinstance(reply, PartitionRepaired):
            return reply
        if isinstance(reply, Unhealthy):
            return f"{name} could not run the repair ({reply.reason})"
        return f"the connection to {name} was lost"

    def undelivered_writes(self) -> UndeliveredWrites:
        now_ms = self.ballots.now_ms()
        stores = self.hints, self.displaced_writes, self.outbox.store
        oldest_s = max(store.oldest_age_s(now_ms) for store in stores)
        waiting = len(self.hints) + len(self.displaced_writes) + self.outbox.store.requests
        return UndeliveredWrites(waiting, oldest_s, self.superseded_writes.count)

    def has_data(self) -> bool:
        """Return True if this node stores a record, even a tombstone, or a write that it has yet to deliver."""
        return any(map(self.trees.root, range(self.trees.partitions))) or self.undelivered_writes().waiting > 0

    def own_problems(self) -> list[str]:
        """Return the reasons why this node is unhealthy or sick. A hung disk has a health flag of its own."""
        sickness = self.peer_health.own_sickness
        is_only_slow = sickness in (Sickness.SLOW_DISK, Sickness.STARVED)
        return [*self.health.reasons, *([SICKNESS_DESCRIPTIONS[sickness]] if is_only_slow else [])]

    def broken_links(self) -> list[BrokenLink]:
        """Return the broken links of this node and of the members that it reaches."""
        members = self.topology().by_node_id
        return [link for link in self.relays.links.broken if all(node in members for node in link if node is not None)]

    # -- requests from other nodes -----------------------------------------------------------------------------------

    @cached_property
    def dispatcher(self) -> RequestDispatcher:
        return RequestDispatcher(self)

    @cached_property
    def on_request(self) -> Handler:
        """The function that the transport calls for each incoming request. See RequestDispatcher.dispatch."""
        return self.dispatcher.dispatch

    def rejection_reason(self, node_id: int) -> str | None:
        """Return an error message if this node refuses a peer's writes because the peer's clock is wrong, or None."""
        return self.clock_monitor.rejection_reason(node_id)


def version_of(reply: PeerResult | None) -> int | Literal["unreachable"] | None:
    """Return the version in a replica's reply to a read.

    Return None if the replica has no record of the key, and "unreachable" if the replica did not serve the read.
    """
    if isinstance(reply, RecordReply):
        return reply.record.version if reply.record is not None else None
    return "unreachable"
