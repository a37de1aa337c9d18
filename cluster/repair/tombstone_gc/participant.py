"""A member's side of tombstone garbage collection (GC): it guards against late old writes, then purges tombstones."""

from collections.abc import Callable, Mapping

import structlog

from kvstore.cluster.coordination.fencing.fence_guard import FenceGuard
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.monitors.disk import SpaceReclaimer
from kvstore.cluster.protocol.messages.repair import BarrierReply, ConfirmBarrier, Purge, Purged, RaiseBarrier
from kvstore.cluster.protocol.messages.replication import PeerReply, Respond, Unhealthy
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.engine import StorageError

RECLAIM_DELAY_S = 20.0
"""The space of purged rows is returned to the file system once nothing has been purged for this long.

This is longer than the time between two GC passes, so a busy queue reuses the space instead.
"""
MEMBERSHIP_CHANGING = "a membership change is in progress"
PROBE_KEYS = 16
"""The most keys to read to learn whether a partition has anything to purge. One corrupt row must not hide the rest."""
OldestVersions = Mapping[str, Callable[[int], int | None]]
"""Maps each kind of pending work, such as "a hint", to a function that returns its oldest version in a partition.

The function returns None if the partition has no such work. Tombstone GC may purge only tombstones older than all these
versions.
"""
log = structlog.get_logger()


