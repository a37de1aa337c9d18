"""X."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.monitors.disk import SpaceReclaimer
from kvstore.cluster.protocol.messages import PeerReply, Respond, Unhealthy
from kvstore.cluster.protocol.repair_messages import BarrierReply, ConfirmBarrier, Purge, Purged, RaiseBarrier
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.engine import StorageError

MEMBERSHIP_CHANGING = "the members are changing"
OldestVersions = Mapping[str, Callable[[int], int | None]]
"""What a member may still owe to somebody, in words -> the lowest origin of it in a partition, None for nothing."""
log = structlog.get_logger()


class GcParticipant:
    """A member's side: it keeps still below the ballot, says whether it has, and purges.

    Every answer leaves after the commit of all that was decided before it: what a replica was compared with must not be
    gone after a power cut.
    """

    def __init__(self, services: NodeServices, oldest_versions: OldestVersions) -> None:
        self._services = services
        self._oldest_versions = oldest_versions
        self._barriers = services.replica.barriers
        self._space_reclaimer = SpaceReclaimer(services.engine, services.commits, services.tasks)
        self._purging: set[int] = set()
        self.purged = 0
        """Rows that went for good since this node started."""

    def handle(self, request: RaiseBarrier | ConfirmBarrier | Purge, respond: Respond, token: int) -> None:
        """Answers one step; respond(token, reply) follows."""
        reason = self._rejection_reason(request)
        if reason is not None:
            respond(token, Unhealthy(reason))
        elif isinstance(request, RaiseBarrier):
            self._open_barrier(request, respond, token)
        elif isinstance(request, ConfirmBarrier):
            commits = self._services.commits  # what is being kept aside is noted once it is on disk
            commits.on_durable(commits.ticket, lambda: respond(token, self._confirm_barrier(request)))
        elif not self._may_purge(request.partition, request.watermark):
            respond(token, Unhealthy("it can't say any more that it holds what it was compared with"))
        else:
            self._services.tasks.spawn(self._purge(request, respond, token), "purge")

    def adopt_watermark(self, partition: int, watermark: int) -> None:
        """Another replica of the partition has this floor.

        If what is held here is what was compared, it is purged as if it had been asked for. Else only the floor rises,
        and says no more than that what is absent here is absent for good: tombstones wait for the next floor.
        """
        if watermark <= self._services.watermarks.gc_watermarks.get(partition, NONE) or partition in self._purging:
            return
        if self._services.node_id not in self._services.topology().owners[partition]:
            return  # the floor of a partition that moves here comes after its keys
        if self._may_purge(partition, watermark):
            self._services.tasks.spawn(self._purge(Purge(partition, watermark), _ignore_reply, 0), "purge")
        else:
            self._services.replica.partitions.raise_watermark(partition, watermark)

    def note_undelivered_write(self, partition: int, version: int) -> None:
        """A weak write is kept from now on, for somebody or aside."""
        if self._barriers.is_active:
            self._barriers.note_write(partition, version, "a write as old as the floor is being kept")

    def _rejection_reason(self, request: RaiseBarrier | ConfirmBarrier | Purge) -> str | None:
        services = self._services
        if not 0 <= request.partition < services.topology().partitions:
            return f"there is no partition {request.partition}"
        if unix_ms_of(request.watermark) >= services.context.ballots.now_ms():
            return "the floor lies ahead of this node's clock"
        if services.topology().change is not None and not isinstance(request, Purge):
            return MEMBERSHIP_CHANGING
        return services.health.write_rejection(needs_space=False)

    # -- the gate ----------------------------------------------------------------------------------------------------

    def _open_barrier(self, request: RaiseBarrier, respond: Respond, token: int) -> None:
        services = self._services
        now_s = services.context.clock.monotonic_s()
        services.context.ballots.absorb(request.watermark)
        self._barriers.expire(now_s)
        self._barriers.open(request.partition, request.watermark, now_s)
        services.tasks.spawn(self._report_barrier(request, respond, token), "answer at a gate")

    async def _report_barrier(self, request: RaiseBarrier, respond: Respond, token: int) -> None:
        # What is being kept aside at this moment is known of only once it is on disk.
        await self._services.commits.wait(self._services.commits.ticket)
        await self._services.ballots_durable()
        partition = request.partition
        watermark = request.watermark
        reason = self._blocking_reason(partition, watermark)
        purgeable = 0
        if reason is None and self._services.holds_partition(partition):
            try:
                bounds = self._services.trees.partition_bounds(partition)
                purgeable = len(await self._services.engine.purgeable(*bounds, watermark, unix_ms_of(watermark)))
            except StorageError as error:
                reason = str(error)
        respond(token, BarrierReply(reason is None, reason or "", purgeable))

    def _confirm_barrier(self, request: ConfirmBarrier) -> PeerReply:
        partition = request.partition
        watermark = request.watermark
        reason = self._blocking_reason(partition, watermark)
        if reason is not None:
            return BarrierReply(False, reason)
        if self._services.holds_partition(partition):
            self._barriers.commit(partition, watermark)
        else:
            self._barriers.cancel(partition)
        return BarrierReply(True)

    def _blocking_reason(self, partition: int, watermark: int) -> str | None:
        """Why this member can't say that the gate has held and nothing as old is owed to anybody."""
        services = self._services
        reason = self._barriers.failure_reason(partition, watermark)
        if reason is not None:
            return reason
        for description, oldest_version in self._oldest_versions.items():
            version = oldest_version(partition)
            if version is not None and version <= watermark:
                return f"{description} is as old as the floor"
        if any(services.trees.partition_of(key) == partition for key in services.replica.states.corrupt):
            return "a record is damaged"
        return "it is recovering the partition" if partition in services.health.recovering else None

    # -- the purge ---------------------------------------------------------------------------------------------------

    def _may_purge(self, partition: int, watermark: int) -> bool:
        is_verified = (
            self._barriers.may_purge(partition, watermark) and partition not in self._services.health.recovering
        )
        return is_verified and partition not in self._purging

    async def _purge(self, purge: Purge, respond: Respond, token: int) -> None:
        partition = purge.partition
        watermark = purge.watermark
        self._purging.add(partition)
        try:
            rows, _ = await self._services.replica.partitions.purge(partition, watermark, unix_ms_of(watermark))
        except StorageError as error:
            log.error("a partition can't be purged", partition=partition, error=str(error))
            respond(token, Unhealthy(str(error)))
            return
        finally:
            self._purging.discard(partition)
        self._barriers.note_purged(partition, watermark)
        self.purged += rows
        if rows:
            self._space_reclaimer.start()
        respond(token, Purged(rows))


def _ignore_reply(token: int, reply: PeerReply) -> None:
    """Nobody asked."""
