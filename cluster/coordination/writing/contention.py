"""Tracks whether other nodes may be writing the keys for which this node is the primary.

Without contention, a primary skips the prepare and sends the first write of a key directly under a fresh ballot. A
concurrent writer could then make the outcome of that write unknown, although it could never cause a lost write (see
protocol/acceptor.py). There are two kinds of concurrent writer:

* Another node that acted as primary while this node was down, or that believes this node is down. After any sign of
  such a node, the primary prepares before each write for a while.
* A node that coordinates weak or eventual writes, which do not go through the primary. That node sends its first weak
  write in a partition to the primary's replica before any other replica. From then on, the primary sees the weak writes
  arrive at its own replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.protocol.messages.replication import Accept, NoReply, PeerResult
from kvstore.storage.ballot import NONE, node_id_of
from kvstore.storage.record import ReplicaState

ANNOUNCEMENT_VALID_S = 2.0
"""A node warns a partition's primary before it starts to send weak writes there. After this long without a weak write,
the node must warn the primary again.
"""
QUIET_PERIOD_S = 2 * ANNOUNCEMENT_VALID_S
"""How long a primary must have seen no other writer before it skips the Paxos prepare phase. The period is longer than
ANNOUNCEMENT_VALID_S, so any node that sends weak writes after it warns the primary first.
"""
ANNOUNCEMENT_TIMEOUT_S = 0.05
"""How long a node's first weak write in a partition waits for the primary's reply before it goes to the other replicas.
A healthy primary replies much sooner.
"""


class ContentionTracker:
    """Records signs of other writers, so that the primary knows when it can skip the prepare phase."""

    def __init__(self, own_id: int, now_s: Callable[[], float], weak_accepts: Sequence[int]) -> None:
        """Create the tracker. `weak_accepts` has a running count per partition of the weak writes that this node
        received.
        """
        self._own_id = own_id
        self._now_s = now_s
        self._weak_accepts = weak_accepts
        self._seen_weak_accepts = [0] * len(weak_accepts)
        self._weak_writers_until_s = [0.0] * len(weak_accepts)
        self.note_other_proposer()

    def note_other_proposer(self) -> None:
        """Record that another node has acted, or may have acted, as the primary for this node's keys."""
        self._other_proposers_until_s = self._now_s() + QUIET_PERIOD_S

    def is_uncontended(self, partition: int, state: ReplicaState | None) -> bool:
        """Return True if no other node seems to write a key. `state` is the key's cached state in the local replica."""
        now_s = self._now_s()
        if (count := self._weak_accepts[partition]) != self._seen_weak_accepts[partition]:
            self._seen_weak_accepts[partition] = count
            self._weak_writers_until_s[partition] = now_s + QUIET_PERIOD_S
        if now_s < self._other_proposers_until_s or now_s < self._weak_writers_until_s[partition]:
            return False
        # A replica's promise is never below the ballot of its record, so it names the key's last proposer.
        return state is None or state.promised == NONE or node_id_of(state.promised) == self._own_id


class WeakWriteAnnouncer:
    """Makes sure that a partition's primary learns of this node's weak writes before the other replicas get them."""

    def __init__(self, context: ProtocolContext, partitions: int) -> None:
        self._context = context
        self._valid_until_s = [float("-inf")] * partitions
        self._last_deferred_s = [float("-inf")] * partitions

    def renew(self, partition: int) -> bool:
        """Return True if the partition's primary still expects weak writes from this node, and extend that period if
        so.
        """
        now_s = self._context.clock.monotonic_s()
        if now_s >= self._valid_until_s[partition]:
            return False
        self._valid_until_s[partition] = now_s + ANNOUNCEMENT_VALID_S
        return True

    def announce_if_frequent(self, partition: int, primary: int, accept: Accept) -> None:
        """Announce a deferred write in the background, if it closely follows another one in the partition.

        An announcement spares later weak writes their merge, but makes strong puts prepare. It pays off only for a node
        that keeps writing.
        """
        now_s = self._context.clock.monotonic_s()
        if now_s < self._last_deferred_s[partition] + ANNOUNCEMENT_VALID_S:
            self._context.ballots.when_durable(lambda: self.announce(partition, primary, accept, lambda _: None))
        self._last_deferred_s[partition] = now_s

    def announce(self, partition: int, primary: int, accept: Accept, proceed: Callable[[PeerResult], None]) -> None:
        """Send a weak write to the primary's replica only, and call `proceed` once with the reply or on a timeout."""
        replies: list[PeerResult] = []

        def finish(reply: PeerResult) -> None:
            replies.append(reply)
            if len(replies) == 1:
                timer.cancel()
                proceed(reply)

        def on_reply(_: int, reply: PeerResult) -> None:
            if type(reply) is not NoReply:
                self._valid_until_s[partition] = self._context.clock.monotonic_s() + ANNOUNCEMENT_VALID_S
            finish(reply)

        timer = asyncio.get_running_loop().call_later(ANNOUNCEMENT_TIMEOUT_S, finish, NoReply(sent=True))
        self._context.transport.send(primary, accept, on_reply)
