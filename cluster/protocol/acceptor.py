"""The acceptor: the one rule by which anything ever changes a replica.

Lamport, "Paxos Made Simple" (2001), section 2.2, in its own words: an acceptor can accept a proposal numbered n
iff it has not responded to a prepare request having a number greater than n. Here, per key:

    prepare(ballot)         is granted when ballot > promised and ballot > accepted; sets promised
    accept(ballot, record)  is granted when ballot > accepted and ballot >= promised

A client's write, a read's write-back, read repair, a hint, a streamed partition: all are the same accept. There
is no other door, because each door that copied a record past a promise has lost somebody's acknowledged write.

Three additions to the textbook:

1. The next ballot. An accept may ask for the promise of the proposer's next ballot, so that its next write can
   skip prepare (CASPaxos section 2.2.1). An accept that is here already, from a relay or a duplicate, is granted
   again, and says truthfully whether that promise was given: a replica may have promised more to another since.
2. What is pushed out. A weak record that gives way to anything but a newer weak record is returned as `displaced`
   and kept aside on disk: what pushed it out may itself fail, and the weak write was acknowledged.
3. Yielding. While a promise is outstanding (promised > accepted) a strong proposer is at work on the key or has
   just been. A weak write that says `yielding` is then refused although its ballot would do, and goes through that
   proposer instead. To refuse is always safe; to accept would turn the strong write under way into an unknown.
   A weak write that finds no proposer comes again without `yielding`.

And one about keys that are not here:

4. The floor. Where a key was deleted for good up to a ballot (cluster/repair/tombstone_gc/) its absence has that ballot
as
   promise and as origin: what is as old is refused, and a weak write that is as old is superseded. A floor is no
   record: it never wins over one.

And one about fences (storage/fences.py), which are the key's and not the record's:

5. They only grow. Whatever is accepted here bears what was held before, joined with what came; also a weak write, which
   knows of none, and also the ballot that is here already, which may come back from a replica that was told more.
   A promise tells them with the record. So a fence that a majority took is told by every majority, whatever was
   written since, and by whom. An accept that knew of fewer is not told that its next ballot is promised: its
   proposer would hold the next write against those alone.

And one about request logs (retries.py):

6. A record that was proposed without a prepare inherits the requests of the record that it replaces, as unknown. So
   every majority remembers a request that a majority accepted. As with fences, an accept that knew of fewer is not
   told that its next ballot is promised.

Rules of this file: no I/O, no clock, no chance, and nothing is changed: states go in, states come out.
"""

from __future__ import annotations

import msgspec

from kvstore.cluster.protocol.messages import Accept, Accepted, PeerReply, Prepare, Promised, Refused, Unhealthy
from kvstore.storage.ballot import NONE, ballot_of, unix_ms_of
from kvstore.storage.record import Record, ReplicaState


class AcceptorDecision(msgspec.Struct, frozen=True, gc=False):
    """What the acceptor decided: the reply may be sent once `state` (and `displaced`) are on disk."""

    state: ReplicaState
    """Identical (`is`) to the state that went in when nothing changed."""
    reply: PeerReply
    displaced: Record | None = None
    """A weak record that was pushed out and must be kept aside."""


PROMISED_NEXT = Accepted(True)
NOT_PROMISED_NEXT = Accepted(False)


