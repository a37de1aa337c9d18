"""Brings the current record of a key to W replicas, for a write request that has nothing to write itself.

A replay needs this if it has a higher `w` than its first attempt, and so does a prefix delete that finds a key already
deleted. The record keeps its version, so watches and histories see no change.
"""

import asyncio
from collections.abc import Awaitable, Callable

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.consistency import Level, adjusted_quorum_size
from kvstore.cluster.model.intents import TXN_RECORD_PREFIX, ResolveIntent, TxnAttempt
from kvstore.cluster.model.requests import (
    NodeOverloaded,
    ReadOk,
    ReadOutcome,
    ReadRequest,
    ReplicasUnavailable,
    TimedOut,
)
from kvstore.cluster.protocol.messages.replication import ChangeOutcome, ReadBackResult
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record

POLL_INTERVAL_S = 0.05
"""The pause between two reads that look for a weak write. Its delivery usually takes a few round trips."""

ReadFunction = Callable[[ReadRequest], Awaitable[ReadOutcome]]


async def replicate(services: NodeServices, key: bytes, needed: int, deadline_s: float) -> ChangeOutcome:
    """Have the key's primary copy the committed record to `needed` replicas. A ReadBackResult means success."""
    # An unlock by an attempt that holds no lock changes nothing, but unlike a read-back it waits for all copies.
    unlock = ResolveIntent(TxnAttempt(TXN_RECORD_PREFIX, 0, services.node_id, 0))
    return await services.propose(key, unlock, deadline_s, needed)


async def read_and_replicate(
    services: NodeServices, read: ReadFunction, key: bytes, needed: int, deadline_s: float, weak_version: int = NONE
) -> ReadOutcome:
    """Read a key at the strong level, and return once `needed` replicas have that record or a later one.

    A majority can lack a weak write. With `weak_version`, the record must reflect the weak write of that version.
    """
    now_s = services.context.clock.monotonic_s
    asked = needed = adjusted_quorum_size(Level.STRONG, services.topology().n, needed)
    while True:
        found = await read(ReadRequest(key, Level.STRONG, asked, max(deadline_s - now_s(), 0.001)))
        if not isinstance(found, ReadOk):
            return found
        if _reflects(found.record, weak_version):
            break
        if now_s() + POLL_INTERVAL_S >= deadline_s:
            return TimedOut(needed, 0, ())
        await asyncio.sleep(POLL_INTERVAL_S)
        topology = services.topology()
        readable = services.context.peer_health.readable(topology.replicas_of(key))
        asked = max(needed, topology.votes_of(key)(readable))
    if found.record is None or needed <= services.topology().majority:
        return found
    copied = await replicate(services, key, needed, deadline_s)
    if isinstance(copied, ReadBackResult):
        return ReadOk(found.record, len(copied.replicas), copied.replicas)
    return copied if isinstance(copied, ReplicasUnavailable | NodeOverloaded) else TimedOut(needed, 0, ())


def _reflects(record: Record | None, weak_version: int) -> bool:
    """A weak write that was merged on top of an atomic operation has two versions, and either may be given."""
    if record is None:
        return weak_version == NONE
    return record.value_version >= weak_version or record.version == weak_version
