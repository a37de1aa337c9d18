"""Votes on an engine. As for values (expiry.py), the stored time ends a TTL, and a lease only frees the space."""

import msgspec

from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import EngineCall
from kvstore.backends.engines.engine import Write
from kvstore.backends.engines.server_clock import wall_ms
from kvstore.backends.list_cursor import end_of_subtree
from kvstore.cluster.model.locks.vote import Proposal, VoteDecision, VoteOutcome
from kvstore.errors import DiskFull, NotAllowed

VOTES_PER_PAGE = 256
"""With values of the largest size, a page has 16 MiB."""


async def propose(call: EngineCall, key: bytes, proposal: Proposal, ttl_ms: int) -> VoteOutcome:
    sent = set()
    with call.writing():
        while (decided := await _read_or_expire(call, key)) is None:
            proposed = VoteDecision(proposal, wall_ms(), ttl_ms and call.now_ms() + ttl_ms)
            sent.add(proposed)
            lease = ttl_ms and (await call.retry(call.engine.lease, ttl_ms / 1000)).id
            if await call.commit({key: 0}, [Write(key, msgspec.json.encode(proposed), lease)]):
                return VoteOutcome(proposed, True)
    return VoteOutcome(decided, call.is_outcome_unknown and decided in sent)


async def decision(call: EngineCall, key: bytes) -> VoteDecision | None:
    """Return the vote's decision. If the caller cannot delete an expired one, it lasts until its lease ends."""
    try:
        return await _read_or_expire(call, key)
    except NotAllowed, DiskFull:
        found = await call.read_cell(key)
        return None if found is None else layout.decode(found, VoteDecision)


async def page(call: EngineCall, prefix: str, first: bytes) -> tuple[dict[str, VoteDecision], bytes | None]:
    """Return the decisions of the votes with a prefix from the name `first` on, and the name at which to continue."""
    end = end_of_subtree(layout.VOTE + prefix.encode())
    found = await call.retry(call.engine.scan, layout.VOTE + first, end, VOTES_PER_PAGE)
    decisions = {cell.key.removeprefix(layout.VOTE).decode(): layout.decode(cell, VoteDecision) for cell in found.cells}
    return decisions, found.next and found.next.removeprefix(layout.VOTE)


async def _read_or_expire(call: EngineCall, key: bytes) -> VoteDecision | None:
    """Return the decision. An expired one is deleted first, so that no client with another clock sees it again."""
    while (found := await call.read_cell(key)) is not None:
        decided = layout.decode(found, VoteDecision)
        if not 0 < decided.expires_at_ms <= call.now_ms():
            return decided
        await call.retry(call.engine.commit, {key: found.revision}, [Write(key, None)])
    return None
