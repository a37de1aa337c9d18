"""The rounds that a primary sends for strong writes, and what it does with their replies.

rounds.py sends one message for many keys and counts the votes. The classes here turn the result for each key into the
next step of its write: an outcome, an accept, or a run of the full protocol for that key alone.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, cast

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.coordination.writing.batch import ChangeBatch, PendingWrite
from kvstore.cluster.coordination.writing.contention import ContentionTracker
from kvstore.cluster.coordination.writing.key_queue import KeyQueue
from kvstore.cluster.coordination.writing.rounds import Round
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.requests import ReplicasUnavailable, Unknown, WriteOk
from kvstore.cluster.protocol.fast_path import accept_after_promises
from kvstore.cluster.protocol.messages import Accept, AcceptMany, ChangeOutcome, PeerResult, PrepareMany, PromisedMany
from kvstore.cluster.protocol.prepared import PreparedBallot, PreparedBallots, RecordSummary, prepared_from
from kvstore.cluster.protocol.proposer import Chosen
from kvstore.cluster.runtime.tasks import call_safely


class Proposing(Protocol):
    """The part of a Primary that its rounds use. primary.py documents these members."""

    context: ProtocolContext
    prepared: PreparedBallots
    contention: ContentionTracker
    queues: dict[bytes, KeyQueue | None]

    def release(self, key: bytes) -> None:
        """Start the next write that waits for this key."""

    def send(self, accepts: list[Accept], writes: list[PendingWrite], asked: Sequence[int], topology: Topology) -> None:
        """Start accept rounds for these writes."""

    def go_on_prepared(
        self, write: PendingWrite, prepared: PreparedBallot, node_ids: tuple[int, ...], topology: Topology
    ) -> Accept | None:
        """Continue a write whose ballot has just been promised."""

    def run_full_paxos(self, write: PendingWrite, topology: Topology, begun: Accept | None = None) -> None:
        """Run the full protocol for one write."""

    def decided(self, write: PendingWrite, topology: Topology, end: Chosen) -> None:
        """Finish a write that a majority has accepted."""

    def end(self, write: PendingWrite, outcome: ChangeOutcome) -> None:
        """Finish a write with this outcome."""


class AcceptRound(Round[Proposing]):
    """Sends the accepts of several writes in one message."""

    request: AcceptMany

    def granted(self, places: list[int], node_ids: tuple[int, ...]) -> None:
        """Finish the writes that a majority has accepted."""
        primary = self.owner
        accepts = self.request.accepts
        names = self.topology.names(node_ids)
        written: dict[ChangeBatch, list[tuple[int, WriteOk]]] = {}
        copies = self.count(node_ids)
        for at in places:
            accept = accepts[at]
            (batch, place) = self.writes[at]
            key = accept.key
            record = accept.record
            if at not in self.unpromised:
                primary.prepared.put(key, accept.next_ballot, record)
            if primary.queues[key] is None and copies >= batch.needed and type(batch.changes[place][1]) is PutChange:
                primary.release(key)
                written.setdefault(batch, []).append((place, WriteOk(record.version, len(node_ids), names)))
            else:
                primary.decided(self.writes[at], self.topology, Chosen(record, node_ids))
        for batch, outcomes in written.items():
            call_safely(batch.on_outcomes, outcomes)

    def left(self, place: int) -> None:
        """Run the full protocol for an accept that did not reach a majority."""
        self.owner.contention.note_other_proposer()
        self.owner.run_full_paxos(self.writes[place], self.topology, self.request.accepts[place])

    def overdue(self, place: int) -> None:
        """Report an unknown outcome, because the accept was sent and its time has run out."""
        write = self.writes[place]
        votes = self.votes(place)
        version = self.request.accepts[place].record.version
        self.owner.end(write, Unknown(write[0].needed, len(votes), (), version))


class PrepareRound(Round[Proposing]):
    """The prepares of plain puts for which no ballot is prepared, as none is for a new key."""

    request: PrepareMany

    def granted(self, places: list[int], node_ids: tuple[int, ...]) -> None:
        """Send the accepts of the puts whose ballots a majority has promised."""
        next_ballots = self.context.ballots.next_ballots(len(places))
        writes = [self.writes[at] for at in places]
        accepts = []
        for at, (batch, place), next_ballot in zip(places, writes, next_ballots, strict=True):
            key, put = batch.changes[place]
            accepts.append(
                accept_after_promises(key, cast(PutChange, put), self.request.prepares[at].ballot, next_ballot)
            )
        self.owner.send(accepts, writes, self.asked, self.topology)

    def left(self, place: int) -> None:
        """Run the full protocol for a key that a majority did not promise."""
        self.owner.run_full_paxos(self.writes[place], self.topology)

    def overdue(self, place: int) -> None:
        """Report that the write was not applied, because no accept was sent."""
        write = self.writes[place]
        self.owner.end(write, ReplicasUnavailable(write[0].needed, len(self.votes(place)), ()))


class ComparingPrepareRound(PrepareRound):
    """The prepares of changes that depend on the stored value.

    Each replica replies with a summary of its record. If a majority holds the record that this node has in memory, the
    change is applied to that. Any other key falls back to a prepare of its own, which fetches the values.
    """

    _summaries: dict[int, list[RecordSummary]]

    def begin(self) -> None:
        """Send the prepares, and collect the summaries from the replies."""
        self._summaries = {}
        super().begin()

    def _answered(self, node_id: int, answer: PeerResult) -> None:
        if self._open and type(answer) is PromisedMany:
            if answer.summaries is None or len(answer.summaries) != len(self.writes):  # an older node
                answer = PromisedMany(list(range(len(self.writes))))
            else:
                self._summaries[node_id] = answer.summaries
        super()._answered(node_id, answer)

    def granted(self, places: list[int], node_ids: tuple[int, ...]) -> None:
        """Send the accepts of the keys on which these replicas agree."""
        primary = self.owner
        replies = [self._summaries[node_id] for node_id in node_ids]
        accepts: list[Accept] = []
        writes: list[PendingWrite] = []
        for at in places:
            prepare = self.request.prepares[at]
            write = self.writes[at]
            own = primary.prepared.own_state(prepare.key)
            prepared = prepared_from(prepare.ballot, own, [summaries[at] for summaries in replies])
            if prepared is None:
                call_safely(self.left, at)
            elif (accept := primary.go_on_prepared(write, prepared, node_ids, self.topology)) is not None:
                accepts.append(accept)
                writes.append(write)
        primary.send(accepts, writes, self.asked, self.topology)
