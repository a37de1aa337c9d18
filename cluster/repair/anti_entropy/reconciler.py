"""Repairs the keys that anti-entropy found to differ, by sending the newer record to the replica that lacks it.

A key that is being written always differs for a moment, and needs no repair. So a key is repaired only if both replicas
still hold what the comparison found. Except during a catch-up, that check comes REPAIR_DELAY_S later.

A repair is an ordinary accept, sent to the peer or to this node's own replica, so it never bypasses a promise. If only
the fencing tokens differ, the record is sent with the tokens of both replicas. An accept under an unchanged ballot does
nothing but merge the tokens.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum, auto
from functools import partial

from kvstore.cluster.coordination.reading.digest_reads import KEYS_MAX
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
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import RowSummary
from kvstore.storage.fences import fences_digest
from kvstore.storage.record import Record

REPAIR_DELAY_S = 1.0
"""The delay between finding a difference and repairing it, which gives writes in flight time to arrive."""
BATCH_KEYS_MAX = 2_048
"""The most keys that are repaired at once in each direction. The keys of a batch share their round trips."""
BATCH_BYTES_MAX = 4 << 20
"""The limit for the values of one repair batch. Client requests may have to wait behind them on the connection."""
VALUE_BYTES_GUESSED = 64 << 10
"""The size that is assumed for a value if its replica reports none, as the oldest releases do."""
KEYS_PER_STEP = 256
"""The number of repairs that start together, before client requests get a turn."""
BUSY_PROTOCOL_RUNS = 16
"""The number of running client operations at which this node counts as busy, and repair slows down."""
BUSY_PAUSE_S = 0.05
"""The pause before each step of a repair batch while this node is busy with client requests."""


class _RepairOutcome(Enum):
    OBSOLETE = auto()
    """A replica's record changed after the comparison, so the difference that was found no longer applies."""
    REPAIRED = auto()
    UNREPAIRED = auto()


class Reconciler:
    """Repairs the keys that differ between this node's replica and a peer's."""

    def __init__(self, services: NodeServices) -> None:
        self._services = services

    async def reconcile(self, session: PeerSession, differences: Sequence[Difference]) -> set[bytes]:
        """Check each difference again and repair it. Return the keys that could not be repaired."""
        unrepaired = {difference.key for difference in differences}
        async with asyncio.TaskGroup() as group:
            for is_local_newer in (True, False):
                one_way = [difference for difference in differences if difference.is_local_newer == is_local_newer]
                group.create_task(self._repair_one_way(session, one_way, unrepaired))
        return unrepaired

    async def _repair_one_way(self, session: PeerSession, pending: list[Difference], unrepaired: set[bytes]) -> None:
        """Repair keys that are all newer on the same replica, and remove them from `unrepaired`."""

        async def repair(difference: Difference) -> None:
            if await _KeyRepair(self._services, session, difference).run() is not _RepairOutcome.UNREPAIRED:
                unrepaired.discard(difference.key)

        while pending and not session.should_stop:
            differences, pending = pending[:BATCH_KEYS_MAX], pending[BATCH_KEYS_MAX:]
            for batch in _batches(differences, await _value_sizes(session, differences)):
                async with asyncio.TaskGroup() as group:
                    for start in range(0, len(batch), KEYS_PER_STEP):
                        is_busy = len(self._services.context.deadlines) >= BUSY_PROTOCOL_RUNS
                        await asyncio.sleep(BUSY_PAUSE_S if is_busy else 0)
                        if session.should_stop:
                            return
                        for difference in batch[start : start + KEYS_PER_STEP]:
                            group.create_task(repair(difference))


async def _value_sizes(session: PeerSession, differences: Sequence[Difference]) -> dict[bytes, int]:
    """Return the value sizes of keys that are all newer on the same replica."""
    keys = [difference.key for difference in differences]
    local = differences[0].is_local_newer
    parts = (
        session.value_sizes(keys[start : start + KEYS_MAX], local=local) for start in range(0, len(keys), KEYS_MAX)
    )
    return {key: size for sizes in await asyncio.gather(*parts) for key, size in sizes.items()}


