"""Reads that return a version at least as new as one that the client has already written or seen.

See Terry et al., "Session Guarantees for Weakly Consistent Replicated Data" (1994). The versions of a key only
increase, so any copy that is new enough will do. Usually the first replica that is asked has one.

A version may also never arrive: the cluster was restored from a backup, its data directories were replaced by older
copies, or the write that a weak read saw has failed. The client then gets a specific error, because a retry would not
help.
"""

import asyncio

from msgspec.structs import replace

from kvstore.cluster.coordination.reading.key_reader import KeyReader
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, ReadOutcome, ReadRequest, ReplicasUnavailable, VersionMissing
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker
from kvstore.cluster.protocol.messages.replication import Prepare, ReadRecord, RecordReply, Refused
from kvstore.cluster.protocol.overlap import lacks, newest_lacking
from kvstore.storage.ballot import NONE, unix_ms_of, version_text
from kvstore.storage.record import Record

REPLICA_TIMEOUT_S = 0.25
"""How long each replica has to reply when a read first looks for a minimum version. The timeout grows with each retry.
"""
PAUSE_S = 0.02
"""The pause before a read that needs a minimum version asks the replicas again. The pause grows with each retry."""
LAG_ROUNDS = 3
"""After this many retries, a read that needs a minimum version checks whether a restore from backup erased that
version.
"""


async def read_at_least(services: NodeServices, reader: KeyReader, request: ReadRequest) -> ReadOutcome:
    """Read a key, and retry until a replica has version `request.at_least` or a newer one, or the request times out."""
    now_s = services.context.clock.monotonic_s
    key = request.key
    version = request.at_least
    rounds = 0
    deadline_s = now_s() + request.timeout_s
    outcome = await reader.read(request)
    restored_at_ms = None
    is_on_no_replica = False
    while isinstance(outcome, ReadOk) and (outcome.record is None or outcome.record.version < version):
        topology = services.topology()
        rounds = rounds + 1
        lagging = set()
        for node_id in sorted(
            services.context.peer_health.readable(topology.replicas_of(key)), key=services.remoteness
        ):
            timeout_s = min(REPLICA_TIMEOUT_S * rounds, deadline_s - now_s())
            reply = await services.send(node_id, ReadRecord(key, value=True, wants_deferred=True), timeout_s)
            if not isinstance(reply, RecordReply):
                continue
            if (
                reply.record is None
                and outcome.record is None
                and await _gc_watermark(services, node_id, key, timeout_s) >= version
            ):
                return outcome  # The key was deleted, and its tombstone has been purged.
            shown = reply.record
            if shown is None or shown.version < version:  # The version may be that of a deferred write.
                shown = newest_lacking(shown, (reply,)) or shown
            if request.level is not Level.STRONG and _may_return(shown, version, outcome.record):
                names = tuple(sorted({*outcome.replicas, *topology.names([node_id])}))
                return ReadOk(reader.visible_record(key, shown), len(names), names)
            if shown is None or shown.version < version:
                lagging.add(node_id)
        # A member that is down may hold the write as a hint, even if it is no replica of the key.
        is_on_no_replica |= not services.down_members(topology) and lagging.issuperset(topology.replicas_of(key))
        if rounds >= LAG_ROUNDS and restored_at_ms is None:
            restored_at_ms = await restored_ms(services, reader, min(REPLICA_TIMEOUT_S, deadline_s - now_s()))
        if restored_at_ms and unix_ms_of(version) < restored_at_ms:
            return VersionMissing(request.needed, 0, (), is_before_restore=True)
        if now_s() + 2 * PAUSE_S * rounds >= deadline_s:
            if is_on_no_replica:
                return VersionMissing(request.needed, 0, ())
            reason = (
                f"no reachable replica has version {version_text(version)} of the key or a newer one "
                "(if the cluster was restored since that version, start a new session or read without at-least)"
            )
            return ReplicasUnavailable(request.needed, 0, (), reason)
        await asyncio.sleep(PAUSE_S * rounds)
        outcome = await reader.read(replace(request, timeout_s=deadline_s - now_s()))
        if is_on_no_replica and not isinstance(outcome, ReadOk):  # The last read had too little time.
            return VersionMissing(request.needed, 0, ())
    return outcome


def _may_return(record: Record | None, version: int, found: Record | None) -> bool:
    """Return True if one replica's record has the version, and does not hide a weak write that the read has found."""
    return record is not None and record.version >= version and not (found and found.weak and lacks(record, found))


async def restored_ms(services: NodeServices, reader: KeyReader, timeout_s: float) -> int | None:
    """Return the timestamp below which versions predate the last restore, 0 if there was none, or None on failure.

    That is later than the restore itself if the old cluster's versions were ahead of the clocks.
    """
    if timeout_s <= 0:
        return None
    found = await reader.read(ReadRequest(RESTORE_KEY, Level.STRONG, services.topology().majority, timeout_s))
    if not isinstance(found, ReadOk):
        return None
    marker = RestoreMarker.decode(None if found.record is None else found.record.value)
    return marker.restore_fence if marker.began_ms else 0


async def _gc_watermark(services: NodeServices, node_id: int, key: bytes, timeout_s: float) -> int:
    """Ask a replica that has no record of a key for the version up to which it has purged tombstones.

    The query is a Paxos prepare without a ballot. Such a prepare changes nothing, and its rejection contains that
    version.
    """
    rejection = await services.send(node_id, Prepare(key, NONE), timeout_s)
    return rejection.version if isinstance(rejection, Refused) and rejection.ballot == NONE else NONE
