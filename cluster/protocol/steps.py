"""The I/O steps that a read or write algorithm can ask for.

Each algorithm is a generator that does no I/O itself. A driver performs each step that the generator yields, and sends
the result back into the generator:

    SendRequest   Send a request to replicas. The result is their replies.
    Backoff       Wait before the next attempt. The result is empty.
    Propose       Send a change to the key's primary, which proposes it with Paxos. The result is the outcome.
"""

from collections.abc import Callable
from typing import final

import msgspec

from kvstore.cluster.protocol.messages.replication import Change, PeerResult, ReplicaRequest, StoreDeferred

Replies = list[tuple[int, PeerResult]]
"""The replies to one request as (node id, reply) pairs, in order of arrival."""


@final
class SendRequest(msgspec.Struct, frozen=True, gc=False):
    """Sends a request to replicas, and waits until `needed` of them have granted it or that has become impossible."""

    request: ReplicaRequest | StoreDeferred
    needed: int
    node_ids: tuple[int, ...] | None = None
    """The replicas to send the request to, or None for all replicas of the key."""
    value_from: int | None = None
    """For a read without values: the id of the one replica that should send the value anyway."""
    grants: Callable[[PeerResult], bool] | None = None
    """Returns True for a reply that counts towards the quorum. By default, replies of the request's `reply_type` count.
    """
    hedge: bool = False
    """True to stop waiting after a short delay even without a quorum, so that other replicas can be tried."""
    linger: bool = False
    """True to wait briefly for the remaining replies after the quorum is reached."""
    wait_for_all: bool = False
    """True to wait for the remaining replies even when a quorum is impossible. A write can be restarted only if every
    replica reports that it did not accept the write.
    """


@final
class Backoff(msgspec.Struct, frozen=True, gc=False):
    """Waits before the next attempt. The delay grows with the number of the attempt."""

    attempt: int


@final
class Propose(msgspec.Struct, frozen=True, gc=False):
    """Sends a change to the key's primary, which proposes it with Paxos, and waits for the outcome."""

    change: Change
    needed: int


Step = SendRequest | Backoff | Propose
