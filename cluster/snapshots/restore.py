"""Fills an empty cluster from a backup, part by part. Any part may come again, and to any node.

The old cluster went on after its backup. So every key gets a new version, above all that anybody may remember, and
every lock is free, with a fence above all that anybody may hold.

From the first part to the last, every node refuses requests for data: see restore_status.py.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated

from msgspec import Meta, Struct, msgpack
from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.locks.replicated_register import ReplicatedRegisters
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.locks import state
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.model.locks.vote import vote_key
from kvstore.cluster.model.requests import ListOk, ListOutcome, ListRequest
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker, SnapshotEntry
from kvstore.cluster.protocol.messages import Accept, AcceptedMany, AcceptMany, PeerResult
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.cluster.snapshots.errors import SnapshotError, TooFewReplicas
from kvstore.cluster.snapshots.restore_status import RestoreStatus
from kvstore.storage.ballot import NONE, Ballot
from kvstore.storage.record import NonNegativeInt64

LOCK_PREFIX = state.lock_key("")
VOTE_PREFIX = vote_key("")
ENTRIES_MAX = 1_000
REGISTERS_AT_ONCE = 32
STEP_TIMEOUT_S = 10.0
STRAGGLERS_S = 3.0
MARKER_RETRY_S = 0.2
MARKER_POLL_S = 1.0
"""How soon the mark is read again after a failed read, and while a restore is unfinished."""
EXCLUSIVE_MS = 60_000
"""So long no other backup takes the place of one whose restore has begun, and may have written nothing yet."""
_ALREADY_FINISHED = "Another command has restored all of this backup meanwhile"
_NOT_BEGUN = (
    "This restore did not begin here, or it was ended with --accept-partial. If the cluster was emptied meanwhile, or "
    "the endpoints belong to two clusters, run it again"
)
_OTHER_UNFINISHED = (
    "The cluster holds part of another backup, whose restore is unfinished. Restore that backup again, or start a new "
    "cluster on empty data directories"
)


class RestorePart(Struct, frozen=True, forbid_unknown_fields=True):
    """Of a restore. The first and the last have no entries."""

    backup: Annotated[str, Meta(min_length=1, max_length=64, description="The name of the backup.")]
    version: Annotated[Ballot, Meta(description="The highest version in the whole backup.")] = NONE
    fence: Annotated[int, Meta(ge=0, le=1 << 62, description="The highest fencing token in the whole backup.")] = 0
    value_bytes: Annotated[NonNegativeInt64, Meta(description="The size of the largest value in the whole backup.")] = 0
    entries: Annotated[
        tuple[SnapshotEntry, ...],
        Meta(max_length=ENTRIES_MAX, description="The entries to write, in the format of a snapshot page."),
    ] = ()
    is_last: Annotated[bool, Meta(description="True for the last part, sent after all others were acknowledged.")] = (
        False
    )


class BackupRestorer:
    """One node's."""

    def __init__(
        self,
        services: NodeServices,
        registers: ReplicatedRegisters,
        page: Callable[[ListRequest], Awaitable[ListOutcome]],
        status: RestoreStatus,
        send_heartbeats: Callable[[float], Awaitable[None]],
    ) -> None:
        """send_heartbeats(deadline_s) returns when the live peers have received a heartbeat from this node."""
        self._status = status
        self._send_heartbeats = send_heartbeats
        self._services = services
        self._context = services.context
        self._registers = registers
        self._page = page
        self._marker_register = registers.of(RESTORE_KEY)

    async def restore_part(self, part: RestorePart) -> None:
        """Raises Refusal, and has written nothing; or TooFewReplicas or RegisterError, and may have written some."""
        clock = self._context.ballots
        if part.version >= clock.credible_max:
            raise SnapshotError("The backup is more than a year ahead of this cluster's clocks; set those right")
        if reason := self._services.health.write_rejection(needs_space=True):
            raise TooFewReplicas(reason)
        clock.absorb(part.version)
        ballots = clock.next_ballots(
            ENTRIES_MAX
        )  # before the mark is read: a late part loses against what follows the end
        marker = await self._read_marker()
        if marker.backup == part.backup and marker.is_done and part.is_last:
            await self._announce()
            return
        if marker.backup != part.backup or marker.is_done:
            if part.entries or part.is_last:  # to begin with it would pass a part off as the whole
                raise SnapshotError(_ALREADY_FINISHED if marker.backup == part.backup else _NOT_BEGUN)
            marker = await self._begin(part, marker)
        await self._restore_locks_and_votes(part.entries, marker.fence)
        await self._write_entries(
            [one for one in part.entries if not one.key.startswith(REGISTER_PREFIX)], ballots, marker.fence
        )
        if part.is_last:
            await self._swap_marker(marker, replace(marker, is_done=True))
        if not part.entries:
            await self._announce()

    async def accept_partial(self) -> bool:
        """End an unfinished restore and keep what it has written. Return False if no restore was unfinished.

        Raises Refusal if a restore began or ended at the same moment, and RegisterError without a quorum.
        """
        marker = await self._read_marker()
        was_unfinished = self._status.is_unfinished or not marker.is_done
        if was_unfinished:  # The new mark names no backup, so a restore that is still running cannot report success.
            await self._swap_marker(marker, RestoreMarker("", marker.fence, self._status.began_ms, True))
        await self._announce()
        return was_unfinished

    async def follow_marker(self) -> None:
        """Read the mark once at startup, and regularly while a restore is unfinished. Runs until it is cancelled.

        Heartbeats do not cover a mark that an older release wrote, or one whose writer crashed before its next beat.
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
        """Tell the live members now, so that they have changed their behaviour when the client gets its response."""
        await self._send_heartbeats(self._context.clock.monotonic_s() + STEP_TIMEOUT_S)

    async def _begin(self, part: RestorePart, before: RestoreMarker) -> RestoreMarker:
        now_ms = self._context.ballots.now_ms()
        majority = self._registers.majority
        # Locks that are free count, too: nodes remember the fences that were granted here, and would go on taking them.
        for prefix, description in ((b"", "keys"), (VOTE_PREFIX, "votes"), (LOCK_PREFIX, "locks that have been used")):
            found = await self._page(ListRequest(prefix, None, 1, False, Level.STRONG, majority, STEP_TIMEOUT_S))
            if not isinstance(found, ListOk):
                raise TooFewReplicas("too few members answer to tell whether the cluster is empty")
            if found.entries and not before.is_done:
                raise SnapshotError(_OTHER_UNFINISHED)
            if found.entries:
                again = ", and all of this backup was restored into it before" if before.backup == part.backup else ""
                raise SnapshotError(
                    f"The cluster is not empty: it has data ({description}){again}. Start a new one on empty folders"
                )
        if not before.is_done and now_ms < before.began_ms + EXCLUSIVE_MS:
            raise SnapshotError("Another backup is being restored; if that was given up, try again in a minute")
        fence = max(now_ms, part.fence + 1, before.fence)
        began_ms = max(now_ms, self._status.began_ms + 1)
        return await self._swap_marker(before, RestoreMarker(part.backup, fence, began_ms, False))

    async def _swap_marker(self, before: RestoreMarker, after: RestoreMarker) -> RestoreMarker:
        def exchanged(value: bytes | None, _: int) -> bytes | None:
            return msgpack.encode(after) if RestoreMarker.decode(value) == before else None

        marker = RestoreMarker.decode((await self._marker_register.change(exchanged, STEP_TIMEOUT_S)).value)
        self._status.observe(marker)
        if marker.backup != after.backup:
            raise SnapshotError("Another backup is being restored")
        return marker

    async def _restore_locks_and_votes(self, entries: Sequence[SnapshotEntry], fence: int) -> None:
        """What has been granted or decided here since the restore began stands."""

        def freed(value: bytes | None, _: int) -> bytes | None:
            return state.encode(state.LockState(fence)) if state.decode(value).fence < fence else None

        def decided(decision: bytes | None, value: bytes | None, _: int) -> bytes | None:
            return None if value else decision

        async def change(key: bytes) -> None:
            await self._registers.of(key).change(
                partial(decided, votes[key]) if key in votes else freed, STEP_TIMEOUT_S
            )

        votes = {one.key: one.value for one in entries if one.key.startswith(VOTE_PREFIX)}
        locks = {one.key for one in entries if one.key.startswith(LOCK_PREFIX)}
        locks.update(state.lock_key(name) for one in entries for name in one.fences or ())
        await for_each_concurrently([*votes, *sorted(locks)], change, REGISTERS_AT_ONCE)

    async def _write_entries(self, entries: Sequence[SnapshotEntry], ballots: range, fence: int) -> None:
        """By accepts without a prepare, as of any put that does not depend on what is there."""
        await self._services.ballots_durable()
        context = self._context
        topology = self._services.topology()
        accepts_by_node: dict[int, list[Accept]] = defaultdict(list)
        for entry, ballot in zip(entries, ballots, strict=False):
            accept = Accept(
                entry.key, entry.to_record(ballot).with_fences(dict.fromkeys(entry.fences or (), fence)), NONE
            )
            for node_id in topology.replicas_of(entry.key):
                accepts_by_node[node_id].append(accept)

        def suffice(replies: dict[int, PeerResult]) -> bool:
            holders: dict[bytes, list[int]] = defaultdict(list)
            for node_id, reply in replies.items():
                if isinstance(reply, AcceptedMany):
                    for index in set(range(len(accepts_by_node[node_id]))).difference(reply.skipped):
                        holders[accepts_by_node[node_id][index].key].append(node_id)
            return all(topology.votes_of(item.key)(holders[item.key]) >= topology.majority for item in entries)

        alive = filter(context.transport.is_alive, accepts_by_node)
        requests = {
            node_id: context.for_epoch(topology.epoch, AcceptMany(accepts_by_node[node_id])) for node_id in alive
        }
        if not suffice(
            await broadcast(context.transport, requests, STEP_TIMEOUT_S, is_enough=suffice, stragglers_s=STRAGGLERS_S)
        ):
            raise TooFewReplicas("too few replicas have taken it; `kvstore status` shows who is away or has no room")
