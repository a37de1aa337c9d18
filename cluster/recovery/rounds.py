"""Consensus rounds that leave this replica out, through which it learns the state of keys that it has lost.

A replica that has lost state may have made promises or accepted values that no other node knows about. So these rounds
use only the other replicas, and need enough of them to intersect every majority that this replica can have been part
of. They also use a ballot above every ballot that this replica can have replied to.
"""

import asyncio
from collections.abc import Callable, Collection
from functools import partial

from kvstore.cluster.coordination.driver import ProtocolDriver
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.topology import intersects_every_majority
from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.protocol.messages.heartbeats import HeartbeatReply
from kvstore.cluster.protocol.messages.replication import PeerRequest, PeerResult
from kvstore.cluster.protocol.writes.proposer import ChangeRejected, Proposer
from kvstore.cluster.recovery.forgotten_ballots import ForgottenBallots
from kvstore.cluster.runtime.tasks import await_callback
from kvstore.storage.ballot import COUNTERS_MAX, NONE, ballot_of, unix_ms_of

BALLOT_JITTER_MS_MAX = 250
"""The most milliseconds by which a node that starts on a copied data directory randomly advances its ballots.

The jump keeps the copy from reusing ballots of the original. The node waits for its clock before it starts, so the
limit is short, and still leaves a very large number of distinct ballots.
"""
CLOCK_POLL_S = 0.1
"""How often a node that waits for its clock checks whether a member's report has shortened the wait."""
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
        self._forgotten = ForgottenBallots(self._context.ballots.skew_max_ms, self._context.clock.monotonic_s())

    def start(self) -> None:
        """Take this node's own ballots into account. Call this once the node has waited for its clock at startup."""
        ballots = self._context.ballots
        self._note_report(self._services.node_id, ballots.highest, ballots.now_ms())

    def on_heartbeat_reply(self, node_id: int, reply: HeartbeatReply) -> None:
        self._note_report(node_id, reply.ballot, reply.wall_ms)

    def _note_report(self, node_id: int, ballot: int, wall_ms: int) -> None:
        context = self._context
        self._forgotten.note_report(node_id, ballot, wall_ms, context.ballots.now_ms(), context.clock.monotonic_s())

    def quorum_check(self, partition: int) -> Callable[[Collection[int]], bool]:
        """Return a function that tests whether a set of other replicas is enough to recover a partition from.

        The set must intersect every majority that this replica can have been part of. Such a majority contains
        `majority - 1` of the `n - 1` other replicas. With three replicas, both others are therefore needed.
        """
        alone = (self._services.node_id,)
        sets = [replicas for replicas in self._topology().replica_sets[partition] if replicas != alone]
        return lambda node_ids: all(intersects_every_majority(node_ids, replicas) for replicas in sets)

    def clock_wait_s(self) -> float:
        """Return how long this node's clock still needs to pass the ballots that the node may have forgotten."""
        topology = self._topology()
        given_up = topology.change.given_up if topology.change is not None else ()
        return self._forgotten.wait_s(topology.by_node_id.keys() - given_up, self._context.clock.monotonic_s())

    async def wait_for_clock(self) -> None:
        while wait_s := self.clock_wait_s():  # noqa: ASYNC110  # Mostly the time ends this wait, and not an event.
            await asyncio.sleep(min(wait_s + 0.001, CLOCK_POLL_S))

    async def safe_ballot(self, above: int = NONE) -> int:
        """Wait for the clock, and return a new ballot above all that this node can have issued or replied to.

        The node's later ballots are higher still, even after a restart.
        """
        await self.wait_for_clock()
        reported = self._context.peer_health.highest_ballots.values()
        ballot = self._context.ballots.next_ballot(max([above, self._forgotten.floor, *reported]))
        await self._services.ballots_durable()
        return ballot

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