def _batches(differences: Sequence[Difference], sizes: Mapping[bytes, int]) -> Iterator[list[Difference]]:
    """Split the keys into batches of up to BATCH_BYTES_MAX. A larger value is a batch of its own."""
    batch: list[Difference] = []
    total = 0
    for difference in differences:
        size = sizes.get(difference.key, VALUE_BYTES_GUESSED)
        if batch and total + size > BATCH_BYTES_MAX:
            yield batch
            batch, total = [], 0
        batch.append(difference)
        total += size
    yield batch


class _KeyRepair:
    """The repair of one key that differs between this node and a peer."""

    __slots__ = ("_difference", "_services", "_session", "key")

    def __init__(self, services: NodeServices, session: PeerSession, difference: Difference) -> None:
        self._services = services
        self._session = session
        self._difference = difference
        self.key = difference.key

    async def run(self) -> _RepairOutcome:
        """Read the key from both replicas again and, if neither has changed, repair the one that is behind."""
        session = self._session
        difference = self._difference
        is_local_newer = difference.is_local_newer
        needs_space = difference.local is None or not difference.local.tombstone
        if is_local_newer and not self._services.context.peer_health.is_writable(session.node_id, needs_space):
            return _RepairOutcome.UNREPAIRED
        reads_local_value = is_local_newer or difference.only_fences_differ
        local = await session.send_local(ReadRecord(self.key, value=reads_local_value))
        if isinstance(local, RecordReply) and not _is_unchanged(local, difference.local):
            return _RepairOutcome.OBSOLETE
        remote = await session.send_remote(ReadRecord(self.key, value=not reads_local_value))
        if not isinstance(local, RecordReply) or not isinstance(remote, RecordReply):
            return _RepairOutcome.UNREPAIRED
        if not _is_unchanged(remote, difference.remote):
            return _RepairOutcome.OBSOLETE
        session.counters.note_difference(self.key)
        if difference.only_fences_differ:
            return await self._join_fences(local.record, remote.record)
        record = local.record if is_local_newer else remote.record
        assert record is not None, "the newer side of a difference must have a record"
        return await self._copy_newer_record(record, is_local_newer)

    async def _copy_newer_record(self, record: Record, is_local_newer: bool) -> _RepairOutcome:
        session = self._session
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
            if is_local_newer:
                session.counters.keys_sent += 1
            else:
                session.counters.keys_fetched += 1
            return _RepairOutcome.REPAIRED
        if not isinstance(reply, Refused):
            return _RepairOutcome.UNREPAIRED
        return _RepairOutcome.OBSOLETE if reply.ballot >= record.ballot else await self._clear_promise(record)

    async def _clear_promise(self, record: Record) -> _RepairOutcome:
        """Run a full consensus round, because a replica has rejected the record after promising a higher ballot."""
        outcome: asyncio.Future[ChangeOutcome] = asyncio.get_running_loop().create_future()
        services = self._services
        clear_promise(services.context, services.topology(), self.key, record, partial(set_result_once, outcome))
        if not isinstance(await outcome, ReadBackResult):
            return _RepairOutcome.UNREPAIRED
        self._session.counters.keys_cleared += 1
        return _RepairOutcome.REPAIRED

    async def _join_fences(self, local: Record | None, remote: Record | None) -> _RepairOutcome:
        """Merge the fencing tokens of two copies of one write, and send the result to each replica that lacks any."""
        assert local is not None, "a replica that reports a ballot must have a record"
        assert remote is not None, "a replica that reports a ballot must have a record"
        session = self._session
        record = local.with_fences(remote.fences)
        replies = []
        if record.fences != remote.fences:
            replies.append(await session.send_remote(Accept(self.key, record, NONE)))
            session.counters.keys_sent += isinstance(replies[-1], Accepted)
        if record.fences != local.fences:
            replies.append(await session.send_local(Accept(self.key, record, NONE)))
            session.counters.keys_fetched += isinstance(replies[-1], Accepted)
        if all(isinstance(reply, Accepted) for reply in replies):
            return _RepairOutcome.REPAIRED
        if any(isinstance(reply, Refused) for reply in replies):  # the replica has a newer record by now
            return _RepairOutcome.OBSOLETE
        return _RepairOutcome.UNREPAIRED  # the replica is unhealthy or did not reply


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
