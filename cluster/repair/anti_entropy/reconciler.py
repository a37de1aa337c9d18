"""Repairs the keys that anti-entropy found to differ, by sending the newer record to the replica that lacks it.

A key that is being written always differs for a moment, and needs no repair. So a key is repaired only if both replicas
still hold what they held REPAIR_DELAY_S earlier.

A repair is an ordinary accept, sent to the peer or to this node's own replica, so it never bypasses a promise. If only
the fencing tokens differ, the record is sent with the tokens of both replicas. An accept under an unchanged ballot does
nothing but merge the tokens.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable
from enum import Enum, auto

from kvstore.cluster.coordination.reading.read_repair import clear_promise
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.messages.replication import (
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
"""The delay between finding a difference and repairing it, which gives writes in flight time to arrive."""
BATCH_KEYS_MAX = 64
"""The maximum number of keys that are repaired at once. The keys of a batch share disk reads and commits."""
BATCH_BYTES_MAX = 16 << 20
"""The approximate memory limit for the values of one repair batch. Sizes are estimated from the previous batches."""
VALUE_BYTES_GUESSED = 1 << 20
"""The value size that is assumed for the first repair batch, before any real size is known."""
BUSY_PROTOCOL_RUNS = 16
"""The number of running client operations at which this node counts as busy, and repair slows down."""
BUSY_PAUSE_S = 0.05
"""The pause before each repair batch while this node is busy with client requests."""
CONCURRENT_CLEARINGS = 16
"""The most consensus rounds that anti-entropy runs at once for keys whose repair an abandoned Paxos promise blocks."""
CLEARING_S_MAX = 15.0
"""How long anti-entropy keeps starting consensus rounds for keys whose repair an abandoned Paxos promise blocks.

The limit matters if the primaries of many keys do not reply. The next comparison handles the remaining keys.
"""


class _RepairOutcome(Enum):
    OBSOLETE = auto()
    """A replica's record changed after the comparison, so the difference that was found no longer applies."""
    REPAIRED = auto()
    UNREPAIRED = auto()


class Reconciler:
    """Repairs the keys that differ between this node's replica and a peer's."""

    def __init__(self, services: NodeServices) -> None:
        self._services = services

    async def reconcile(self, session: PeerSession, differences: Iterable[Difference]) -> set[bytes]:
        """Check each difference again and repair it. Return the keys that could not be repaired.

        The caller must wait at least REPAIR_DELAY_S between finding the differences and this call.
        """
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
        """Pause briefly if this node is busy, so that client requests take priority over repair."""
        if len(self._services.context.deadlines) >= BUSY_PROTOCOL_RUNS:
            await asyncio.sleep(BUSY_PAUSE_S)

    async def _clear_promises(self, session: PeerSession, blocked: dict[bytes, Record]) -> set[bytes]:
        """Run a full consensus round for each key whose repair a replica rejected, having promised a higher ballot.

        Return the keys for which that failed too.
        """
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
    """The repair of one key that differs between this node and a peer."""

    __slots__ = ("_difference", "_services", "_session", "key", "outcome", "record")

    def __init__(self, services: NodeServices, session: PeerSession, difference: Difference) -> None:
        self._services = services
        self._session = session
        self._difference = difference
        self.key = difference.key
        self.record: Record | None = None
        """The newer of the two replicas' records for the key under repair, once it has been read."""
        self.outcome: _RepairOutcome | None = None
        """The result of repairing the key.

        It stays None if the replica rejected the record, having promised a higher ballot.
        """

    async def run(self) -> None:
        """Read the key from both replicas again and, if neither has changed, repair the one that is behind."""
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
        assert record is not None, "the newer side of a difference must have a record"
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
        """Merge the fencing tokens of two copies of one write, and send the result to each replica that lacks any."""
        assert local is not None, "a replica that reports a ballot must have a record"
        assert remote is not None, "a replica that reports a ballot must have a record"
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
        elif any(isinstance(reply, Refused) for reply in replies):  # the replica has a newer record by now
            self.outcome = _RepairOutcome.OBSOLETE
        else:  # the replica is unhealthy or did not reply
            self.outcome = _RepairOutcome.UNREPAIRED


def _is_unchanged(reply: RecordReply, row: RowSummary | None) -> bool:
    """Return True if the replica still holds the ballot and the fencing tokens that the comparison found in `row`."""
    record = reply.record
    local = (NONE, 0) if record is None else (record.ballot, fences_digest(record.fences))
    return local == (ballot_of(row), row.fences if row is not None else 0)


def _yielded_to_stale_promise(refused: Refused, record: Record, promised: int) -> bool:
    """Return True if a replica rejected a weak write only because of a Paxos promise that no strong write is using.

    `promised` is the promise that the anti-entropy comparison saw earlier. If the replica still has that same promise,
    no strong write is running. The promise was made in advance for a later write, and the key's newer record has made
    it obsolete.
    """
    return record.weak and refused.ballot < record.ballot >= refused.promised == promised
