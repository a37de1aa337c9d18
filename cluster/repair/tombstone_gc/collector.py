"""Drives tombstone garbage collection for the partitions of which this node is the first healthy replica.

The package's __init__.py describes the four steps of the protocol, and why each is needed.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import batched

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages.repair import BarrierReply, ConfirmBarrier, Purge, Purged, RaiseBarrier
from kvstore.cluster.protocol.messages.replication import PeerResult, Unhealthy
from kvstore.cluster.repair.anti_entropy.comparison import ReplicaComparer
from kvstore.cluster.repair.anti_entropy.peer_session import PeerSession
from kvstore.cluster.repair.anti_entropy.stats import ComparisonCounters
from kvstore.cluster.repair.tombstone_gc.expired_values import ExpiredValues
from kvstore.cluster.repair.tombstone_gc.fences import FenceRetirer
from kvstore.cluster.repair.tombstone_gc.participant import MEMBERSHIP_CHANGING, count_purgeable
from kvstore.cluster.repair.tombstone_gc.patch_marks import PatchMarks
from kvstore.cluster.repair.tombstone_gc.safe_watermark import blocks_watermark, shortest_purge_after_s
from kvstore.cluster.replica.fenced_rows import is_due, may_purge, retirement_horizon
from kvstore.storage.ballot import EPOCH_MS, ballot_of, unix_ms_of
from kvstore.storage.engine import DeadRow, StorageError

PURGE_AFTER_S = 180.0
"""The default age at which a tombstone is purged."""
PASS_INTERVAL_S = 10.0
"""The average time between two tombstone GC passes over the partitions."""
REPLY_TIMEOUT_S = 5.0
"""How long tombstone GC waits for a member to reply about its barrier, the guard against old writes before a purge."""
PURGE_TIMEOUT_S = 30.0
"""The timeout of a request to purge tombstones. It is long because a replica may delete thousands of rows first."""
PARTITIONS_AT_ONCE = 32
"""The most partitions that go through the steps of tombstone GC together.

Their comparisons wait for writes in flight at the same time, and their tombstones share database pages, which are then
written once (see replica/purging.py).
"""
FULL_PASS_EVERY = 30
"""One in this many GC passes also covers the partitions in which this node has nothing to purge, because other replicas
may still hold tombstones there.
"""
BLOCKED_PATIENCE_MS = 3_600_000
"""How long expired values wait for a purge that is blocked although all members are healthy.

A backup or a membership change ends by itself, and would have to save or copy each key that gets a tombstone.
"""
log = structlog.get_logger()


class _GcBlocked(Exception):
    """Tombstone GC cannot purge a partition's tombstones in this pass. The message says why."""


@dataclass(slots=True)
class _Attempt:
    """One attempt to raise the GC watermark of a partition."""

    partition: int
    watermark: int
    node_ids: tuple[int, ...]
    fenced_rows: Sequence[DeadRow] = ()
    purge: Purge | None = None

    def remaining_fenced_values(self) -> dict[bytes, int]:
        """Return the sizes of the expired values that stay because of their fencing tokens."""
        retired = self.purge and self.purge.retired
        return {
            row.key: row.size
            for row in self.fenced_rows
            if row.record.expires_at_ms and not (retired and may_purge(row, self.watermark, retired))
        }


