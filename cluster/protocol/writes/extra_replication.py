"""Copies a committed record to more replicas than the majority that committed it.

A request with `w` above a majority waits for the extra copies, but the key's next write does not, because the record is
already committed. A replica that holds a newer record counts as a copy, since that record was chosen later and replaced
this one.
"""

from collections.abc import Generator

from kvstore.cluster.model.changes import FORCED_READ_BACK
from kvstore.cluster.protocol.messages.replication import Accept, Accepted, PeerResult, Refused
from kvstore.cluster.protocol.quorum import VoteCounter
from kvstore.cluster.protocol.steps import Backoff, Propose, Replies, SendRequest, Step
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record


class ExtraReplication:
    """Copies one committed record until `needed` replicas have it. The caller may read `node_ids` at any time."""

    def __init__(self, key: bytes, record: Record, *, needed: int, majority: int, votes: VoteCounter = len) -> None:
        self.key = key
        self.record = record
        self.needed = needed
        self.majority = majority
        self._votes = votes
        self.node_ids: tuple[int, ...] = ()
        """The replicas that are known to hold the record or a later one."""

    def run(self) -> Generator[Step, Replies, tuple[int, ...]]:
        """Send the record until enough replicas have it, and return their ids. The caller must enforce the timeout."""
        attempt = 0
        while True:
            accept = Accept(self.key, self.record, NONE, yielding=self.record.weak)
            replies = yield SendRequest(accept, self.needed, grants=self.has_record, hedge=True)
            self.node_ids = tuple(node_id for node_id, reply in replies if self.has_record(reply))
            if self._votes(self.node_ids) >= self.needed:
                return self.node_ids
            if attempt:
                # A second failure suggests that a promise blocks the replica. A new Paxos round overrides the promise.
                yield Propose(FORCED_READ_BACK, self.majority)
            attempt += 1
            yield Backoff(attempt)

    def has_record(self, reply: PeerResult) -> bool:
        return has_copy(reply, self.record)


def has_copy(reply: PeerResult, record: Record) -> bool:
    """Return True if the reply to an accept shows that the replica has the record, or one with a higher ballot."""
    return type(reply) is Accepted or (type(reply) is Refused and reply.ballot > record.ballot)
