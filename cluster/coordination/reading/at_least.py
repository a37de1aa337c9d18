"""Reads that show no less than a version which their client has written or seen.

Terry et al., "Session Guarantees for Weakly Consistent Replicated Data" (1994). An origin only grows along the history
of a key, so any copy that is new enough will do: mostly the first that is asked.

A version may also never arrive: the cluster was restored from a backup, its data directories were put back from copies,
or the write that a weak read saw has failed. The client is then told so, because a retry would not help.
"""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from kvstore.cluster.coordination.reading.key_reader import KeyReader
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import send_request
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, ReadOutcome, ReadRequest, ReplicasUnavailable, VersionMissing
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker
from kvstore.cluster.protocol.messages import Prepare, ReadRecord, RecordReply, Refused
from kvstore.storage.ballot import NONE, unix_ms_of, version_text

ASK_S = 0.25
PAUSE_S = 0.02
"""How long a replica has to answer, and the pause before all are asked again; both grow with each round."""
LAG_ROUNDS = 3
"""A version that is still missing after this many rounds is compared with the time of the last restore."""


async def read_at_least(parts: NodeServices, reader: KeyReader, request: ReadRequest) -> ReadOutcome:
    """Waits for its version, or a newer one, as long as the request allows."""
    now_s = parts.context.clock.monotonic_s
    key = request.key
    version = request.at_least
    rounds = 0
    deadline_s = now_s() + request.timeout_s
    outcome = await reader.read(request)
    restored_ms = None
    is_on_no_replica = False
    while isinstance(outcome, ReadOk) and (outcome.record is None or outcome.record.version < version):
        topology = parts.topology()
        rounds = rounds + 1
        without_it = set()
        for node_id in parts.context.peer_health.readable(topology.replicas_of(key)):
            within_s = min(ASK_S * rounds, deadline_s - now_s())
            held = await send_request(parts.context.transport, node_id, ReadRecord(key, value=True), within_s)
            if not isinstance(held, RecordReply):
                continue
            if (
                held.record is None
                and outcome.record is None
                and await _floor(parts, node_id, key, within_s) >= version
            ):
                return outcome  # deleted for good
            if held.record is not None and held.record.version >= version and request.level is not Level.STRONG:
                names = tuple(sorted({*outcome.replicas, *topology.names([node_id])}))
                return ReadOk(reader.visible_record(key, held.record), len(names), names)
            if held.record is None or held.record.version < version:
                without_it.add(node_id)
        # A member that is down may hold the write as a hint, even if it is no replica of the key.
        are_all_up = all(map(parts.context.transport.is_alive, topology.by_node_id))
        is_on_no_replica |= are_all_up and without_it.issuperset(topology.replicas_of(key))
        if rounds >= LAG_ROUNDS and restored_ms is None:
            restored_ms = await _restored_ms(parts, reader, min(ASK_S, deadline_s - now_s()))
        if restored_ms and unix_ms_of(version) < restored_ms:
            return VersionMissing(request.needed, 0, (), is_before_restore=True)
        if now_s() + 2 * PAUSE_S * rounds >= deadline_s:
            if is_on_no_replica:
                return VersionMissing(request.needed, 0, ())
            why = (
                f"the replicas that it reaches have nothing as new as version {version_text(version)} of the key "
                "(if the cluster was restored since that version, start a new session or read without at-least)"
            )
            return ReplicasUnavailable(request.needed, 0, (), why)
        await asyncio.sleep(PAUSE_S * rounds)
        outcome = await reader.read(replace(request, timeout_s=deadline_s - now_s()))
        if is_on_no_replica and not isinstance(outcome, ReadOk):  # the last read had too little time
            return VersionMissing(request.needed, 0, ())
    return outcome


async def _restored_ms(parts: NodeServices, reader: KeyReader, within_s: float) -> int | None:
    """Return the Unix time at which the last restore began: 0 if there was none, None if the read fails."""
    if within_s <= 0:
        return None
    found = await reader.read(ReadRequest(RESTORE_KEY, Level.STRONG, parts.topology().majority, within_s))
    if not isinstance(found, ReadOk):
        return None
    return RestoreMarker.decode(None if found.record is None else found.record.value).began_ms


async def _floor(parts: NodeServices, node_id: int, key: bytes, within_s: float) -> int:
    """Of a key that the replica does not hold. A prepare without a ballot changes nothing, and its refusal tells."""
    refusal = await send_request(parts.context.transport, node_id, Prepare(key, NONE), within_s)
    return refusal.version if isinstance(refusal, Refused) and refusal.ballot == NONE else NONE