class TombstoneCollector:
    """Periodically has old tombstones purged in the partitions of which this node is the first healthy replica.

    It does so by raising each partition's GC watermark, the ballot up to which tombstones may be purged.
    """

    def __init__(
        self, services: NodeServices, comparer: ReplicaComparer, retirer: FenceRetirer, purge_after_s: float
    ) -> None:
        """Set up the collector. Raises ValueError if `purge_after_s` is below `shortest_purge_after_s()`."""
        shortest_s = shortest_purge_after_s(services.clock_offset_max_s)
        if purge_after_s < shortest_s:
            raise ValueError(
                f"Invalid purge age: tombstones must be at least {shortest_s:g} s old before they are purged"
            )
        self._services = services
        self._comparer = comparer
        self._retirer = retirer
        self._expired = ExpiredValues(services)
        self.patch_marks = PatchMarks(services, purge_after_s)
        self._purge_after_s = purge_after_s
        self._passes = 0
        self.blocked_by: dict[int, str] = {}
        """Why the last attempt to purge tombstones failed, for each partition whose GC this node drives."""
        self._blocked_epoch = 0

    def obstacles(self) -> list[str]:
        """Return the reasons in `blocked_by` that may need an operator.

        A membership change only postpones the purge, and the reasons from before its end may name former members.
        """
        topology = self._services.topology()
        if topology.change is not None or topology.epoch != self._blocked_epoch:
            return []
        return sorted(set(self.blocked_by.values()) - {MEMBERSHIP_CHANGING})

    async def run(self) -> None:
        """Run tombstone GC passes periodically until cancelled."""
        while True:
            await asyncio.sleep(PASS_INTERVAL_S * (0.75 + self._services.context.random.random() / 2))
            try:
                await self.run_pass()
            except Exception:
                log.exception("Tombstone GC pass failed; the next pass will retry")

    async def run_pass(self) -> None:
        """Try once to purge the old tombstones in each partition of which this node is the first healthy replica."""
        services = self._services
        services.replica.barriers.expire(services.context.clock.monotonic_s())
        self._passes += 1
        is_full_pass = self._passes % FULL_PASS_EVERY == 0
        topology = services.topology()
        if topology.epoch != self._blocked_epoch:
            self.blocked_by, self._blocked_epoch = {}, topology.epoch
        own_partitions = []
        for partition, node_ids in enumerate(topology.replica_ids):
            if services.context.peer_health.primary_of(node_ids) == services.node_id:
                own_partitions.append(partition)
            else:
                self.blocked_by.pop(partition, None)
        purged = 0
        for group in batched(own_partitions, PARTITIONS_AT_ONCE):
            purged += await self._purge_group(topology, group, is_full_pass)
        await self.patch_marks.remove_due()
        if purged:
            log.info("Purged tombstones", rows=purged)

    async def _purge_group(self, topology: Topology, partitions: Sequence[int], is_full_pass: bool) -> int:
        """Confirm new GC watermarks for the partitions, and purge those that are not blocked.

        Return the number of rows that this node purged.
        """
        replica_ids = topology.replica_ids
        watermark = self._next_watermark()  # A replica reads the rows of partitions with the same watermark together.
        if watermark is None:
            return 0
        attempts = [_Attempt(partition, watermark, replica_ids[partition]) for partition in partitions]
        await asyncio.gather(*(self._try_to_confirm(attempt, is_full_pass) for attempt in attempts))
        confirmed = [(attempt.node_ids, attempt.purge) for attempt in attempts if attempt.purge is not None]
        if self._services.topology() is not topology:  # A new replica has not taken part in the comparison.
            self.blocked_by |= {purge.partition: MEMBERSHIP_CHANGING for _, purge in confirmed}
            return 0
        purged = sum(await asyncio.gather(*(self._purge(node_ids, purge) for node_ids, purge in confirmed)))
        for attempt in attempts:
            await self._free_expired_values(attempt)
        return purged

    async def _try_to_confirm(self, attempt: _Attempt, is_full_pass: bool) -> None:
        """Set `attempt.purge` if all members confirm it. If it is blocked, record the reason in `blocked_by`."""
        partition = attempt.partition
        try:
            attempt.purge = await self._confirm(attempt, is_full_pass)
        except _GcBlocked as blocked:
            self.blocked_by[partition] = str(blocked)
        except StorageError as error:
            self.blocked_by[partition] = str(error)
            log.error("Tombstone GC failed to raise a partition's watermark", partition=partition, error=str(error))
        else:
            self.blocked_by.pop(partition, None)

    async def _free_expired_values(self, attempt: _Attempt) -> None:
        """Replace the expired values that an attempt has left with tombstones. A full disk need not wait for GC."""
        await self._expired.replace(attempt.remaining_fenced_values())
        partition = attempt.partition
        writable = partial(self._services.context.peer_health.writable, attempt.node_ids)
        try:
            if len(writable(needs_space=True)) < len(writable(needs_space=False)):
                await self._expired.sweep_all(partition)
            elif partition in self.blocked_by:
                patience_ms = 0 if self._unhealthy_members() else BLOCKED_PATIENCE_MS
                await self._expired.sweep(partition, unix_ms_of(attempt.watermark) - patience_ms)
        except StorageError as error:
            log.error("Failed to find a partition's expired values", partition=partition, error=str(error))

    def watermark_age_s(self, partition: int) -> float | None:
        """Return the age in seconds of a partition's GC watermark, the point up to which tombstones have been purged.

        Return None if the partition has no watermark yet.
        """
        watermark = self._services.watermarks.gc_watermarks.get(partition)
        now_ms = self._services.context.ballots.now_ms()
        return None if watermark is None else max(now_ms - unix_ms_of(watermark), 0) / 1000

    def _next_watermark(self) -> int | None:
        """Return the next GC watermark, the ballot up to which tombstones are old enough to be purged.

        The ballot contains the node id, so no two nodes pick the same one.
        """
        ms = self._services.context.ballots.now_ms() - int(self._purge_after_s * 1000)
        return ballot_of(ms, 0, self._services.node_id) if ms > EPOCH_MS else None

    async def _confirm(self, attempt: _Attempt, is_full_pass: bool) -> Purge | None:
        """Have all members confirm a higher GC watermark for a partition, and return the request that purges it.

        Return None if there is nothing to purge. Raises _GcBlocked if the watermark cannot be raised now.
        """
        services = self._services
        partition, watermark = attempt.partition, attempt.watermark
        if watermark <= services.watermarks.gc_watermarks.get(partition, 0):
            return None
        has_old_marks = partition in self.patch_marks.waiting_partitions
        self.patch_marks.waiting_partitions.discard(partition)
        is_needed = is_full_pass or has_old_marks or await count_purgeable(services, partition, watermark)
        attempt.fenced_rows = await self._retirer.next_rows(partition, watermark)
        if not is_needed and not any(is_due(row, watermark) for row in attempt.fenced_rows):
            return None
        members = self._healthy_members(attempt)
        retired = await self._retirer.retire(attempt.fenced_rows, watermark)
        barrier = RaiseBarrier(partition, watermark, retirement_horizon(watermark) if retired else 0)
        if not await self._send_barrier_request(members, barrier) and retired is None and not has_old_marks:
            return None
        for node_id in attempt.node_ids:
            if node_id != services.node_id:
                await self._compare(node_id, partition, watermark)
        await self._send_barrier_request(members, ConfirmBarrier(partition, watermark))
        return Purge(partition, watermark, retired)

    def _healthy_members(self, attempt: _Attempt) -> list[int]:
        """Return the ids of all members. Raises _GcBlocked if one is unhealthy, or if the members are changing."""
        topology = self._services.topology()
        if topology.change is not None or topology.replica_ids[attempt.partition] != attempt.node_ids:
            raise _GcBlocked(MEMBERSHIP_CHANGING)
        if unavailable := self._unhealthy_members():
            raise _GcBlocked(
                f"{', '.join(unavailable)} cannot take part in tombstone GC (down or unhealthy), which resumes only "
                "when every member is back or has been removed"
            )
        return list(topology.by_node_id)

    def _unhealthy_members(self) -> list[str]:
        is_healthy = partial(self._services.context.peer_health.is_writable, needs_space=False)
        return [self._name(node_id) for node_id in self._services.topology().by_node_id if not is_healthy(node_id)]

    async def _send_barrier_request(self, members: list[int], request: RaiseBarrier | ConfirmBarrier) -> int:
        """Ask all members to raise or confirm a barrier, which guards against old writes while tombstones are purged.

        Return a positive number if a member has purgeable rows. Raises _GcBlocked unless every member agrees.
        """
        purgeable = 0
        for node_id, reply in (await self._services.broadcast(members, request, REPLY_TIMEOUT_S)).items():
            name = self._name(node_id)
            if not isinstance(reply, BarrierReply):
                raise _GcBlocked(f"tombstone GC needs every member, but {name} {_describe_failure(reply)}")
            if not reply.is_clear:
                raise _GcBlocked(f"tombstone GC is blocked by node {name}: {reply.reason}")
            purgeable += reply.purgeable
        return purgeable

    async def _compare(self, node_id: int, partition: int, watermark: int) -> None:
        """Compare a partition with another replica. Raises _GcBlocked if they differ in a key as old as `watermark`."""
        name = self._name(node_id)
        session = PeerSession(self._services, node_id, ComparisonCounters())
        found = await self._comparer.find_differences(session, [partition])
        if found is None:
            raise _GcBlocked(f"the comparison of replicas with node {name} failed")
        if old := [key for key, local, remote in found.differences if blocks_watermark([local, remote], watermark)]:
            raise _GcBlocked(
                f"node {name} differs in {len(old)} keys, which must be repaired before tombstone GC can continue"
            )
        if found.incomplete:
            raise _GcBlocked(
                f"the comparison of replicas with node {name} did not finish, usually because too many keys differ"
            )

    async def _purge(self, node_ids: tuple[int, ...], purge: Purge) -> int:
        """Tell all replicas to purge their tombstones, and return the number of rows that this node purged.

        A replica that misses the request keeps rejecting writes that old, and purges once anti-entropy tells it how far
        the others have purged.
        """
        rows = 0
        for node_id, reply in (await self._services.broadcast(node_ids, purge, PURGE_TIMEOUT_S)).items():
            if not isinstance(reply, Purged):
                log.info(
                    "A replica did not confirm the tombstone purge; it will purge later",
                    peer=self._name(node_id),
                    partition=purge.partition,
                    why=_describe_failure(reply),
                )
            elif node_id == self._services.node_id:
                rows = reply.rows
        return rows

    def _name(self, node_id: int) -> str:
        return self._services.topology().name_of(node_id)


def _describe_failure(reply: PeerResult) -> str:
    """Describe a rejection or a missing reply, as a phrase that follows the node's name."""
    return f"cannot take part: {reply.reason}" if isinstance(reply, Unhealthy) else "did not reply"
