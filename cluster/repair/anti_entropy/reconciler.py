"""Repairs the keys that anti-entropy found to differ, by sending the newer record to the replica that lacks it.

A key that is being written always differs for a moment, and needs no repair. So a key is repaired only if both replicas
still hold what the comparison found. Except during a catch-up, that check comes REPAIR_DELAY_S later.

A repair is an ordinary accept, sent to the peer or to this node's own replica, so it never bypasses a promise. If only
the fencing tokens differ, the record is sent with the tokens of both replicas. An accept under an unchanged ballot does
nothing but merge the tokens.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import batched

from kvstore.cluster.coordination.reading.digest_reads import KEYS_MAX
from kvstore.cluster.coordination.reading.read_repair import clear_promise
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    ReadBackResult,
    ReadRecord,
    RecordReply,
    Refused,
)
from kvstore.cluster.repair.anti_entropy.differences import Difference, ballot_of
from kvstore.cluster.repair.anti_entropy.peer_session import PeerSession
from kvstore.cluster.runtime.tasks import await_callback
from kvstore.cluster.runtime.workers import in_batches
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
"""The size that is assumed for a value if its replica does not reply to the request for sizes."""
KEYS_PER_STEP = 256
"""The number of repairs that start together, before client requests get a turn."""
BUSY_PROTOCOL_RUNS = 16
"""The number of running client operations at which this node counts as busy, and repair slows down."""
BUSY_PAUSE_S = 0.05
"""The pause before each step of a repair batch while this node is busy with client requests."""


async def reconcile(session: PeerSession, differences: Sequence[Difference]) -> set[bytes]:
    """Check each difference again and repair it. Return the keys that could not be repaired."""
    unrepaired = {difference.key for difference in differences}
    async with asyncio.TaskGroup() as group:
        for is_local_newer in (True, False):
            one_way = [difference for difference in differences if difference.is_local_newer == is_local_newer]
            group.create_task(_repair_one_way(session, one_way, is_local_newer, unrepaired))
    return unrepaired


async def _repair_one_way(
    session: PeerSession, pending: list[Difference], is_local_newer: bool, unrepaired: set[bytes]
) -> None:
    """Repair keys that are all newer on the same replica, and remove them from `unrepaired`."""

    async def repair(difference: Difference) -> None:
        if await _repair_key(session, difference):
            unrepaired.discard(difference.key)

    for differences in batched(pending, BATCH_KEYS_MAX):
        if session.should_stop:
            return
        by_key = {difference.key: difference for difference in differences}
        sizes = await _value_sizes(session, list(by_key), is_local_newer)
        for batch in in_batches(by_key, sizes.__getitem__, BATCH_BYTES_MAX):
            async with asyncio.TaskGroup() as group:
                for step in batched(batch, KEYS_PER_STEP):
                    is_busy = len(session.services.context.deadlines) >= BUSY_PROTOCOL_RUNS
                    await asyncio.sleep(BUSY_PAUSE_S if is_busy else 0)
                    if session.should_stop:
                        return
                    for key in step:
                        group.create_task(repair(by_key[key]))


async def _value_sizes(session: PeerSession, keys: list[bytes], local: bool) -> dict[bytes, int]:
    parts = await asyncio.gather(*(session.value_sizes(list(part), local=local) for part in batched(keys, KEYS_MAX)))
    return dict.fromkeys(keys, VALUE_BYTES_GUESSED) | {key: size for sizes in parts for key, size in sizes.items()}


async def _repair_key(session: PeerSession, difference: Difference) -> bool:
    """Read the key from both replicas again and, if neither has changed, repair the one that is behind.

    Return True if the difference is resolved, either by the repair or because a replica's record has changed since the
    comparison. The functions below return the same.
    """
    key = difference.key
    is_local_newer = difference.is_local_newer
    needs_space = difference.local is None or not difference.local.tombstone
    if is_local_newer and not session.services.context.peer_health.is_writable(session.node_id, needs_space):
        return False
    reads_local_value = is_local_newer or difference.only_fences_differ
    local = await session.send_local(ReadRecord(key, value=reads_local_value))
    if isinstance(local, RecordReply) and not _is_unchanged(local, difference.local):
        return True
    remote = await session.send_remote(ReadRecord(key, value=not reads_local_value))
    if not isinstance(local, RecordReply) or not isinstance(remote, RecordReply):
        return False
    if not _is_unchanged(remote, difference.remote):
        return True
    session.counters.note_difference(key)
    if difference.only_fences_differ:
        return await _join_fences(session, key, local.record, remote.record)
    record = local.record if is_local_newer else remote.record
    assert record is not None, "the newer side of a difference must have a record"
    return await _copy_newer_record(session, difference, record)


async def _copy_newer_record(session: PeerSession, difference: Difference, record: Record) -> bool:
    is_local_newer = difference.is_local_newer
    older = difference.remote if is_local_newer else difference.local
    reply = await session.repair(Accept(difference.key, record, NONE, yielding=record.weak), remote=is_local_newer)
    if isinstance(reply, Refused) and older is not None and _yielded_to_stale_promise(reply, record, older.promised):
        reply = await session.repair(Accept(difference.key, record, NONE), remote=is_local_newer)
    if isinstance(reply, Refused):
        return reply.ballot >= record.ballot or await _clear_promise(session, difference.key, record)
    return isinstance(reply, Accepted)


async def _clear_promise(session: PeerSession, key: bytes, record: Record) -> bool:
    """Run a full consensus round, because a replica has rejected the record after promising a higher ballot."""
    clear = partial(clear_promise, session.services.context, session.services.topology(), key, record)
    is_cleared = isinstance(await await_callback(clear), ReadBackResult)
    session.counters.keys_cleared += is_cleared
    return is_cleared


async def _join_fences(session: PeerSession, key: bytes, local: Record | None, remote: Record | None) -> bool:
    """Merge the fencing tokens of two copies of one write, and send the result to each replica that lacks any."""
    assert local is not None, "a replica that reports a ballot must have a record"
    assert remote is not None, "a replica that reports a ballot must have a record"
    record = local.with_fences(remote.fences)
    replies = []
    if record.fences != remote.fences:
        replies.append(await session.repair(Accept(key, record, NONE), remote=True))
    if record.fences != local.fences:
        replies.append(await session.repair(Accept(key, record, NONE), remote=False))
    has_newer_record = any(isinstance(reply, Refused) for reply in replies)
    return has_newer_record or all(isinstance(reply, Accepted) for reply in replies)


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
