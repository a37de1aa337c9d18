"""Reads that show no less than a version which their client has written or seen.

Terry et al., "Session Guarantees for Weakly Consistent Replicated Data" (1994). An origin only grows along the history
of a key, so any copy that is new enough will do: mostly the first that is asked.
"""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.levels import Level
from kvstore.cluster.link.transport import ask
from kvstore.cluster.protocol.messages import Held, Prepare, Read, Refused
from kvstore.cluster.repair.parts import Parts
from kvstore.cluster.requests import Found, ReadOutcome, ReadRequest, Unavailable
from kvstore.storage.ballot import NONE, version_text

ASK_S, PAUSE_S = 0.25, 0.02
"""How long a replica has to answer, and the pause before all are asked again; both grow with each round."""


async def read_at_least(parts: Parts, coordinator: Coordinator, request: ReadRequest) -> ReadOutcome:
    """Waits for its version, or a newer one, as long as the request allows."""
    now_s, key, version, rounds = parts.context.clock.monotonic_s, request.key, request.at_least, 0
    deadline_s = now_s() + request.timeout_s
    outcome = await coordinator.read(request)
    while isinstance(outcome, Found) and (outcome.record is None or outcome.record.origin < version):
        topology, rounds = parts.topology(), rounds + 1
        for slot in parts.context.roster.readable(topology.replicas_of(key)):
            within_s = min(ASK_S * rounds, deadline_s - now_s())
            held = await ask(parts.context.transport, slot, Read(key, value=True), within_s)
            if not isinstance(held, Held):
                continue
            if held.record is None and outcome.record is None and await _floor(parts, slot, key, within_s) >= version:
                return outcome  # deleted for good
            if held.record is not None and held.record.origin >= version and request.level is not Level.STRONG:
                names = tuple(sorted({*outcome.replicas, *topology.names([slot])}))
                return Found(coordinator.shown(key, held.record), len(names), names)
        if now_s() + 2 * PAUSE_S * rounds >= deadline_s:
            why = f"the replicas that it reaches have nothing as new as version {version_text(version)} of the key"
            return Unavailable(request.needed, 0, (), why)
        await asyncio.sleep(PAUSE_S * rounds)
        outcome = await coordinator.read(replace(request, timeout_s=deadline_s - now_s()))
    return outcome


async def _floor(parts: Parts, slot: int, key: bytes, within_s: float) -> int:
    """Of a key that the replica does not hold. A prepare without a ballot changes nothing, and its refusal tells."""
    refusal = await ask(parts.context.transport, slot, Prepare(key, NONE), within_s)
    return refusal.origin if isinstance(refusal, Refused) and refusal.ballot == NONE else NONE
