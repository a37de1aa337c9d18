"""Runs this node's work in a membership change. One node also drives the change from phase to phase.

The driver is the first healthy node among the members that vote on the change, and it keeps no state. It asks all
members for their progress, and proposes the next phase when nothing blocks it. If the driver dies, the next of those
members takes over. Two nodes that drive at once do no harm.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.weak_writing.displaced_writes import DisplacedWrites
from kvstore.cluster.coordination.weak_writing.hints import HintedHandoff
from kvstore.cluster.membership.epochs import advance_change
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.topology import ChangePhase, Topology
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.protocol.messages.rebalancing import ProgressReply, ProgressRequest
from kvstore.cluster.protocol.messages.replication import Respond, Unhealthy
from kvstore.cluster.rebalancing import readiness
from kvstore.cluster.rebalancing.outcomes import ChangeError
from kvstore.cluster.rebalancing.partition_source import PartitionSource
from kvstore.cluster.rebalancing.readiness import Reports
from kvstore.cluster.rebalancing.stream import PartitionStream
from kvstore.cluster.rebalancing.throttle import Throttle
from kvstore.cluster.rebalancing.topology_register import EpochEnded, RegisterValue, TopologyRegister

POLL_S = 0.1
"""The interval at which the rebalancer checks the progress of a running membership change."""
IDLE_POLL_S = 0.5
"""The interval at which an idle rebalancer checks whether a membership change has started."""
REPLY_TIMEOUT_S = 2.0
"""How long the rebalancer waits for a member's progress report."""
DOWN_AFTER_S = 10.0
"""How long a member must be unreachable before the operator is advised to give up a change that waits for it.

A healthy node that was just admitted reopens its ports and connects to every member, which takes several seconds on a
busy machine.
"""
THROTTLE_SHARERS_MAX = 3
"""The rebalancing rate limit is divided among the nodes that copy data, but among at most this many.

Any further nodes mostly copy from other replicas, so they do not add to the same load.
"""
DRAIN_TIMEOUT_S = 5.0
"""How long a membership change waits for requests that began in its previous phase to finish.

The time equals the default request timeout.
"""


