"""Consensus rounds that leave this replica out, through which it learns the state of keys that it has lost.

A replica that has lost state may have made promises or accepted values that no other node knows about. So these rounds
use only the other replicas, and need enough of them to intersect every majority that this replica can have been part
of. They also use a ballot above every ballot that this replica can have replied to.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from kvstore.cluster.coordination.driver import ProtocolDriver
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.topology import intersects_every_majority
from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.protocol.messages.replication import PeerRequest, PeerResult
from kvstore.cluster.protocol.writes.proposer import ChangeRejected, Proposer
from kvstore.cluster.runtime.ballot_clock import RESERVE_MS
from kvstore.cluster.runtime.tasks import await_callback
from kvstore.storage.ballot import COUNTERS_MAX, ballot_of, unix_ms_of

BALLOT_JITTER_MS_MAX = 250
"""The most milliseconds by which a node that starts on a copied data directory randomly advances its ballots.

The jump keeps the copy from reusing ballots of the original. The limit is well within the allowed clock offset, and
still leaves a very large number of distinct ballots.
"""
ROUND_TIMEOUT_S = 5.0
"""The timeout of one consensus round that recovers a key. The caller retries a round that times out."""
REPLY_TIMEOUT_S = 10.0
"""The timeout of one recovery request to a replica. The caller retries a request that times out."""


class RecoveryRounds:
    """Picks safe ballots for recovery, and runs consensus rounds among the other replicas of a key."""

    def __init__(self, services: NodeServices) -> None:
        self._services = services
        self._context = services.context
        self._topology = services.topology
        self._offset_ms = int(services.clock_offset_max_s * 1000)
        self.peer_ballots: dict[int, int] = {}
        """The highest ballot that each peer has reported, by node id."""

    def note_peer_ballot(self, node_id: int, ballot: int) -> None:
        self.peer_ballots[node_id] = max(ballot, self.peer_ballots.get(node_id, 0))

    def quorum_check(self, partition: int) -> Callable[[Collection[int]], bool]:
        """Return a function that tests whether a set of other replicas is enough to recover a partition from.

        The set must intersect every majority that this replica can have been part of. Such a majority contains
        `majority - 1` of the `n - 1` other replicas. With three replicas, both others are therefore needed.
        """
        alone = (self._services.node_id,)
        sets = [replicas for replicas in self._topology().replica_sets[partition] if replicas != alone]
        return lambda node_ids: all(intersects_every_majority(node_ids, replicas) for replicas in sets)

    def ballot_upper_bound(self, margin: bool = True) -> int:
        """Return a ballot that is at least as high as every ballot that any node has issued so far.

        Ballots are based on wall clock time, so the result is the higher of two bounds.

        The first bound is this node's clock plus twice the allowed clock offset, because this clock may be behind and
        another ahead.

        The second bound is the highest ballot that this node or a peer knows of, because ballots run ahead of the
        clocks after a restart or after a clock was wrong. With `margin`, twice the offset is added to this bound too,
        to cover nodes that have not reported.
        """
        ahead_ms = 2 * self._offset_ms
        now_ms = self._context.ballots.now_ms()
        return ballot_of(max(now_ms + ahead_ms, self._highest_known_ms + (ahead_ms if margin else 1)), 0, 0)

    @property
    def _highest_known_ms(self) -> int:
        """Return the timestamp of the highest ballot that this node or any peer knows of."""
        return max(map(unix_ms_of, (self._context.ballots.highest, *self.peer_ballots.values())))

    def skip_forgotten_ballots(self) -> None:
        """Advance the ballot clock past every ballot that this node may have issued before it lost its state.

        Such a ballot may have reached no peer. After a restart, a node's ballots can be up to RESERVE_MS ahead of all
        others.
        """
        ballots = self._context.ballots
        ballots.absorb(ballot_of(max(ballots.now_ms(), self._highest_known_ms) + RESERVE_MS, 0, 0))

    def randomize_ballots(self) -> None:
        """Advance this node's ballots by a random amount, so that a copied data directory does not reuse ballots.

        The original directory and its copy would otherwise resume from the same stored ballot. The node cannot wait
        until it knows whether the copy is stale, because it coordinates weak writes before then.
        """
        ballots = self._context.ballots
        randrange = self._context.random.randrange
        ms = unix_ms_of(ballots.highest) + randrange(1, BALLOT_JITTER_MS_MAX)
        ballots.absorb(ballot_of(ms, randrange(COUNTERS_MAX), 0))

    async def send(self, node_id: int, request: PeerRequest) -> PeerResult:
        """Send one request to a replica. Return its reply, or NoReply after a timeout."""
        return await self._services.send(node_id, request, REPLY_TIMEOUT_S)

    async def restore(self, key: bytes, node_ids: tuple[int, ...], above: int) -> ChangeRejected | None:
        """Run a consensus round for a key among the other replicas, using ballots higher than `above`.

        This replica then stores the chosen record, with the round's highest ballot as its promise. Return the round's
        result once that is on disk, or None if the round failed or the topology changed in the meantime.
        """
        highest = above

        def tick(lower: int) -> int:
            nonlocal highest
            highest = self._context.ballots.next_ballot(max(lower, above))
            return highest

        topology = self._topology()
        votes = self.quorum_check(self._services.trees.partition_of(key))
        proposer = Proposer(key, READ_BACK, majority=1, new_ballot=tick, votes=votes)
        deadline_s = self._context.clock.monotonic_s() + ROUND_TIMEOUT_S
        driver = partial(ProtocolDriver, self._context, key, proposer.run(), deadline_s, node_ids=node_ids, votes=votes)
        result: object = await await_callback(lambda done: driver(done, partial(done, None), topology).start())
        if not isinstance(result, ChangeRejected) or self._topology() is not topology:
            return None
        await self._services.commits.wait(await self._services.replica.restorer.restore({key: result.record}, highest))
        return result
