"""Mending: each difference is looked at a second time, and the newer record goes to the side that lacks it.

Keys under a live write differ for a moment all the time, and what is under way needs no help. So nothing is sent for
a key unless both sides still hold what they held REPAIR_DELAY_S before.

What is sent is an ordinary accept, to the other replica or to this node's own. There is no other door. Where only the
fences differ, both are sent the record with the fences of both: under the same ballot an accept does no more than join
them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable
from enum import Enum, auto

from kvstore.cluster.coordination.reading.read_repair import clear_promise
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.messages import (
    Accept,
    Accepted,
    ChangeOutcome,
    ReadBackResult,
    ReadRecord,
    RecordReply,
    Refused,
)
from kvstore.cluster.repair.anti_entropy.differences import Difference, ballot_of
from kvstore.cluster.repair.anti_entropy.peer_session import PeerSession
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import RowSummary
from kvstore.storage.fences import fences_digest
from kvstore.storage.record import Record

REPAIR_DELAY_S = 1.0
BATCH_KEYS_MAX = 64
"""Keys of one wave: what is read and accepted together shares loads and commits."""
BATCH_BYTES_MAX = 16 << 20
"""About what the values of a wave may hold in memory. How large they are shows only in the wave before."""
VALUE_BYTES_GUESSED = 1 << 20
"""Of the largest value, before the first wave."""
BUSY_PROTOCOL_RUNS = 16
"""Conversations of clients under way on this node, from which on a wave waits."""
BUSY_PAUSE_S = 0.05
CONCURRENT_CLEARINGS = 16
CLEARING_S_MAX = 15.0
"""No more rounds are begun after that: where the primaries of many keys are silent, the next comparison goes on."""


class _RepairOutcome(Enum):
    """What became of one difference."""

    OBSOLETE = auto()
    """Nothing differs any more, or something else does."""
    REPAIRED = auto()
    UNREPAIRED = auto()


class Reconciler:
    """Brings this node's replica and a peer's together."""

    def __init__(self, services: NodeServices) -> None:
        self._services = services

    async def reconcile(self, session: PeerSession, differences: Iterable[Difference]) -> set[bytes]:
        """Looks at the differences again, at least REPAIR_DELAY_S after they were found; the keys that still differ."""
        unrepaired: set[bytes] = set()
        blocked: dict[bytes, Record] = {}
        pending = deque(differences)
        largest = VALUE_BYTES_GUESSED
        while pending and not session.should_stop:
            await self._pause_if_busy()
            count = max(1, min(BATCH_KEYS_MAX, BATCH_BYTES_MAX // largest))
            batch = [pending.popleft() for _ in range(min(count, len(pending)))]
            repairs = [_KeyRepair(self._services, session, difference) for difference in batch]
            await asyncio.gather(*(repair.run() for repair in repairs))
            for repair in repairs:
                if repair.outcome is _RepairOutcome.UNREPAIRED:
                    unrepaired.add(repair.key)
                elif repair.outcome is None and repair.record is not None:
                    blocked[repair.key] = repair.record
            if sizes := [len(repair.record.value or b"") for repair in repairs if repair.record is not None]:
                largest = max(largest // 2, 1, *sizes)
        unrepaired |= {difference.key for difference in pending}
        return unrepaired | await self._clear_promises(session, blocked)

    async def _pause_if_busy(self) -> None:
        """Clients go first."""
        if len(self._services.context.deadlines) >= BUSY_PROTOCOL_RUNS:
            await asyncio.sleep(BUSY_PAUSE_S)

    async def _clear_promises(self, session: PeerSession, blocked: dict[bytes, Record]) -> set[bytes]:
        """Promises stand in the way of these; the keys of which they still do."""
        clock = self._services.context.clock
        topology = self._services.topology()
        deadline_s = clock.monotonic_s() + CLEARING_S_MAX
        unrepaired = set(blocked)

        async def clear(key: bytes) -> None:
            if clock.monotonic_s() >= deadline_s:
                return
            outcome: asyncio.Future[ChangeOutcome] = asyncio.get_running_loop().create_future()
            clear_promise(self._services.context, topology, key, blocked[key], outcome.set_result)
            if isinstance(await outcome, ReadBackResult):
                session.counters.keys_cleared += 1
                unrepaired.discard(key)

        await for_each_concurrently(blocked, clear, CONCURRENT_CLEARINGS)
        return unrepaired


class _KeyRepair:
    """One difference on its way."""

    __slots__ = ("_difference", "_services", "_session", "key", "outcome", "record")

    def __init__(self, services: NodeServices, session: PeerSession, difference: Difference) -> None:
        self._services = services
        self._session = session
        self._difference = difference
        self.key = difference.key
        self.record: Record | None = None
        """The newer one, once it is known."""
        self.outcome: _RepairOutcome | None = None
        """None at the end: a promise stands in the way."""

    async def run(self) -> None:
        """The second look, and the accept."""
        session = self._session
        difference = self._difference
        is_local_newer = difference.is_local_newer
        needs_space = difference.local is None or not difference.local.tombstone
        if is_local_newer and not self._services.context.peer_health.is_writable(session.node_id, needs_space):
            self.outcome = _RepairOutcome.UNREPAIRED
            return
        reads_local_value = is_local_newer or difference.only_fences_differ
        local = await session.send_local(ReadRecord(self.key, value=reads_local_value))
        if isinstance(local, RecordReply) and not _is_unchanged(local, difference.local):
            self.outcome = _RepairOutcome.OBSOLETE
            return
        remote = await session.send_remote(ReadRecord(self.key, value=not reads_local_value))
        if not isinstance(local, RecordReply) or not isinstance(remote, RecordReply):
            self.outcome = _RepairOutcome.UNREPAIRED
        elif not _is_unchanged(remote, difference.remote):
            self.outcome = _RepairOutcome.OBSOLETE
        else:
            session.counters.note_difference(self.key)
            if difference.only_fences_differ:
                await self._join_fences(local.record, remote.record)
            else:
                self.record = local.record if is_local_newer else remote.record
                await self._copy_newer_record(is_local_newer)

    async def _copy_newer_record(self, is_local_newer: bool) -> None:
        session = self._session
        record = self.record
        assert record is not None, "what is newer than something is something"
        send = session.send_remote if is_local_newer else session.send_local
        older = self._difference.remote if is_local_newer else self._difference.local
        reply = await send(Accept(self.key, record, NONE, yielding=record.weak))
        if (
            isinstance(reply, Refused)
            and older is not None
            and _yielded_to_stale_promise(reply, record, older.promised)
        ):
            reply = await send(Accept(self.key, record, NONE))
        if isinstance(reply, Accepted):
            self.outcome = _RepairOutcome.REPAIRED
            if is_local_newer:
                session.counters.keys_sent += 1
            else:
                session.counters.keys_fetched += 1
        elif not isinstance(reply, Refused):
            self.outcome = _RepairOutcome.UNREPAIRED
        elif reply.ballot >= record.ballot:
            self.outcome = _RepairOutcome.OBSOLETE

    async def _join_fences(self, local: Record | None, remote: Record | None) -> None:
        """One write that bears other fences here than there: an accept for who lacks any."""
        assert local is not None, "what bears a ballot is a record"
        assert remote is not None, "what bears a ballot is a record"
        session = self._session
        self.record = record = local.with_fences(remote.fences)
        replies = []
        if record.fences != remote.fences:
            replies.append(await session.send_remote(Accept(self.key, record, NONE)))
            session.counters.keys_sent += isinstance(replies[-1], Accepted)
        if record.fences != local.fences:
            replies.append(await session.send_local(Accept(self.key, record, NONE)))
            session.counters.keys_fetched += isinstance(replies[-1], Accepted)
        if all(isinstance(reply, Accepted) for reply in replies):
            self.outcome = _RepairOutcome.REPAIRED
        else:  # newer there by now, or unfit
            self.outcome = (
                _RepairOutcome.OBSOLETE
                if any(isinstance(reply, Refused) for reply in replies)
                else _RepairOutcome.UNREPAIRED
            )


def _is_unchanged(reply: RecordReply, row: RowSummary | None) -> bool:
    """Whether the replica holds what the row said."""
    record = reply.record
    local = (NONE, 0) if record is None else (record.ballot, fences_digest(record.fences))
    return local == (ballot_of(row), row.fences if row is not None else 0)


def _yielded_to_stale_promise(refused: Refused, record: Record, promised: int) -> bool:
    """Whether the ballot would do, and nothing stands in the way but the courtesy to a strong proposer.

    It is not at work if its promise is the one from the first look: a ballot that was prepared once and is kept for
    later, which the key's newer record has outdated.
    """
    return record.weak and refused.ballot < record.ballot >= refused.promised == promised
