"""The mover: one node's part in a change, and, if it is the first fit one of the electorate, the steps of the whole.

Who takes the steps remembers nothing: it asks all members how far they are, and proposes the next epoch when nothing
stands against it. So when it dies the next one goes on, and two at once do no harm.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from kvstore.cluster.coordination.hints import HintedHandoff
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.displaced_writes import DisplacedWrites
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.membership.epochs import advance_change
from kvstore.cluster.membership.topology import ChangePhase, Topology
from kvstore.cluster.protocol.messages import Respond, Unhealthy
from kvstore.cluster.protocol.rebalancing_messages import ProgressReply, ProgressRequest
from kvstore.cluster.rebalancing import readiness
from kvstore.cluster.rebalancing.outcomes import ChangeError
from kvstore.cluster.rebalancing.partition_source import PartitionSource
from kvstore.cluster.rebalancing.readiness import Reports
from kvstore.cluster.rebalancing.stream import PartitionStream
from kvstore.cluster.rebalancing.throttle import Throttle
from kvstore.cluster.rebalancing.topology_register import EpochEnded, RegisterValue, TopologyRegister

POLL_S = 0.1
IDLE_POLL_S = 0.5
"""Between two looks at a change, and at whether there is one."""
REPLY_TIMEOUT_S = 2.0
THROTTLE_SHARERS_MAX = 3
"""Nodes that share one pace at most: where more are at work, they mostly work on other replica sets."""
DRAIN_TIMEOUT_S = 5.0
"""How long an epoch waits for the requests of the one before: as long as they have, unless they ask for more."""


class Rebalancer:
    """One node's."""

    def __init__(
        self,
        services: NodeServices,
        register: TopologyRegister,
        throttle: Throttle,
        hints: HintedHandoff,
        displaced_writes: DisplacedWrites,
        ballot_upper_bound: Callable[[], int],
        are_watches_behind: Callable[[], bool],
    ) -> None:
        """above_all(): no ballot that was given out up to now is above this one."""
        self._are_watches_behind = are_watches_behind
        self._services = services
        self._register = register
        self._throttle = throttle
        self._ballot_upper_bound = ballot_upper_bound
        self._hints = hints
        self._displaced_writes = displaced_writes
        self._now_s = services.context.clock.monotonic_s
        self.source = PartitionSource(services, throttle)
        self._stream: PartitionStream | None = None
        self._stream_task: asyncio.Task[None] | None = None
        self._cleanup_task: asyncio.Task[None] | None = None
        self._displaced_when_streamed: set[tuple[bytes, int]] | None = None
        """What was kept aside here when all partitions were streamed."""
        self._epoch_started_s = self._now_s()

    # -- this node's part --------------------------------------------------------------------------------------

    def on_new_topology(self) -> None:
        """Ends its work of the last epoch, if there was any, and begins that of this one."""
        services = self._services
        change = self._services.topology().change
        if self._stream_task is not None:
            self._stream_task.cancel()
        self._epoch_started_s = self._now_s()
        self._stream = None
        self._displaced_when_streamed = None
        self._throttle.share = 1 / THROTTLE_SHARERS_MAX
        if change is not None and change.phase is ChangePhase.STREAMING:
            self._throttle.share = 1 / min(
                len(readiness.gaining_members(services.topology(), change)) or THROTTLE_SHARERS_MAX,
                THROTTLE_SHARERS_MAX,
            )
            self._stream = PartitionStream(services, self._throttle)
            self._stream_task = services.tasks.spawn(self._stream.run(), "stream partitions")
        self.restart_cleanup()

    def restart_cleanup(self) -> None:
        """Begins anew to drop what it does not hold. Who was given up for dead keeps all: it may be wanted some day."""
        services = self._services
        topology = self._services.topology()
        if self._cleanup_task is not None:
            self._cleanup_task.cancel()
        has_left_cleanly = any(
            member.node_id == services.node_id and not member.is_given_up for member in topology.removed
        )
        is_given_up = topology.change is not None and services.node_id in topology.change.given_up
        should_drop = (
            topology.is_changed and (has_left_cleanly or services.node_id in topology.by_node_id) and not is_given_up
        )
        self._cleanup_task = (
            services.tasks.spawn(self.source.drop_moved_partitions(), "drop what has moved") if should_drop else None
        )

    def handle_progress_request(self, request: ProgressRequest, respond: Respond, token: int) -> None:
        """Tells how far it is, once its epoch is on disk, and what it has pushed out by now."""
        services = self._services
        topology = self._services.topology()

        def tell() -> None:
            is_same = services.topology() is topology
            respond(token, self._progress_reply(topology, request) if is_same else Unhealthy("it is in another epoch"))

        services.commits.on_durable(services.commits.ticket, tell)

    def _progress_reply(self, topology: Topology, request: ProgressRequest) -> ProgressReply:
        services = self._services
        stream = self._stream
        is_quiet = all(run.epoch >= topology.epoch for run in services.context.deadlines)
        return ProgressReply(
            health_flags=services.health.flags,
            is_voting=not self._register.has_lost_votes,
            is_cleaned_up=self._cleanup_task is None or self._cleanup_task.done(),
            is_drained=is_quiet and not self._are_watches_behind(),
            unreachable=[
                node_id for node_id in topology.by_node_id if not services.context.transport.is_alive(node_id)
            ],
            pending_writes=self._count_pending_writes(topology, request) if services.node_id in topology.leaving else 0,
            progress=stream.fractions_done if stream else {},
            keys=stream.checkpoint.keys if stream else 0,
            bytes=stream.checkpoint.bytes if stream else 0,
            wait_reason=stream.wait_reason if stream else "",
        )

    def _count_pending_writes(self, topology: Topology, request: ProgressRequest) -> int:
        """Under load something is always kept aside; the last step waits only for what may be nowhere else."""
        if topology.is_ending:
            return len(self._hints) + len(self._displaced_writes) + len(self._services.context.deadlines)
        if self._displaced_when_streamed is None and request.is_streamed and not self._hints.only_copy_count:
            self._displaced_when_streamed = self._displaced_writes.keys_and_versions()
        return (
            self._hints.only_copy_count
            if self._displaced_when_streamed is None
            else len(self._displaced_when_streamed & self._displaced_writes.keys_and_versions())
        )

    # -- the steps of the whole --------------------------------------------------------------------------------

    async def run(self) -> None:
        """Takes the steps that are this node's to take, for ever."""
        services = self._services
        register = self._register
        was_undecided = False
        while True:
            await asyncio.sleep(POLL_S if services.topology().change or register.has_lost_votes else IDLE_POLL_S)
            topology = services.topology()
            if services.health.write_rejection(needs_space=False) is not None:
                continue
            with suppress(EpochEnded, ChangeError):
                if register.has_lost_votes:
                    await register.recover_votes(self._ballot_upper_bound)
                if was_undecided and register.has_undecided_topology:  # whoever proposed it has died
                    await register.update(topology)
                if (
                    topology.change is not None
                    and services.context.peer_health.primary_of(topology.voters) == services.node_id
                ):
                    await self._advance_if_ready(topology)
            was_undecided = register.has_undecided_topology

    async def _advance_if_ready(self, topology: Topology) -> None:
        reports = await self.collect_reports(topology)
        if topology.change is not None and topology.change.phase is ChangePhase.STREAMING:
            if not readiness.is_streamed(topology, reports):
                return
            reports = await self.collect_reports(topology, ProgressRequest(is_streamed=True))
        may_wait = self._now_s() - self._epoch_started_s < DRAIN_TIMEOUT_S
        if any(readiness.blockers(topology, reports)) or (may_wait and not readiness.is_drained(topology, reports)):
            return
        keys = sum(report.keys for report in reports.values())
        size = sum(report.bytes for report in reports.values())
        await self._register.update(topology, lambda _: RegisterValue(following=advance_change(topology, keys, size)))

    async def collect_reports(self, topology: Topology, request: ProgressRequest | None = None) -> Reports:
        """Of all members that answer in that epoch. Raises EpochEnded."""
        context = self._services.context
        node_ids = list(filter(context.peer_health.supports_rebalancing, topology.by_node_id))
        replies = await broadcast(
            context.transport, dict.fromkeys(node_ids, request or ProgressRequest()), REPLY_TIMEOUT_S
        )
        if self._services.topology() is not topology:
            raise EpochEnded
        return {node_id: reply for node_id, reply in replies.items() if isinstance(reply, ProgressReply)}
