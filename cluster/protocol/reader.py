"""The protocols for strong and weak reads. If the replicas agree, a strong read needs one round trip and no disk write.

The strong read follows Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in Message-Passing Systems" (1995). A reader
that finds the newest value on only a minority writes it back to a majority before returning it, because the next reader
could otherwise miss the value. A Paxos promise can forbid that write, so there is one more step:

1. Read the ballots of a majority, and the value of the nearest replica. If the ballots are equal, return the value.
2. Read the full records of all replicas. If a majority has the same ballot, return that record.
3. Send the newest record to all replicas as an ordinary accept. If a majority accepts it, return that record.
4. Return NeedsReadBack. The key's primary then runs a CASPaxos round that changes nothing.

Reads compare ballots and never values, because two different writes can have equal values.

A majority can agree on a record that lacks an acknowledged weak write (overlap.py). A strong read therefore returns it
only if R replicas have shown nothing newer. Otherwise it takes step 4, and then merges a write that is still missing.
"""

from collections.abc import Generator, Mapping
from dataclasses import KW_ONLY, dataclass, field
from functools import partial

import msgspec

from kvstore.cluster.protocol.acceptor import ballot_in, newest
from kvstore.cluster.protocol.messages.replication import Accept, Accepted, ReadRecord, RecordReply
from kvstore.cluster.protocol.overlap import newest_lacking
from kvstore.cluster.protocol.quorum import VoteCounter
from kvstore.cluster.protocol.steps import Backoff, Replies, SendRequest
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record


class Agreed(msgspec.Struct, frozen=True, gc=False):
    """The result of a strong read: a majority of replicas holds `record`. None means that the key is absent."""

    record: Record | None
    node_ids: tuple[int, ...]
    """The replicas that replied. There are at least `needed` of them, including the majority that holds the record."""


class NeedsReadBack(msgspec.Struct, frozen=True, gc=False):
    """Reports that a strong read could not get a majority to agree, so the key's primary must run a Paxos round."""


Steps = Generator[SendRequest | Backoff, Replies, Agreed | NeedsReadBack]


@dataclass(eq=False)
class _Read:
    key: bytes
    _: KW_ONLY
    needed: int
    first: tuple[int, ...]
    """At least `needed` replicas to try first, starting with the nearest."""
    votes: VoteCounter = len
    held: dict[int, Record | None] = field(init=False, default_factory=dict)
    """The record of each replica that replied in the latest round, by node id. Values may have been left out."""
    replies: dict[int, RecordReply] = field(init=False, default_factory=dict)
    """The replies to the latest read request, by node id."""

    def _store_records(self, replies: Replies) -> dict[int, Record | None]:
        """Store the records from the replies in `held`, and return them."""
        self.replies = {node_id: reply for node_id, reply in replies if type(reply) is RecordReply}
        self.held = {node_id: reply.record for node_id, reply in self.replies.items()}
        return self.held