class Acceptor:
    """Decides; remembers nothing. Small methods, so that a test can break one rule at a time."""

    def prepare(self, state: ReplicaState, message: Prepare) -> AcceptorDecision:
        """Grants the promise when the ballot is above everything promised and accepted."""
        if message.ballot > state.promised and message.ballot > state.ballot:
            promised = ReplicaState(message.ballot, state.record, state.watermark)
            return AcceptorDecision(promised, Promised(state.record, state.watermark))
        return AcceptorDecision(state, self.refusal(state))

    def accept(self, state: ReplicaState, message: Accept) -> AcceptorDecision:
        """Grants the record when it is newer than what is here and no promise stands in its way."""
        record = message.record
        held = state.record
        if not self.is_well_formed(record):
            return AcceptorDecision(
                state, Unhealthy("a record has no ballot, or one below its origin; the sender is at fault")
            )
        if held is not None and record.ballot == held.ballot:
            return self.accept_again(state, message)
        if not self.may_accept(state, message):
            return AcceptorDecision(state, self.refusal(state))
        promised = max(state.promised, message.next_ballot or record.ballot)
        displaced = held if self.displaces(held, record) else None
        if held is not None and (held.fences is not None or held.requests is not None):
            record = self.with_requests_of(self.with_fences_of(record, held), held)
            displaced = displaced and displaced.without_fences()  # they stay here
        if record.requests is not None and not message.next_ballot:
            # A tombstone is purged when the floor passes its promise, which must not happen before it passes these ids.
            newest_ms = max((entry.id.created_ms for entry in record.requests.entries), default=0)
            if (record.value is None or record.expires_at_ms) and newest_ms > unix_ms_of(promised):
                promised = ballot_of(newest_ms, 0, 0)
        is_promised = promised == message.next_ballot and self.sender_knew_fences_and_requests(message, record)
        reply = PROMISED_NEXT if is_promised else NOT_PROMISED_NEXT
        return AcceptorDecision(ReplicaState(promised, record), reply, displaced)

    def accept_again(self, state: ReplicaState, message: Accept) -> AcceptorDecision:
        """The record is here already; the promise that rides along still counts, and so do its fences."""
        assert state.record is not None, "a ballot that is here bears a record"
        if state.version != message.record.version:
            return AcceptorDecision(
                state, Unhealthy("one ballot came with two different writes; the sender is at fault")
            )
        promised = max(state.promised, message.next_ballot)
        record = self.with_requests_of(self.with_fences_of(state.record, message.record), message.record)
        if promised != state.promised or record is not state.record:
            state = ReplicaState(promised, record)
        return AcceptorDecision(
            state, Accepted(promised == message.next_ballot and self.sender_knew_fences_and_requests(message, record))
        )

    def restore(self, state: ReplicaState, record: Record | None, promised: int) -> AcceptorDecision:
        """What a round settled that left this replica out takes the place of what it forgot.

        Not a door past the rule: until this is on disk the replica takes part in nothing for the key, and what it may
        have promised before lies below `promised`. A record of its own under a higher ballot is true, and stays.
        """
        held = state.record
        if record is None or (held is not None and held.ballot >= record.ballot):
            kept = held
            displaced = None
        else:
            kept = record
            displaced = held if self.displaces(held, record) else None
        if kept is not None and record is not None and held is not None:
            kept = (
                self.with_fences_of(self.with_fences_of(kept, held), record)
                .with_inherited_requests(held)
                .with_inherited_requests(record)
            )
        promised = max(promised, state.promised, kept.ballot if kept is not None else NONE)
        return AcceptorDecision(
            ReplicaState(promised, kept, NONE if kept else state.watermark), Accepted(False), displaced
        )

    def refuse_below_barrier(self, state: ReplicaState, message: Accept, barrier: int) -> AcceptorDecision | None:
        """The refusal of what is new and at or below a seal (cluster/replica/barriers.py); None for all else."""
        if message.record.ballot > barrier or message.record.ballot == state.ballot:
            return None
        return AcceptorDecision(
            state, self.refusal(ReplicaState(max(state.promised, barrier), state.record, state.watermark))
        )

    def may_accept(self, state: ReplicaState, message: Accept) -> bool:
        """The rule, and the courtesy of a weak write to a strong proposer."""
        ballot = message.record.ballot
        accepted = state.record.ballot if state.record is not None else NONE
        if message.yielding and state.promised > accepted:
            return False
        return ballot > accepted and ballot >= state.promised

    def is_well_formed(self, record: Record) -> bool:
        """Whether the record can have come from a proposer that keeps the rules (proposer.py)."""
        return NONE < record.version <= record.ballot

    def with_fences_of(self, record: Record, other: Record) -> Record:
        """The record with the other's fences joined to its own; itself (`is`) where they add nothing."""
        return record.with_fences(other.fences)

    def with_requests_of(self, record: Record, earlier: Record) -> Record:
        """Return the record with the logged requests that its proposer could not know (rule 6)."""
        return record.with_inherited_requests(earlier)

    def sender_knew_fences_and_requests(self, message: Accept, record: Record) -> bool:
        """Return True if the sender knew all fences and all logged requests of the record that is here now."""
        if record.requests is not message.record.requests and record.requests != message.record.requests:
            return False
        return record.fences is None or self.with_fences_of(message.record, record) is message.record

    def displaces(self, held: Record | None, record: Record) -> bool:
        """Whether accepting `record` pushes out a weak write that nothing newer and weak replaces."""
        return held is not None and held.weak and (not record.weak or held.version > record.version)

    def refusal(self, state: ReplicaState) -> Refused:
        """What the proposer must be above, and whether a weak write is superseded here."""
        weak = state.record.weak if state.record is not None else state.watermark > NONE
        return Refused(state.promised, state.ballot, state.version, weak)


def newest(records: list[Record | None]) -> Record | None:
    """The record with the highest ballot; None where nobody has one."""
    return max(records, key=lambda record: record.ballot if record is not None else NONE, default=None)
