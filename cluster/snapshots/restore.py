"""Restores a backup into an empty cluster, one part at a time. Any part may be retried, on any node.

The original cluster kept running after the backup was made. Every restored key therefore gets a new version that is
higher than any version a client may remember. Every lock is restored as free, with a fencing token higher than any that
a client may hold.

From the first part until the last, every node rejects requests for data (restore_status.py).
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.locks.replicated_register import ReplicatedRegisters
from kvstore.cluster.model.history import POLICY_AND_HISTORY_KEYS
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.locks import state
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.model.locks.state import LOCK_PREFIX
from kvstore.cluster.model.locks.vote import VOTE_PREFIX
from kvstore.cluster.model.snapshot_bodies import ENTRIES_MAX, MARGIN_MS_MAX, RestorePart
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker, SnapshotEntry
from kvstore.cluster.protocol.messages.repair import PromiseRaised, RaisePromise
from kvstore.cluster.protocol.messages.replication import Accept, AcceptedMany, AcceptMany, PeerResult
from kvstore.cluster.runtime.ballot_clock import LEAD_MS_MAX
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.cluster.snapshots.errors import SnapshotError, TooFewReplicas
from kvstore.cluster.snapshots.restore_status import RestoreStatus
from kvstore.storage.ballot import NONE, ballot_of, end_of_ms, unix_ms_of
from kvstore.storage.record import Record

REGISTERS_AT_ONCE = 32
"""The number of locks, votes or partition promises that are restored concurrently."""
STEP_TIMEOUT_S = 10.0
"""The timeout for each read or write that a restore makes in the cluster."""
STRAGGLERS_S = 3.0
"""How long a restore waits for the remaining replicas after a majority has stored a batch of backup entries."""
MARKER_RETRY_S = 0.2
"""The delay between attempts at startup to read the restore marker, the key that tracks an unfinished restore."""
MARKER_POLL_S = 1.0
"""How often a node checks whether an unfinished restore has ended, by reading the key that tracks it."""
EXCLUSIVE_MS = 60_000
"""For this long after a restore has begun, no other backup may be restored, even if the cluster is still empty."""
_ALREADY_FINISHED = "Restore already finished: another command has restored all of this backup in the meantime"
_NOT_STORED = "too few replicas stored the data; `kvstore status` shows which nodes are down or have a full disk"
_NOT_BEGUN = (
    "Restore not in progress: this restore did not begin here, or it was ended with --accept-partial. If the cluster "
    "was emptied in the meantime, or the endpoints belong to two different clusters, run the restore again"
)
_OTHER_UNFINISHED = (
    "The cluster holds part of another backup, whose restore is unfinished. Restore that backup again, or start a new "
    "cluster on empty data directories"
)


class BackupRestorer:
    """Writes the parts of a backup to the cluster, and maintains the marker that tracks the restore's progress."""

    def __init__(
        self,
        services: NodeServices,
        registers: ReplicatedRegisters,
        status: RestoreStatus,
        *,
        send_heartbeats: Callable[[float], Awaitable[None]],
    ) -> None:
        self._services = services
        self._registers = registers
        self._status = status
        self._send_heartbeats = send_heartbeats
        """Takes a deadline, and returns once all live peers have received a heartbeat."""
        self._context = services.context
        self._marker_register = registers.of(RESTORE_KEY)

    async def restore_part(self, part: RestorePart, *, needs_all: bool = False) -> None:
        """Write one part of a backup. The first part starts the restore, and the last part finishes it.

        With `needs_all`, every replica must store the part's keys. Otherwise a majority is enough.

        Raises:
            TooFewReplicas: Too few replicas were available. Some entries may have been written.
            RegisterError: A lock, a vote or the marker could not be accessed. Some entries may have been written.
            SnapshotError: The part was rejected for another reason, and nothing was written.
        """
        clock = self._context.ballots
        if max(unix_ms_of(part.version), part.fence) + MARGIN_MS_MAX >= unix_ms_of(clock.credible_max):
            raise SnapshotError(
                "Clock skew: the backup is more than a year ahead of this cluster's clocks. Correct the nodes' clocks"
            )
        if reason := self._services.health.write_rejection(needs_space=True):
            raise TooFewReplicas(reason)
        part = part.with_margin(clock.now_ms())
        clock.absorb(part.version)
        # Reserve the ballots before reading the marker, so that a delayed part loses to writes made after the restore.
        ballots = clock.next_ballots(ENTRIES_MAX)
        marker = await self._read_marker()
        if marker.backup == part.backup and marker.is_done and part.is_last:
            await self._announce()
            return
        if marker.backup != part.backup or marker.is_done:
            # Starting with such a part would let an incomplete restore pass for a complete one.
            if part.entries or part.is_last:
                raise SnapshotError(_ALREADY_FINISHED if marker.backup == part.backup else _NOT_BEGUN)
            marker = await self._begin(part, marker)
        clock.absorb(ballot_of(marker.fence + 1, 0, 0))
        if not part.entries:
            await self._raise_promises(end_of_ms(marker.fence))  # Weak writes do not yield to such a promise.
        await self._restore_locks_and_votes(part.entries, marker.fence)
        plain = [entry for entry in part.entries if entry.key[0] or entry.key.startswith(POLICY_AND_HISTORY_KEYS)]
        await self._write_entries(plain, ballots, marker.fence, needs_all)
        if part.is_last:
            # The restored values are dated by their versions, which must not lie in the future once clients see them.
            if 0 <= (lead_ms := marker.fence + 1 - clock.now_ms()) <= LEAD_MS_MAX + 1:
                await asyncio.sleep((lead_ms + 1) / 1000)
            await self._swap_marker(marker, replace(marker, is_done=True))
        if not part.entries:
            await self._announce()

    async def accept_partial(self) -> bool:
        """End an unfinished restore and keep what it has written. Return False if no restore was unfinished.

        Raises SnapshotError if a restore began or ended at the same moment, and RegisterError without a quorum.
        """
        marker = await self._read_marker()
        was_unfinished = self._status.is_unfinished or not marker.is_done
        if was_unfinished:
            # The new marker names no backup, so a restore that is still running cannot report success.
            await self._swap_marker(marker, RestoreMarker("", marker.fence, self._status.began_ms, True))
        await self._announce()
        return was_unfinished

    async def follow_marker(self) -> None:
        """Read the restore marker at startup, and regularly while a restore is unfinished. Runs until it is cancelled.

        Heartbeats do not cover a marker whose writer crashed before its next heartbeat.
        """
        has_read = False
        while True:
            if not has_read or self._status.is_unfinished:
                with suppress(RegisterError):
                    await self._read_marker()
                    has_read = True
            await asyncio.sleep(MARKER_POLL_S if has_read else MARKER_RETRY_S)

    async def _read_marker(self) -> RestoreMarker:
        marker = RestoreMarker.decode(await self._marker_register.read(STEP_TIMEOUT_S))
        self._status.observe(marker)
        return marker

    async def _announce(self) -> None:
        """Tell all live members that a restore has begun or ended, before the client gets its response."""
        await self._send_heartbeats(self._context.clock.monotonic_s() + STEP_TIMEOUT_S)

    async def _begin(self, part: RestorePart, before: RestoreMarker) -> RestoreMarker:
        """Check that the cluster is empty, and store the marker that says that a restore has begun.

        Return that marker.
        """
        now_ms = self._context.ballots.now_ms()
        # Released locks count as data too: nodes remember the fencing tokens that this cluster granted, and would keep
        # accepting them.
        for prefix, description in ((b"", "keys"), (VOTE_PREFIX, "votes"), (LOCK_PREFIX, "locks that have been used")):
            if await self._has_keys(prefix):
                if not before.is_done:
                    raise SnapshotError(_OTHER_UNFINISHED)
                again = ", and this backup was already fully restored into it" if before.backup == part.backup else ""
                raise SnapshotError(
                    f"The cluster is not empty: it contains {description}{again}. "
                    "Restore into a new cluster that was started on empty data directories"
                )
        if not before.is_done and now_ms < before.began_ms + EXCLUSIVE_MS:
            raise SnapshotError(
                "Another backup is being restored. If that restore was abandoned, try again in a minute"
            )
        # The old cluster may have stopped only a moment ago, with its ballots ahead of the clock.
        fence = max(now_ms + LEAD_MS_MAX, part.fence + 1, before.fence)
        began_ms = max(now_ms, self._status.began_ms + 1)
        return await self._swap_marker(before, RestoreMarker(part.backup, fence, began_ms, False))

    async def _raise_promises(self, ballot: int) -> None:
        """Have a majority of each partition promise a ballot, whatever the clocks of the members say.

        A fencing token is at least the time of its ballot, so this also covers the locks that the backup lacks.
        """
        topology = self._services.topology()
        transport = self._context.transport

        async def promise(partition: int) -> None:
            def is_enough(replies: dict[int, PeerResult]) -> bool:
                promised = [node_id for node_id, reply in replies.items() if isinstance(reply, PromiseRaised)]
                return topology.votes[partition](promised) >= topology.majority

            alive = filter(transport.is_alive, topology.replica_ids[partition])
            requests = dict.fromkeys(alive, RaisePromise(partition, ballot))
            if not is_enough(await broadcast(transport, requests, STEP_TIMEOUT_S, is_enough=is_enough)):
                raise TooFewReplicas(_NOT_STORED)

        await for_each_concurrently(range(topology.partitions), promise, REGISTERS_AT_ONCE)

    async def _has_keys(self, prefix: bytes) -> bool:
        page_after = partial(self._registers.keys.page, prefix, timeout_s=STEP_TIMEOUT_S, limit=1, values=False)
        try:
            found = await page_after(None)
            while not found.entries and found.next_after:  # The page had time only for deleted keys.
                found = await page_after(found.next_after)
        except RegisterError:
            raise TooFewReplicas("too few members replied to check whether the cluster is empty") from None
        return bool(found.entries)

    async def _swap_marker(self, before: RestoreMarker, after: RestoreMarker) -> RestoreMarker:
        """Change the marker that tracks a restore from `before` to `after`, by compare-and-set.

        Raises SnapshotError if the marker belongs to the restore of another backup.
        """

        def swap(value: bytes | None, _: int) -> bytes | None:
            return msgpack.encode(after) if RestoreMarker.decode(value) == before else None

        marker = RestoreMarker.decode((await self._marker_register.change(swap, STEP_TIMEOUT_S)).value)
        self._status.observe(marker)
        if marker.backup != after.backup:
            raise SnapshotError("Another backup is being restored")
        return marker

    async def _restore_locks_and_votes(self, entries: Sequence[SnapshotEntry], fence: int) -> None:
        """Restore the votes (write-once decisions) and the locks in a batch of backup entries.

        Each lock that is not forgotten is restored as free, with its fencing token raised to `fence`. A lock that
        was granted or a vote that was decided in this cluster since the restore began is left unchanged.
        """

        def free_lock(value: bytes | None, _: int) -> bytes | None:
            return state.encode(state.LockState(fence)) if state.decode(value).fence < fence else None

        def restore_vote(decision: bytes | None, value: bytes | None, _: int) -> bytes | None:
            return None if value else decision

        async def change(key: bytes) -> None:
            function = partial(restore_vote, votes[key]) if key in votes else free_lock
            await self._registers.of(key).change(function, STEP_TIMEOUT_S)

        now_ms = self._context.ballots.cluster_time_ms()
        entries = [entry for entry in entries if entry.key.startswith(REGISTER_PREFIX)]
        entries = [entry for entry in entries if entry.value is not None and not 0 < entry.expires_at_ms <= now_ms]
        votes = {entry.key: entry.value for entry in entries if entry.key.startswith(VOTE_PREFIX)}
        locks = {entry.key for entry in entries if entry.key.startswith(LOCK_PREFIX)}
        await for_each_concurrently([*votes, *sorted(locks)], change, REGISTERS_AT_ONCE)

    async def _write_entries(
        self, entries: Sequence[SnapshotEntry], ballots: range, fence: int, needs_all: bool
    ) -> None:
        """Write a backup's user keys, policies and history to their replicas.

        Like an unconditional put, this skips the Paxos prepare phase.
        """
        await self._services.ballots_durable()
        context = self._context
        transport = context.transport
        topology = self._services.topology()
        accepts = [
            Accept(entry.key, _restored_record(entry, ballot, fence), NONE)
            for entry, ballot in zip(entries, ballots[: len(entries)], strict=True)
        ]
        accepts_by_quorum = topology.group_by_quorum(accepts)
        accepts_by_node: dict[int, list[Accept]] = defaultdict(list)
        for (node_ids, _), group in accepts_by_quorum.items():
            for node_id in node_ids:
                accepts_by_node[node_id] += group

        def is_enough(replies: dict[int, PeerResult]) -> bool:
            skipped = {
                node_id: {accepts_by_node[node_id][index].key for index in reply.skipped}
                for node_id, reply in replies.items()
                if isinstance(reply, AcceptedMany)
            }

            def is_stored(key: bytes) -> bool:
                replied = skipped.keys() & topology.replicas_of(key)
                holders = [node_id for node_id in replied if key not in skipped[node_id]]
                return topology.votes_of(key)(holders) >= (topology.n if needs_all else topology.majority)

            # Keys with the same replicas have the same votes unless a replica skipped them, so one stands for all.
            samples = [group[0].key for group in accepts_by_quorum.values()]
            return all(map(is_stored, chain(samples, *skipped.values())))

        alive = filter(transport.is_alive, accepts_by_node)
        requests = {node: context.for_epoch(topology.epoch, AcceptMany(accepts_by_node[node])) for node in alive}
        replies = await broadcast(transport, requests, STEP_TIMEOUT_S, is_enough=is_enough, stragglers_s=STRAGGLERS_S)
        if not is_enough(replies):
            raise TooFewReplicas(_NOT_STORED)


def _restored_record(entry: SnapshotEntry, ballot: int, fence: int) -> Record:
    """Return the record for a backup entry, with the version `ballot` and its fencing tokens raised to `fence`."""
    record = entry.to_record(ballot)
    return record.with_fences(dict.fromkeys(entry.fences, fence)) if entry.fences else record
