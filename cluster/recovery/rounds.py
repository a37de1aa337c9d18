"""Rounds that leave this replica out: how it learns what is true of keys that it has forgotten.

A replica that forgot may have promised, or accepted, what nobody else knows. So a round that is to find the truth asks
the others alone, as many of them as share a replica with every majority that this one can have been part of, and under
a ballot above all that it can have answered before.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from functools import partial
from typing import NamedTuple

from kvstore.cluster.coordination.driver import ProtocolDriver
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import send_request
from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.protocol.messages import PeerRequest, PeerResult
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.proposer import ChangeRejected, Chosen, Proposer, Uncertain
from kvstore.cluster.runtime.ballot_clock import RESERVE_MS
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.storage.ballot import COUNTERS_MAX, ballot_of, unix_ms_of
from kvstore.storage.record import Record

ASIDE_MS_MAX = 250
"""Well within what clocks may be off, and room for very many ballots."""
SETTLE_S = 5.0
"""How long one round may take; it is tried again."""
ANSWER_S = 10.0
"""How long a message to a replica may take; it is sent again."""


class Settlement(NamedTuple):
    """What a round without this replica left on the others."""

    record: Record | None
    promised: int
    """The highest ballot of the round: this replica promises it from now on."""


class Rounds:
    """Asks the others."""

    def __init__(self, parts: NodeServices, clock_offset_max_s: float) -> None:
        self._parts = parts
        self._context = parts.context
        self._topology = parts.topology
        self._offset_ms = int(clock_offset_max_s * 1000)
        self.seen: dict[int, int] = {}
        """The highest ballot that each peer said it knows of, by slot."""

    def heard(self, node_id: int, ballot: int) -> None:
        """A peer has said which ballots it knows of: none above this one."""
        self.seen[node_id] = max(ballot, self.seen.get(node_id, 0))

    def suffice(self, partition: int) -> Callable[[Collection[int]], bool]:
        """Says whether these others share a replica with every majority of the partition that this one was part of.

        A majority has majority - 1 of the n - 1 others beside it. With three replicas these are both others.
        """
        sets = [
            set(node_ids) for node_ids in self._topology().replica_sets[partition] if node_ids != (self._parts.node_id,)
        ]
        return lambda node_ids: all(len(one.intersection(node_ids)) > len(one) - majority(len(one)) for one in sets)

    def above_all(self, margin: bool = True) -> int:
        """No ballot that was given out up to now is above this one.

        By the clocks: twice the allowed offset above ours, for another's may be ahead by one and ours behind by one.
        By what was heard: ballots run ahead of the clocks after a restart, or after a clock that was wrong. With
        `margin` that lies twice the offset below, for the sake of nodes that were not heard.
        """
        ahead_ms = 2 * self._offset_ms
        now_ms = self._context.ballots.now_ms()
        return ballot_of(max(now_ms + ahead_ms, self._heard_ms + (ahead_ms if margin else 1)), 0, 0)

    @property
    def _heard_ms(self) -> int:
        """The time of the highest ballot that this node or a peer knows of."""
        return max(map(unix_ms_of, (self._context.ballots.highest, *self.seen.values())))

    def pass_own(self) -> None:
        """Gives out no ballot again that this node gave out and forgot, even if that reached nobody.

        After a restart its ballots may have run as far ahead of all others as its clock's ceiling lies.
        """
        ballots = self._context.ballots
        ballots.absorb(ballot_of(max(ballots.now_ms(), self._heard_ms) + RESERVE_MS, 0, 0))

    def step_aside(self) -> None:
        """Of a copied folder, which takes weak writes before it knows whether it is old: an earlier run may have
        counted on from the same ceiling, so this one begins somewhere else."""
        ballots = self._context.ballots
        below = self._context.random.randrange
        ballots.absorb(ballot_of(unix_ms_of(ballots.highest) + below(1, ASIDE_MS_MAX), below(COUNTERS_MAX), 0))

    async def ask(self, node_id: int, request: PeerRequest) -> PeerResult:
        """One message to one replica; Lost when nothing came in time."""
        return await send_request(self._context.transport, node_id, request, ANSWER_S)

    async def settle(self, key: bytes, node_ids: tuple[int, ...], above: int) -> Settlement | None:
        """Settles the key on the others, under ballots above that one. None: they could not be brought together now."""
        highest = above

        def tick(lower: int) -> int:
            nonlocal highest
            highest = self._context.ballots.next_ballot(max(lower, above))
            return highest

        topology = self._topology()
        votes = self.suffice(self._parts.trees.partition_of(key))
        proposer = Proposer(
            key, READ_BACK, majority=1, new_ballot=tick, prepared=PreparedBallots(lambda _: None), votes=votes
        )
        ended: asyncio.Future[Chosen | ChangeRejected | Uncertain | None] = asyncio.get_running_loop().create_future()
        deadline_s = self._context.clock.monotonic_s() + SETTLE_S
        end = partial(set_result_once, ended)
        ProtocolDriver(
            self._context, key, proposer.run(), node_ids, deadline_s, end, partial(end, None), topology, votes
        ).start()
        result = await ended
        return (
            Settlement(result.record, highest)
            if isinstance(result, ChangeRejected) and self._topology() is topology
            else None
        )