@dataclass(eq=False, kw_only=True)
class StrongRead(_Read):
    majority: int
    wants_deferred: bool = False
    """True if the read must find deferred writes too (overlap.py)."""

    def run(self) -> Steps:
        """Run the strong read as a generator that yields the requests to send.

        Return the record that a majority holds, or NeedsReadBack if the key's primary must decide.
        """
        nearest = self.first[0]
        read = partial(ReadRecord, self.key, wants_deferred=self.wants_deferred)
        replies = yield SendRequest(read(value=False), self.needed, self.first, value_from=nearest, hedge=True)
        held = self._store_records(replies)
        agreed = self._agreement(held)
        has_value = agreed is not None and nearest in held and ballot_in(held[nearest]) == ballot_in(agreed.record)
        if agreed is not None and has_value and self.is_current(agreed.record):
            return agreed
        attempt = 0
        while True:
            replies = yield SendRequest(read(value=True), self.needed, linger=True)
            held = self._store_records(replies)
            if self.votes(held) >= self.needed:
                result = self._agreement(held) or (yield from self.write_back(held))
                return result if isinstance(result, Agreed) and self.is_current(result.record) else NeedsReadBack()
            attempt += 1
            yield Backoff(attempt)

    def is_current(self, record: Record | None) -> bool:
        """Return True if `needed` replicas have shown nothing that is newer than this committed record.

        A higher ballot counts as newer, because it may belong to a merge that was committed after the others replied.
        """
        ballot = ballot_in(record)
        node_ids = [node_id for node_id in self._reflected_by(record) if ballot_in(self.held[node_id]) <= ballot]
        return self.votes(node_ids) >= self.needed

    def write_to_merge(self, committed: Record | None) -> Record | None:
        """Return the weak write that must be merged before the read may end, given the result of its read-back."""
        if self.votes(self._reflected_by(committed)) >= self.needed:
            return None
        return newest_lacking(committed, self.replies.values())

    def _reflected_by(self, record: Record | None) -> list[int]:
        return [node_id for node_id, reply in self.replies.items() if newest_lacking(record, (reply,)) is None]

    def write_back(self, held: dict[int, Record | None]) -> Generator[SendRequest, Replies, Agreed | NeedsReadBack]:
        """Write the newest record to a majority of replicas, so that no later read can return an older one."""
        record = newest(list(held.values()))
        assert record is not None, "replicas that all hold nothing agree"
        # A weak record yields to a strong write in progress, which would otherwise end with an unknown outcome. The
        # read then falls back to a ReadBack, which queues behind that write.
        replies = yield SendRequest(Accept(self.key, record, NONE, yielding=record.weak), self.majority)
        accepted: dict[int, Record | None] = {node_id: record for node_id, reply in replies if type(reply) is Accepted}
        self.held = held | accepted
        return Agreed(record, tuple(self.held)) if self.votes(accepted) >= self.majority else NeedsReadBack()

    def _agreement(self, held: dict[int, Record | None]) -> Agreed | None:
        """Return the record whose ballot a majority holds, or None if there is none or fewer than `needed` replied."""
        if self.votes(held) < self.needed:
            return None
        ballots = {node_id: ballot_in(record) for node_id, record in held.items()}
        ballot = shared_ballot(ballots, self.majority, self.votes)
        if ballot is None:
            return None
        same = [record for record in held.values() if ballot_in(record) == ballot]
        # Prefer the reply that includes the value. A tombstone has no value, so any reply will do for it.
        record = max(same, key=lambda record: record is not None and record.value is not None)
        return Agreed(record, tuple(held))


class NewestRecord(msgspec.Struct, frozen=True, gc=False):
    """The result of a weak read: the newest record among the replicas that replied."""

    record: Record | None
    node_ids: tuple[int, ...]
    lacking: Record | None = None
    """A weak write that a replica has shown and that `record` may lack. The read must return it if so."""


class WeakRead(_Read):
    """Runs one weak or eventual read, which returns the newest record among `needed` replicas."""

    def run(self) -> Generator[SendRequest | Backoff, Replies, NewestRecord]:
        """Yield the read requests to send, and return the newest record once enough replicas have replied."""
        read = ReadRecord(self.key, value=True, is_only_replica=self.needed == 1, wants_deferred=True)
        replies = yield SendRequest(read, self.needed, self.first, hedge=True)
        attempt = 0
        while True:
            held = self._store_records(replies)
            if self.votes(held) >= self.needed:
                record = newest(list(held.values()))
                return NewestRecord(record, tuple(held), newest_lacking(record, self.replies.values()))
            if attempt:
                yield Backoff(attempt)
            attempt += 1
            replies = yield SendRequest(read, self.needed)


def shared_ballot(ballots: Mapping[int, int], majority: int, votes: VoteCounter) -> int | None:
    """Return the ballot that a majority of replicas holds, or None. `ballots` maps node ids to ballots."""
    for ballot in ballots.values():
        if votes([node_id for node_id in ballots if ballots[node_id] == ballot]) >= majority:
            return ballot
    return None
