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

BALLOT_JITTER_MS_MAX = 250
"""Well within what clocks may be off, and room for very many ballots."""
ROUND_TIMEOUT_S = 5.0
"""How long one round may take; it is tried again."""
REPLY_TIMEOUT_S = 10.0
"""How long a message to a replica may take; it is sent again."""


class ResolvedKey(NamedTuple):
    """What a round without this replica left on the others."""

    record: Record | None
    promised: int
    """The highest ballot of the round: this replica promises it from now on."""


class RecoveryRounds:
    """Asks the others."""

    def __init__(self, services: NodeServices, clock_offset_max_s: float) -> None:
        self._services = services
        self._context = services.context
        self._topology = services.topology
        self._offset_ms = int(clock_offset_max_s * 1000)
        self.peer_ballots: dict[int, int] = {}
        """The highest ballot that each peer said it knows of, by slot."""

    def note_peer_ballot(self, node_id: int, ballot: int) -> None:
        """A peer has said which ballots it knows of: none above this one."""
        self.peer_ballots[node_id] = max(ballot, self.peer_ballots.get(node_id, 0))

    def quorum_check(self, partition: int) -> Callable[[Collection[int]], bool]:
        """Says whether these others share a replica with every majority of the partition that this one was part of.

        A majority has majority - 1 of the n - 1 others beside it. With three replicas these are both others.
        """
        sets = [
            set(node_ids)
            for node_ids in self._topology().replica_sets[partition]
            if node_ids != (self._services.node_id,)
        ]
        return lambda node_ids: all(
            len(replicas.intersection(node_ids)) > len(replicas) - majority(len(replicas)) for replicas in sets
        )

    def ballot_upper_bound(self, margin: bool = True) -> int:
        """No ballot that was given out up to now is above this one.

        By the clocks: twice the allowed offset above ours, for another's may be ahead by one and ours behind by one.
        By what was heard: ballots run ahead of the clocks after a restart, or after a clock that was wrong. With
        `margin` that lies twice the offset below, for the sake of nodes that were not heard.
        """
        ahead_ms = 2 * self._offset_ms
        now_ms = self._context.ballots.now_ms()
        return ballot_of(max(now_ms + ahead_ms, self._highest_known_ms + (ahead_ms if margin else 1)), 0, 0)

    @property
    def _highest_known_ms(self) -> int:
        """The time of the highest ballot that this node or a peer knows of."""
        return max(map(unix_ms_of, (self._context.ballots.highest, *self.peer_ballots.values())))

    def skip_forgotten_ballots(self) -> None:
        """Gives out no ballot again that this node gave out and forgot, even if that reached nobody.

        After a restart its ballots may have run as far ahead of all others as its clock's ceiling lies.
        """
        ballots = self._context.ballots
        ballots.absorb(ballot_of(max(ballots.now_ms(), self._highest_known_ms) + RESERVE_MS, 0, 0))

    def randomize_ballots(self) -> None:
        """Of a copied folder, which takes weak writes before it knows whether it is old: an earlier run may have
        counted on from the same ceiling, so this one begins somewhere else."""
        ballots = self._context.ballots
        randrange = self._context.random.randrange
        ballots.absorb(
            ballot_of(unix_ms_of(ballots.highest) + randrange(1, BALLOT_JITTER_MS_MAX), randrange(COUNTERS_MAX), 0)
        )

    async def send(self, node_id: int, request: PeerRequest) -> PeerResult:
        """One message to one replica; Lost when nothing came in time."""
        return await send_request(self._context.transport, node_id, request, REPLY_TIMEOUT_S)

    async def resolve(self, key: bytes, node_ids: tuple[int, ...], above: int) -> ResolvedKey | None:
        """Settles the key on the others, under ballots above that one. None: they could not be brought together now."""
        highest = above

        def tick(lower: int) -> int:
            nonlocal highest
            highest = self._context.ballots.next_ballot(max(lower, above))
            return highest

        topology = self._topology()
        votes = self.quorum_check(self._services.trees.partition_of(key))
        proposer = Proposer(
            key, READ_BACK, majority=1, new_ballot=tick, prepared=PreparedBallots(lambda _: None), votes=votes
        )
        outcome: asyncio.Future[Chosen | ChangeRejected | Uncertain | None] = asyncio.get_running_loop().create_future()
        deadline_s = self._context.clock.monotonic_s() + ROUND_TIMEOUT_S
        on_end = partial(set_result_once, outcome)
        ProtocolDriver(
            self._context, key, proposer.run(), node_ids, deadline_s, on_end, partial(on_end, None), topology, votes
        ).start()
        result = await outcome
        return (
            ResolvedKey(result.record, highest)
            if isinstance(result, ChangeRejected) and self._topology() is topology
            else None
        )
