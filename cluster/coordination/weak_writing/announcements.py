"""Warns the primary of a partition before this node sends weak or eventual writes there.

Such writes do not go through the primary, which skips the prepare only while it sees no other writer
(fast_path_rules.py). So the first write in a partition goes to the primary's replica before any other replica.
"""

import asyncio
from collections.abc import Callable

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.protocol.messages.replication import Accept, NoReply, PeerResult

ANNOUNCEMENT_VALID_S = 2.0
"""A node warns a partition's primary before it starts to send weak writes there. After this long without a weak write,
the node must warn the primary again.
"""
ANNOUNCEMENT_TIMEOUT_S = 0.05
"""How long a node's first weak write in a partition waits for the primary's reply before it goes to the other replicas.
A healthy primary replies much sooner.
"""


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
