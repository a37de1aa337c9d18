"""Spreading: more copies of a settled record than the majority that settled it.

A request with `w` above a majority waits for them, but its key does not: the write is decided, and the next one may
begin. A replica that holds something newer counts, for that was chosen after this record and replaced it.
"""

from __future__ import annotations

from collections.abc import Generator

from kvstore.cluster.model.changes import FORCED_READ_BACK
from kvstore.cluster.protocol.messages import Accept, Accepted, PeerResult, Refused
from kvstore.cluster.protocol.quorum import VoteCounter
from kvstore.cluster.protocol.steps import Backoff, Propose, Replies, SendRequest, Step
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record


class ExtraReplication:
    """Brings one settled record to `needed` replicas. `slots` may be looked at from outside at any moment."""

    def __init__(self, key: bytes, record: Record, *, needed: int, majority: int, votes: VoteCounter = len) -> None:
        self.key = key
        self.record = record
        self.needed = needed
        self.majority = majority
        self._votes = votes
        self.node_ids: tuple[int, ...] = ()
        """The replicas known to hold the record or a later one."""

    def run(self) -> Generator[Step, Replies, tuple[int, ...]]:
        """Ends when enough have it; until then it tries for ever."""
        attempt = 0
        while True:
            accept = Accept(self.key, self.record, NONE, yielding=self.record.weak)
            replies = yield SendRequest(accept, self.needed, grants=self.has_record, hedge=True)
            self.node_ids = tuple(node_id for node_id, reply in replies if self.has_record(reply))
            if self._votes(self.node_ids) >= self.needed:
                return self.node_ids
            if attempt:  # not late, then, but kept away by a promise: a round of its own brings it past that
                yield Propose(FORCED_READ_BACK, self.majority)
            attempt += 1
            yield Backoff(attempt)

    def has_record(self, reply: PeerResult) -> bool:
        """Whether the replica has the record on disk, or one accepted after it."""
        return type(reply) is Accepted or (type(reply) is Refused and reply.ballot > self.record.ballot)