class GcParticipant:
    """A member's side of tombstone GC, which raises barriers and purges tombstones on request.

    A barrier is a temporary guard against writes as old as the tombstones that are about to be purged.

    A reply is sent only after all earlier writes are on disk, so that a power failure cannot undo the state in which
    the replicas were compared.
    """

    def __init__(self, services: NodeServices, oldest_versions: OldestVersions, fence_guard: FenceGuard) -> None:
        self._fence_guard = fence_guard
        self._services = services
        self._oldest_versions = oldest_versions
        self._barriers = services.replica.barriers
        self._reclaimer = SpaceReclaimer(services, delay_s=RECLAIM_DELAY_S)
        self._purging: set[int] = set()
        self.purged = 0
        """The number of rows that tombstone GC has purged on this node since the node started."""

    def handle(self, request: RaiseBarrier | ConfirmBarrier | Purge, respond: Respond, token: int) -> None:
        """Handle one step of tombstone GC, and send the reply through `respond(token, reply)`."""
        reason = self._rejection_reason(request)
        if reason is not None:
            respond(token, Unhealthy(reason))
        elif isinstance(request, RaiseBarrier):
            self._open_barrier(request, respond, token)
        elif isinstance(request, ConfirmBarrier):
            self._services.tasks.spawn(self._check_and_confirm(request, respond, token), "confirm a GC barrier")
        elif not self._may_purge(request.partition, request.watermark):
            respond(token, Unhealthy("it can no longer guarantee that its records are unchanged since the comparison"))
        else:
            self._services.tasks.spawn(self._purge(request, respond, token), "purge")

    def adopt_watermark(self, partition: int, watermark: int) -> None:
        """Catch up with another replica that has purged tombstones up to a higher ballot (its GC watermark).

        If this replica had already agreed to that purge by committing its barrier, it purges as if it had received the
        request. Otherwise it only raises its own watermark, which marks its absent keys as purged. Its tombstones then
        stay until the next purge.
        """
        if watermark <= self._services.watermarks.gc_watermarks.get(partition, NONE) or partition in self._purging:
            return
        if self._services.node_id not in self._services.topology().owners[partition]:
            return  # a partition that is moving to this node gets its watermark only after all of its keys
        if self._may_purge(partition, watermark):
            self._services.tasks.spawn(self._purge(Purge(partition, watermark), lambda *_: None, 0), "purge")
        else:
            self._services.replica.partitions.raise_watermark(partition, watermark)

    def note_undelivered_write(self, partition: int, version: int) -> None:
        """Tell tombstone GC about a hint or a displaced write that this node has stored.

        If a purge up to the write's version or beyond is being prepared, the write breaks its open barrier, which
        cancels that purge.
        """
        if self._barriers.is_active:
            self._barriers.note_write(partition, version, "a write older than the GC watermark awaits delivery")

    def _rejection_reason(self, request: RaiseBarrier | ConfirmBarrier | Purge) -> str | None:
        services = self._services
        if not 0 <= request.partition < services.topology().partitions:
            return f"partition {request.partition} does not exist"
        if unix_ms_of(request.watermark) >= services.context.ballots.now_ms():
            return "the proposed GC watermark is ahead of this node's clock"
        if services.topology().change is not None and not isinstance(request, Purge):
            return MEMBERSHIP_CHANGING
        return services.health.write_rejection(needs_space=False)

    # -- the barrier -------------------------------------------------------------------------------------------------

    def _open_barrier(self, request: RaiseBarrier, respond: Respond, token: int) -> None:
        services = self._services
        now_s = services.context.clock.monotonic_s()
        services.context.ballots.absorb(request.watermark)
        self._barriers.expire(now_s)
        self._barriers.open(request.partition, request.watermark, now_s)
        services.tasks.spawn(self._report_barrier(request, respond, token), "reply to a GC barrier")

    async def _report_barrier(self, request: RaiseBarrier, respond: Respond, token: int) -> None:
        # A write that is being displaced becomes visible to the barrier only once it is on disk.
        await self._services.commits.wait(self._services.commits.ticket)
        await self._services.ballots_durable()
        reason = self._blocking_reason(request.partition, request.watermark)
        if request.retired_below and not await self._fence_guard.drain_below(request.retired_below):
            reason = "a request with an old fencing token is still running"
        purgeable = 0
        if reason is None and self._services.holds_partition(request.partition):
            try:
                purgeable = await count_purgeable(self._services, request.partition, request.watermark)
            except StorageError as error:
                reason = str(error)
        respond(token, BarrierReply(reason is None, reason or "", purgeable))

    async def _check_and_confirm(self, request: ConfirmBarrier, respond: Respond, token: int) -> None:
        """Confirm a barrier only with checked rows. If a lost page held a tombstone, the older value would win."""
        services = self._services
        reason = await services.replica.trust.check_partition(request.partition)
        # A write that is being displaced becomes visible to the barrier only once it is on disk.
        await services.commits.wait(services.commits.ticket)
        respond(token, self._confirm_barrier(request) if reason is None else BarrierReply(False, reason))

    def _confirm_barrier(self, request: ConfirmBarrier) -> PeerReply:
        if (reason := self._blocking_reason(request.partition, request.watermark)) is not None:
            return BarrierReply(False, reason)
        if self._services.holds_partition(request.partition):
            self._barriers.commit(request.partition, request.watermark)
        else:
            self._barriers.cancel(request.partition)
        return BarrierReply(True)

    def _blocking_reason(self, partition: int, watermark: int) -> str | None:
        """Return why this member cannot allow tombstones up to `watermark` to be purged, such as an old hint."""
        services = self._services
        if (reason := self._barriers.failure_reason(partition, watermark)) is not None:
            return reason
        for description, oldest_version in self._oldest_versions.items():
            version = oldest_version(partition)
            if version is not None and version <= watermark:
                return f"{description} is older than the GC watermark"
        if any(services.trees.partition_of(key) == partition for key in services.replica.states.corrupt):
            return "a record in the partition is corrupt"
        return "it is recovering the partition" if partition in services.health.recovering else None

    # -- the purge ---------------------------------------------------------------------------------------------------

    def _may_purge(self, partition: int, watermark: int) -> bool:
        is_busy = partition in self._services.health.recovering or partition in self._purging
        return self._barriers.may_purge(partition, watermark) and not is_busy

    async def _purge(self, purge: Purge, respond: Respond, token: int) -> None:
        partition = purge.partition
        watermark = purge.watermark
        self._purging.add(partition)
        try:
            rows, _ = await self._services.replica.partitions.purge(
                partition, watermark, unix_ms_of(watermark), purge.retired
            )
        except StorageError as error:
            log.error("Failed to purge a partition's tombstones", partition=partition, error=str(error))
            respond(token, Unhealthy(str(error)))
            return
        finally:
            self._purging.discard(partition)
        self._barriers.note_purged(partition, watermark)
        self.purged += rows
        if rows:
            self._reclaimer.start()
        respond(token, Purged(rows))


async def count_purgeable(services: NodeServices, partition: int, watermark: int) -> int:
    """Return the number of this replica's rows that a purge up to `watermark` would delete, or PROBE_KEYS if more."""
    bounds = services.trees.partition_bounds(partition)
    return len(await services.engine.purgeable([bounds], watermark, unix_ms_of(watermark), PROBE_KEYS))
