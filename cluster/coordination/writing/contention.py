"""Company: whether others may be at work on the keys that this node is the primary of.

A primary that is alone sends the first write of a key at once, under a fresh ballot. Whoever else writes there
meanwhile could leave that write unknown, though never lost (protocol/acceptor.py). Two may be there:

* who was the primary while this node was away, or takes this one for dead. After any sign of that a primary asks first
  for a while.
* who writes at the weak levels, which have no primary. So the first weak writes of a partition reach the primary before
  they reach anybody else; after that it knows, as a replica, that there are some.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.protocol.messages import Accept, NoReply, PeerResult
from kvstore.storage.ballot import NONE, node_id_of
from kvstore.storage.record import ReplicaState

ANNOUNCED_S = 2.0
"""How long after its latest weak write in a partition a node relies on it that the primary knows."""
QUIET_PERIOD_S = 2 * ANNOUNCED_S
"""How long a primary must have heard of nobody."""
ANNOUNCING_S_MAX = 0.05
"""How long a weak write waits for the primary at most: far longer than a healthy answer takes."""


class ContentionTracker:
    """What a primary knows of others."""

    def __init__(self, own_id: int, now_s: Callable[[], float], weak_accepts: Sequence[int]) -> None:
        """weak_accepts: how many accepts of weak writes have come to this node's replica, by partition."""
        self._own_id = own_id
        self._now_s = now_s
        self._weak_accepts = weak_accepts
        self._seen = [0] * len(weak_accepts)
        self._alone_from_s = [0.0] * len(weak_accepts)
        self.note_other_proposer()

    def note_other_proposer(self) -> None:
        """Others were there as primaries, or may have been."""
        self._others_until_s = self._now_s() + QUIET_PERIOD_S

    def is_uncontended(self, partition: int, state: ReplicaState | None) -> bool:
        """Whether nobody else seems to be at a key. state: what this node's replica has of it in memory."""
        now_s = self._now_s()
        if (count := self._weak_accepts[partition]) != self._seen[partition]:
            self._seen[partition] = count
            self._alone_from_s[partition] = now_s + QUIET_PERIOD_S
        if now_s < self._others_until_s or now_s < self._alone_from_s[partition]:
            return False
        highest = NONE if state is None else max(state.promised, state.ballot)
        return highest == NONE or node_id_of(highest) == self._own_id


class Announcements:
    """Of the weak writes of one node."""

    def __init__(self, context: ProtocolContext, partitions: int) -> None:
        self._context = context
        self._known_until_s = [float("-inf")] * partitions

    def is_known(self, partition: int) -> bool:
        """Whether the primary knows that this node writes there; called for each weak write."""
        now_s = self._context.clock.monotonic_s()
        if now_s >= self._known_until_s[partition]:
            return False
        self._known_until_s[partition] = now_s + ANNOUNCED_S
        return True

    def make(self, partition: int, primary: int, accept: Accept, proceed: Callable[[PeerResult], None]) -> None:
        """Has the primary's replica asked before all others, who may be asked when go_on(answer) is called."""
        answers: list[PeerResult] = []

        def end(answer: PeerResult) -> None:
            answers.append(answer)
            if len(answers) == 1:
                timer.cancel()
                proceed(answer)

        def answered(_: int, answer: PeerResult) -> None:
            if type(answer) is not NoReply:
                self._known_until_s[partition] = self._context.clock.monotonic_s() + ANNOUNCED_S
            end(answer)

        timer = asyncio.get_running_loop().call_later(ANNOUNCING_S_MAX, end, NoReply(sent=True))
        self._context.transport.send(primary, accept, answered)