class Rebalancer:
    """Copies and drops this node's partitions in a membership change, and advances the change when all are ready."""

    def __init__(
        self,
        services: NodeServices,
        register: TopologyRegister,
        throttle: Throttle,
        hints: HintedHandoff,
        displaced_writes: DisplacedWrites,
        *,
        count_waiting_changes: Callable[[], int],
        are_watches_behind: Callable[[], bool],
    ) -> None:
        self._services = services
        self._register = register
        self._throttle = throttle
        self._hints = hints
        self._displaced_writes = displaced_writes
        self._count_waiting_changes = count_waiting_changes
        self._are_watches_behind = are_watches_behind
        self._now_s = services.context.clock.monotonic_s
        self.expire_tokens: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)
        """Expires all access tokens, or raises RegisterError. The server sets it, because it owns the token table."""
        self.source = PartitionSource(services, throttle)
        self._stream: PartitionStream | None = None
        self._stream_task: asyncio.Task[None] | None = None
        self._cleanup_task: asyncio.Task[None] | None = None
        self._displaced_when_streamed: set[tuple[bytes, int]] | None = None
        """The displaced writes that this node held when all partitions had been copied, as (key, version) pairs.

        A displaced write is a weak write that the replica has set aside until it can be proposed again.
        """
        self._epoch_started_s = self._now_s()
        self._unreachable_since_s: dict[int, float] = {}

    # -- this node's work in a change --------------------------------------------------------------------------

    def on_new_topology(self) -> None:
        """Cancel the rebalancing work for the previous topology, and start the work for the new one."""
        services = self._services
        change = self._services.topology().change
        if self._stream_task is not None:
            self._stream_task.cancel()
        self._epoch_started_s = self._now_s()
        self._stream = None
        self._displaced_when_streamed = None
        self._throttle.share = 1 / THROTTLE_SHARERS_MAX
        if change is not None and change.phase is ChangePhase.STREAMING:
            if gaining := readiness.gaining_members(services.topology(), change):
                self._throttle.share = 1 / min(len(gaining), THROTTLE_SHARERS_MAX)
            self._stream = PartitionStream(services, self._throttle)
            self._stream_task = services.tasks.spawn(self._stream.run(), "stream partitions")
        self.restart_cleanup()

    def restart_cleanup(self) -> None:
        """Start, or restart, the deletion of the partitions that this node no longer holds.

        A node that was removed while it was down deletes nothing, because an operator may still need its data.
        """
        services = self._services
        node_id = services.node_id
        topology = services.topology()
        if self._cleanup_task is not None:
            self._cleanup_task.cancel()
            self._cleanup_task = None
        has_left_cleanly = any(member.node_id == node_id and not member.is_given_up for member in topology.removed)
        is_given_up = topology.change is not None and node_id in topology.change.given_up
        if topology.is_changed and (has_left_cleanly or node_id in topology.by_node_id) and not is_given_up:
            self._cleanup_task = services.tasks.spawn(self.source.drop_moved_partitions(), "drop moved partitions")

    def handle_progress_request(self, request: ProgressRequest, respond: Respond, token: int) -> None:
        """Reply with this node's progress in a membership change, once everything that the reply reports is on disk.

        That includes the topology epoch, and the weak writes that were set aside to be proposed again (displaced
        writes).
        """
        services = self._services
        topology = self._services.topology()

        def send_reply() -> None:
            if services.topology() is topology:
                respond(token, self._progress_reply(topology, request))
            else:
                respond(token, Unhealthy("it has switched to another topology epoch"))

        services.commits.on_durable(services.commits.ticket, send_reply)

    def _progress_reply(self, topology: Topology, request: ProgressRequest) -> ProgressReply:
        services = self._services
        stream = self._stream
        is_quiet = all(run.epoch >= topology.epoch for run in services.context.deadlines)
        return ProgressReply(
            health_flags=services.health.flags,
            is_voting=not self._register.has_lost_votes,
            is_cleaned_up=self._cleanup_task is None or self._cleanup_task.done(),
            is_drained=is_quiet and not self._are_watches_behind(),
            unreachable=services.down_members(topology),
            pending_writes=self._count_pending_writes(topology, request),
            progress=stream.fractions_done if stream else {},
            keys=stream.checkpoint.keys if stream else 0,
            bytes=stream.checkpoint.bytes if stream else 0,
            wait_reason=stream.wait_reason if stream else self._describe_recovery(topology),
        )

    def _describe_recovery(self, topology: Topology) -> str:
        """Return how far this node has recovered its lost state, if a forced recovery is waiting for that."""
        state = self._services.health.reason_for(HealthFlag.RECOVERING)
        is_forced = topology.change is not None and topology.change.is_forced
        return f"{topology.name_of(self._services.node_id)}: {state}" if state and is_forced else ""

    def _count_pending_writes(self, topology: Topology, request: ProgressRequest) -> int:
        """Return the number of writes that this node must deliver before it can leave or give up a partition."""
        if self._services.node_id in topology.leaving:
            return self._count_writes_before_leaving(topology, request) + self._count_waiting_changes()
        if not request.is_streamed or not (topology.sites or self._services.node_id in topology.losing):
            return 0
        stored = self._displaced_writes.keys_and_versions()
        if self._displaced_when_streamed is None:
            self._displaced_when_streamed = {write for write in stored if self._hands_on(topology, write[0])}
        return len(self._displaced_when_streamed & stored)

    def _hands_on(self, topology: Topology, key: bytes) -> bool:
        """Return True if reads could miss this node's deferred or displaced write of the key after the switch.

        No read asks a node that has given up the partition. A local read need not ask one that stays either, and the
        write's other holder at the site may be the node that is being replaced.
        """
        services = self._services
        here = topology.at_site(services.site(topology).name)
        sets = here.replica_sets[services.trees.partition_of(key)]
        if len(sets) == 1 or services.node_id not in sets[0]:
            return False
        return services.node_id not in sets[1] or (bool(topology.sites) and not services.health.flags)

    def _count_writes_before_leaving(self, topology: Topology, request: ProgressRequest) -> int:
        """Return the number of writes that this node must deliver to other nodes before it can leave the cluster.

        These are mainly hints and displaced writes (weak writes that were set aside to be proposed again). Under load
        there are always some. So the switch to the new replicas waits only for the writes that may exist on no other
        node.
        """
        if topology.is_ending:
            return len(self._hints) + len(self._displaced_writes) + len(self._services.context.deadlines)
        if self._displaced_when_streamed is None and request.is_streamed and not self._hints.only_copy_count:
            self._displaced_when_streamed = self._displaced_writes.keys_and_versions()
        if self._displaced_when_streamed is None:
            return self._hints.only_copy_count
        return len(self._displaced_when_streamed & self._displaced_writes.keys_and_versions())

    # -- driving the change ------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Advance membership changes from phase to phase, until cancelled.

        After this node has lost state, the loop also recovers the node's consensus votes on the next topology.
        """
        services = self._services
        register = self._register
        was_undecided = False
        while True:
            await asyncio.sleep(POLL_S if services.topology().change or register.has_lost_votes else IDLE_POLL_S)
            topology = services.topology()
            self._note_unreachable_members(topology)
            if services.health.write_rejection(needs_space=False) is not None:
                continue
            with suppress(EpochEnded, ChangeError, RegisterError):
                if register.has_lost_votes:
                    await register.recover_votes()
                if was_undecided and register.has_undecided_topology:  # its proposer has probably died
                    await register.update(topology)
                if topology.change and services.context.peer_health.primary_of(topology.voters) == services.node_id:
                    await self._advance_if_ready(topology)
            was_undecided = register.has_undecided_topology

    def _note_unreachable_members(self, topology: Topology) -> None:
        self._unreachable_since_s = {
            node_id: self._unreachable_since_s.get(node_id, self._now_s())
            for node_id in topology.by_node_id
            if not self._services.context.peer_health.is_reporting(node_id)
        }

    def long_unreachable_members(self) -> list[int]:
        """Return the ids of the members that this node has been unable to reach for at least DOWN_AFTER_S."""
        now_s = self._now_s()
        return [node_id for node_id, since_s in self._unreachable_since_s.items() if now_s - since_s >= DOWN_AFTER_S]

    async def _advance_if_ready(self, topology: Topology) -> None:
        """Propose the next phase of the membership change, if the members' reports show that nothing blocks it."""
        reports = await self.collect_reports(topology)
        if topology.change is not None and topology.change.phase is ChangePhase.STREAMING:
            if not readiness.is_streamed(topology, reports):
                return
            reports = await self.collect_reports(topology, ProgressRequest(is_streamed=True))
        may_wait = self._now_s() - self._epoch_started_s < DRAIN_TIMEOUT_S
        if any(readiness.blockers(topology, reports)) or (may_wait and not readiness.is_drained(topology, reports)):
            return
        if topology.is_expiring_tokens:
            await self.expire_tokens()
        keys = sum(report.keys for report in reports.values())
        size = sum(report.bytes for report in reports.values())
        await self._register.update(topology, lambda _: RegisterValue(following=advance_change(topology, keys, size)))

    async def collect_reports(self, topology: Topology, request: ProgressRequest | None = None) -> Reports:
        """Return the progress reports of all members that reply. Raises EpochEnded if the topology has changed."""
        node_ids = filter(self._services.context.peer_health.is_reporting, topology.by_node_id)
        replies = await self._services.broadcast(node_ids, request or ProgressRequest(), REPLY_TIMEOUT_S)
        if self._services.topology() is not topology:
            raise EpochEnded
        return {node_id: reply for node_id, reply in replies.items() if isinstance(reply, ProgressReply)}
