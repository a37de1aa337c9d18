"""The batched Paxos prepare and accept rounds that a primary sends for strong writes.

rounds.py sends one message for many keys and counts the votes. The classes here decide what each write does next:
report its outcome, send its accept, or run Paxos again on its own.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Protocol

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.coordination.rounds import Accepts, Round
from kvstore.cluster.coordination.writing.fast_path_rules import FastPathRules
from kvstore.cluster.coordination.writing.key_queue import KeyQueue
from kvstore.cluster.coordination.writing.outcomes import reply_early
from kvstore.cluster.coordination.writing.unprepared import may_have_recent_requests
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.requests import ReplicasUnavailable, Unknown, WriteOk
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    AcceptedMany,
    AcceptMany,
    ChangeOutcome,
    PeerResult,
    PrepareMany,
    PromisedMany,
)
from kvstore.cluster.protocol.prepared import PreparedBallot, PreparedBallots, RecordSummary, prepared_from
from kvstore.cluster.protocol.writes.fast_path import accept_after_promises
from kvstore.cluster.protocol.writes.proposer import Chosen
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.cluster.write_path.batch import ChangeBatch, PendingWrite


class StrongRoundOwner(Protocol):
    """The members of Primary that batched Paxos rounds use. primary.py documents these members."""

    context: ProtocolContext
    own_id: int
    prepared: PreparedBallots
    rules: FastPathRules
    queues: dict[bytes, KeyQueue | None]

    def release(self, key: bytes) -> None:
        """Start the next write that waits for this key."""

    def send_accepts(self, accepts: Accepts, targets: Sequence[int], topology: Topology) -> None:
        """Send Paxos accepts to the target replicas."""

    def continue_prepared(
        self, write: PendingWrite, prepared: PreparedBallot, node_ids: tuple[int, ...], topology: Topology
    ) -> Accept | None:
        """Continue a write after a majority of replicas has granted its Paxos prepare."""

    def run_full_paxos(self, write: PendingWrite, topology: Topology, sent: Accept | None = None) -> None:
        """Run Paxos for one write on its own, without batching it with other keys."""

    def on_decided(self, write: PendingWrite, topology: Topology, result: Chosen) -> None:
        """Finish a write that a majority has accepted."""

    def finish(self, write: PendingWrite, outcome: ChangeOutcome) -> None:
        """Finish a write with this outcome."""


class AcceptRound(Round[StrongRoundOwner]):
    """Sends the Paxos accepts (phase 2) of several strong writes in one message."""

    request: AcceptMany

    def _on_reply(self, node_id: int, reply: PeerResult) -> None:
        if node_id == self.owner.own_id and self._undecided and type(reply) is AcceptedMany:
            for position, write in enumerate(self.writes):
                if write.batch.witness is not None and position in self._undecided and position not in reply.skipped:
                    reply_early(write, self.topology, node_id, Chosen(self.request.accepts[position].record, ()))
        super()._on_reply(node_id, reply)

    def on_granted(self, positions: list[int], node_ids: tuple[int, ...]) -> None:
        """Finish the writes that a majority has accepted."""
        primary = self.owner
        accepts = self.request.accepts
        names = self.topology.names(node_ids)
        written: defaultdict[ChangeBatch, list[tuple[int, WriteOk]]] = defaultdict(list)
        copies = self.count_votes(node_ids)
        acks = len(node_ids)
        writes = self.writes
        unpromised = self.unpromised
        queues = primary.queues
        keep_prepared = primary.prepared.put
        for position in positions:
            accept = accepts[position]
            write = writes[position]
            key = accept.key
            record = accept.record
            if position not in unpromised:
                keep_prepared(key, accept.next_ballot, record)
            if queues[key] is None and copies >= write.batch.needed and type(write.change) is PutChange:
                primary.release(key)
                written[write.batch].append((write.index, WriteOk(record.version, acks, names)))
            else:
                primary.on_decided(write, self.topology, Chosen(record, node_ids))
        for batch, outcomes in written.items():
            call_safely(batch.on_outcomes, outcomes)

    def fall_back(self, position: int) -> None:
        """Retry a write in a Paxos run of its own, because a majority did not accept it as part of the batch."""
        self.owner.rules.note_other_proposer()
        self.owner.run_full_paxos(self.writes[position], self.topology, self.request.accepts[position])

    def on_timeout(self, position: int) -> None:
        """Report an unknown outcome, because the write was sent to the replicas and its deadline has passed."""
        write = self.writes[position]
        acks = len(self.granted_by(position))
        version = self.request.accepts[position].record.version
        self.owner.finish(write, Unknown(write.batch.needed, acks, (), version))


class PrepareRound(Round[StrongRoundOwner]):
    """Sends one Paxos prepare message for unconditional puts whose keys have no promise yet, such as new keys.

    Each replica replies with a short summary of its record instead of the value. A put ignores the record, unless the
    record has recent request ids, whose results the put must carry over for retries. If a write needs the record and a
    majority holds the one that this node has in memory, the write is applied to that record. Otherwise the write sends
    a prepare of its own, which fetches the values.
    """

    request: PrepareMany
    _summaries: dict[int, list[RecordSummary]]
    always_needs_record = False

    def begin(self) -> None:
        """Send the Paxos prepares, and start to collect the replies that say which record each replica holds."""
        self._summaries = {}
        super().begin()

    def _on_reply(self, node_id: int, reply: PeerResult) -> None:
        if self._undecided and type(reply) is PromisedMany and reply.summaries is not None:
            self._summaries[node_id] = reply.summaries
        super()._on_reply(node_id, reply)

    def on_granted(self, positions: list[int], node_ids: tuple[int, ...]) -> None:
        """Start the Paxos accept phase for the writes whose prepares a majority of replicas has granted."""
        replies = [self._summaries[node_id] for node_id in node_ids if node_id in self._summaries]
        accepts: Accepts = {}
        for position, next_ballot in zip(positions, self.context.ballots.next_ballots(len(positions)), strict=True):
            ballot = self.request.prepares[position].ballot
            write = self.writes[position]
            summaries = [reply[position] for reply in replies]
            if self.always_needs_record or may_have_recent_requests(summaries, ballot):
                accept = self._accept_on_own_record(position, summaries, node_ids)
            else:
                accept = accept_after_promises(write.key, write.change, ballot, next_ballot)  # type: ignore[arg-type]
            if accept is not None:
                accepts[write] = accept
        self.owner.send_accepts(accepts, self.targets, self.topology)

    def _accept_on_own_record(
        self, position: int, summaries: list[RecordSummary], node_ids: tuple[int, ...]
    ) -> Accept | None:
        """Return a write's accept if the replicas `node_ids` hold this node's record, or else continue it alone."""
        prepare = self.request.prepares[position]
        prepared = prepared_from(prepare.ballot, self.owner.prepared.own_state(prepare.key), summaries)
        if prepared is None or len(summaries) < len(node_ids):
            call_safely(self.fall_back, position)
            return None
        return self.owner.continue_prepared(self.writes[position], prepared, node_ids, self.topology)

    def fall_back(self, position: int) -> None:
        """Retry a write in a Paxos run of its own, because a majority did not grant its prepare in the batch."""
        self.owner.run_full_paxos(self.writes[position], self.topology)

    def on_timeout(self, position: int) -> None:
        """Report that a write which timed out in the Paxos prepare phase was not applied: its value was never sent."""
        write = self.writes[position]
        self.owner.finish(write, ReplicasUnavailable(write.batch.needed, len(self.granted_by(position)), ()))


class ComparingPrepareRound(PrepareRound):
    """Sends one Paxos prepare message for several writes that depend on the stored value, so each needs its record."""

    always_needs_record = True
