"""The strong read: one round trip and no disk write while the replicas agree.

Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in Message-Passing Systems" (1995): a reader that finds the
newest value on a minority writes it back to a majority before it returns it, else the next reader may not find it.
Here, because a promise may forbid that write, there is a third step: the primary settles the key.

    ask     a majority tells its ballots, the nearest also its value: the same ballot everywhere is the answer
    again   otherwise all tell their records: a majority on one ballot is the answer
    write   otherwise the newest record goes to all, as an ordinary accept: once a majority has it, it is the answer
    settle  otherwise NeedsReadBack: a CASPaxos round that changes nothing

Ballots are compared, never values: equal values can come from two writes.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping

import msgspec

from kvstore.cluster.protocol.acceptor import newest
from kvstore.cluster.protocol.messages import Accept, Accepted, ReadRecord, RecordReply
from kvstore.cluster.protocol.quorum import VoteCounter
from kvstore.cluster.protocol.steps import Backoff, Replies, SendRequest
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record


class Agreed(msgspec.Struct, frozen=True, gc=False):
    """This record (None: absent) is on a majority."""

    record: Record | None
    node_ids: tuple[int, ...]
    """The replicas that answered: at least as many as were asked for, the majority that holds it among them."""


class NeedsReadBack(msgspec.Struct, frozen=True, gc=False):
    """A promise stands in the way of the write-back."""


Steps = Generator[SendRequest | Backoff, Replies, Agreed | NeedsReadBack]


class StrongRead:
    """One read of one key."""

    def __init__(
        self, key: bytes, *, majority: int, needed: int, first: tuple[int, ...], votes: VoteCounter = len
    ) -> None:
        """first: whom to ask first, nearest in front; at least `needed` of the key's replicas."""
        self.key = key
        self.majority = majority
        self.needed = needed
        self.first = first
        self._votes = votes
        self.held: dict[int, Record | None] = {}
        """What each replica that answered in the last round holds; a value may have been left out."""

    def run(self) -> Steps:
        """The whole conversation."""
        nearest = self.first[0]
        replies = yield SendRequest(
            ReadRecord(self.key, value=False), self.needed, self.first, value_from=nearest, hedge=True
        )
        held = self._store_records(replies)
        agreed = self._agreement(held)
        if agreed is not None and nearest in held and _ballot(held[nearest]) == _ballot(agreed.record):
            return agreed
        attempt = 0
        while True:
            replies = yield SendRequest(ReadRecord(self.key, value=True), self.needed, linger=True)
            held = self._store_records(replies)
            if self._votes(held) >= self.needed:
                agreed = self._agreement(held)
                return agreed if agreed is not None else (yield from self.write_back(held))
            attempt += 1
            yield Backoff(attempt)

    def write_back(self, held: dict[int, Record | None]) -> Generator[SendRequest, Replies, Agreed | NeedsReadBack]:
        """Puts the newest record on a majority before it is returned."""
        record = newest(list(held.values()))
        assert record is not None, "replicas that all hold nothing agree"
        # A weak record steps back where a strong proposer is at work: taken past its promise, it would leave that
        # proposer's write unknown. Settling then queues behind it.
        replies = yield SendRequest(Accept(self.key, record, NONE, yielding=record.weak), self.majority)
        accepted: dict[int, Record | None] = {node_id: record for node_id, reply in replies if type(reply) is Accepted}
        self.held = held | accepted
        return Agreed(record, tuple(self.held)) if self._votes(accepted) >= self.majority else NeedsReadBack()

    def _store_records(self, replies: Replies) -> dict[int, Record | None]:
        """The records by slot; a digest's value is missing, which _agreement() makes up for."""
        self.held = {node_id: reply.record for node_id, reply in replies if type(reply) is RecordReply}
        return self.held

    def _agreement(self, held: dict[int, Record | None]) -> Agreed | None:
        """The ballot that a majority shares, if `needed` replicas have answered."""
        if self._votes(held) < self.needed:
            return None
        ballot = shared_ballot(
            {node_id: _ballot(record) for node_id, record in held.items()}, self.majority, self._votes
        )
        if ballot is None:
            return None
        same = [record for record in held.values() if _ballot(record) == ballot]
        # The value, where one sent it; a tombstone has none, and then any of them will do.
        record = max(same, key=lambda record: record is not None and record.value is not None)
        return Agreed(record, tuple(held))


class NewestRecord(msgspec.Struct, frozen=True, gc=False):
    """The newest record among those that answered."""

    record: Record | None
    node_ids: tuple[int, ...]


class WeakRead:
    """One weak or eventual read: the newest of what `needed` replicas hold, and no promise beyond that."""

    def __init__(self, key: bytes, *, needed: int, first: tuple[int, ...], votes: VoteCounter = len) -> None:
        """first: whom to ask before anybody else."""
        self.key = key
        self.needed = needed
        self.first = first
        self._votes = votes
        self.held: dict[int, Record | None] = {}

    def run(self) -> Generator[SendRequest | Backoff, Replies, NewestRecord]:
        """The whole conversation."""
        replies = yield SendRequest(ReadRecord(self.key, value=True), self.needed, self.first, hedge=True)
        attempt = 0
        while True:
            self.held = held = {node_id: reply.record for node_id, reply in replies if type(reply) is RecordReply}
            if self._votes(held) >= self.needed:
                return NewestRecord(newest(list(held.values())), tuple(held))
            if attempt:
                yield Backoff(attempt)
            attempt += 1
            replies = yield SendRequest(ReadRecord(self.key, value=True), self.needed)


def shared_ballot(ballots: Mapping[int, int], majority: int, votes: VoteCounter) -> int | None:
    """Of these ballots, by slot, the one that a majority holds; None where there is none."""
    for ballot in ballots.values():
        if votes([node_id for node_id in ballots if ballots[node_id] == ballot]) >= majority:
            return ballot
    return None


def _ballot(record: Record | None) -> int:
    return record.ballot if record is not None else NONE
