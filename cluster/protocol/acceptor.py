"""The Paxos acceptor: the only rule by which the state of a replica changes.

Lamport, "Paxos Made Simple" (2001), section 2.2: an acceptor can accept a proposal numbered n if and only if it has not
responded to a prepare request with a number greater than n. For each key:

    prepare(ballot)         is granted if ballot > promised and ballot > accepted, and sets promised
    accept(ballot, record)  is granted if ballot > accepted and ballot >= promised

Client writes, write-backs, read repair, hinted handoff and rebalancing all use the same accept. Any path that stored a
record without checking the promise could lose an acknowledged write.

This acceptor adds six rules to the textbook:

1. Next ballot. An accept can also request the promise of the proposer's next ballot, so that the next write skips the
   prepare (CASPaxos, section 2.2.1). A duplicate or relayed accept is granted again, and the reply says whether that
   promise still holds, because the replica may have promised a higher ballot since.
2. Displaced writes. A weak record that is replaced by anything other than a newer weak record is returned as
   `displaced` and stored on disk. The weak write was acknowledged, and the proposal that replaced it may still fail.
3. Yielding. While a promise is outstanding (promised > accepted), a strong proposer may be working on the key. A weak
   write with `yielding` is then refused even if its ballot is high enough, and goes through that proposer instead.
   Both choices are safe, but accepting would give the strong write an unknown outcome. So a write does not yield to a
   promise that no proposer will use (`is_contended`). If it finds no proposer, it is sent again without `yielding`.
4. GC watermark. If tombstones were purged up to a ballot (the cluster.repair.tombstone_gc package), an absent key has
   that ballot as its promise and its version. Proposals up to that ballot are refused, and weak writes up to it count
   as superseded. The watermark is not a record, and never wins over one.
5. Fencing tokens only increase. They belong to the key and not to one record (storage/fences.py), so every accept
   merges the stored tokens with the incoming ones. This includes weak writes, which carry no tokens, and duplicates,
   which may come from a replica that knows more tokens. A promise reports the tokens with the record, so every majority
   reports a token that one majority has stored. If the sender of an accept did not know all the tokens, the reply does
   not confirm its next ballot, because the sender would check its next write against too few tokens.
6. Request logs (retries.py). A record that was proposed without a prepare inherits the request ids of the record that
   it replaces, without their results. So every majority remembers a request that one majority accepted. As in rule 5,
   the next ballot is not confirmed to a sender that did not know all the request ids.

The functions here are pure: they take a state and return a new one.
"""

import msgspec

from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    PeerReply,
    Prepare,
    Promised,
    Refused,
    Unhealthy,
)
from kvstore.cluster.protocol.prepared import PREPARED_MS_MAX
from kvstore.storage.ballot import NONE, ballot_of, is_end_of_ms, unix_ms_of
from kvstore.storage.record import Record, ReplicaState, is_intent


class AcceptorDecision(msgspec.Struct, frozen=True, gc=False):
    """A Paxos acceptor's new state and its reply. The reply may be sent only after the other fields are on disk."""

    state: ReplicaState
    """The new state of the key. If nothing changed, this is the same object that was passed in."""
    reply: PeerReply
    displaced: Record | None = None
    """A weak write that the accepted record replaced. The caller must store it, so that it can be re-proposed."""


PROMISED_NEXT = Accepted(True)
NOT_PROMISED_NEXT = Accepted(False)
YIELD_MS = PREPARED_MS_MAX + 10_000
"""A weak write yields only to a promise that is less old than this. The margin allows for clocks that differ."""


class Acceptor:
    """Decides how a replica responds to a prepare or an accept. The acceptor itself has no state.

    Each rule is a small method, so that a test can break one rule at a time.
    """

    def prepare(self, state: ReplicaState, message: Prepare) -> AcceptorDecision:
        """Promise the ballot if it is above every ballot that the replica has promised or accepted for the key."""
        if message.ballot > state.promised and message.ballot > state.ballot:
            promised = ReplicaState(message.ballot, state.record, state.watermark)
            return AcceptorDecision(promised, Promised(state.record, state.watermark))
        return AcceptorDecision(state, self.refusal(state))

    def accept(self, state: ReplicaState, message: Accept) -> AcceptorDecision:
        """Accept the record if its ballot is above the stored record's ballot and not below the promised ballot."""
        record = message.record
        held = state.record
        if not self.is_well_formed(record):
            return AcceptorDecision(
                state, Unhealthy("invalid record from a peer: its version is missing or above its ballot")
            )
        if held is not None and record.ballot == held.ballot:
            return self.accept_again(state, message)
        if not self.may_accept(state, message):
            return AcceptorDecision(state, self.refusal(state))
        promised = message.next_ballot or record.ballot
        if promised < state.promised:  # noqa: PLR1730 - max() takes several times as long, on every replica of a write
            promised = state.promised
        displaced = held if held is not None and held.weak and self.displaces(held, record) else None
        if held is not None and (held.fences is not None or held.requests is not None):
            if held.fences is not None:
                record = self.with_fences_of(record, held)
            if record.requests is None or record.requests.is_partial:
                record = self.with_requests_of(record, held)
            displaced = displaced and displaced.without_fences()  # The fencing tokens stay with the key.
        if record.requests is not None and not message.next_ballot:
            # A tombstone is purged when the GC watermark passes its promise. Raise the promise, so that the purge waits
            # until the watermark has also passed the request ids in the log.
            newest_ms = max((entry.id.created_ms for entry in record.requests.entries), default=0)
            if (record.value is None or record.expires_at_ms) and newest_ms > unix_ms_of(promised):
                promised = ballot_of(newest_ms, 0, 0)
        is_promised = promised == message.next_ballot and (
            record is message.record or self.sender_knew_fences_and_requests(message, record)
        )
        reply = PROMISED_NEXT if is_promised else NOT_PROMISED_NEXT
        return AcceptorDecision(ReplicaState(promised, record), reply, displaced)

    def accept_again(self, state: ReplicaState, message: Accept) -> AcceptorDecision:
        """Confirm a Paxos accept for the record that the replica already holds.

        The duplicate may still add something: a promise for the next ballot, fencing tokens, or request ids.
        """
        assert state.record is not None, "a replica that holds the ballot has a record"
        if state.version != message.record.version:
            return AcceptorDecision(
                state, Unhealthy("invalid record from a peer: two different writes have the same ballot")
            )
        promised = max(state.promised, message.next_ballot)
        record = self.with_requests_of(self.with_fences_of(state.record, message.record), message.record)
        if promised != state.promised or record is not state.record:
            state = ReplicaState(promised, record)
        return AcceptorDecision(
            state, Accepted(promised == message.next_ballot and self.sender_knew_fences_and_requests(message, record))
        )

    def restore(self, state: ReplicaState, record: Record | None, promised: int) -> AcceptorDecision:
        """Install a record that was recovered from the other replicas after this replica lost its data.

        The usual Paxos check is not needed here, for two reasons. The replica does not vote on the key until the result
        is on disk, and `promised` is above every promise that the replica may have lost. If the replica holds a record
        with a higher ballot, that record is valid and is kept.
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
        promised = max(promised, state.promised, ballot_in(kept))
        return AcceptorDecision(
            ReplicaState(promised, kept, NONE if kept else state.watermark), Accepted(False), displaced
        )

    def refuse_below_barrier(self, state: ReplicaState, message: Accept, barrier: int) -> AcceptorDecision | None:
        """Refuse a new record that is so old that tombstone GC may already have purged a later deletion of its key.

        `barrier` is the ballot up to which tombstones may be purged. Return None if the record's ballot is higher, or
        if the replica already holds the record.
        """
        if message.record.ballot > barrier or message.record.ballot == state.ballot:
            return None
        return AcceptorDecision(
            state, self.refusal(ReplicaState(max(state.promised, barrier), state.record, state.watermark))
        )

    def may_accept(self, state: ReplicaState, message: Accept) -> bool:
        """Return True if the Paxos rule allows the accept.

        A weak write that is marked as `yielding` is also refused while a strong write of the key may be in progress.
        """
        ballot = message.record.ballot
        accepted = state.record.ballot if state.record is not None else NONE
        if message.yielding and state.promised > accepted and is_contended(state, ballot):
            return False
        return ballot > accepted and ballot >= state.promised

    def is_well_formed(self, record: Record) -> bool:
        """Return True if the record has a version that is not above its ballot, as every correct proposer ensures."""
        return NONE < record.version <= record.ballot

    def with_fences_of(self, record: Record, other: Record) -> Record:
        """Return `record` with the fencing tokens of `other` merged in, or the same object if they add nothing."""
        return record if other.fences is None else record.with_fences(other.fences)

    def with_requests_of(self, record: Record, earlier: Record) -> Record:
        """Return `record` with the request ids of the record `earlier` added, so that retries are still recognised.

        A proposer that skipped the Paxos prepare phase could not know those ids.
        """
        return record.with_inherited_requests(earlier)

    def sender_knew_fences_and_requests(self, message: Accept, record: Record) -> bool:
        """Return True if the incoming write contained all the fencing tokens and request ids of the stored `record`."""
        if record.requests is not message.record.requests and record.requests != message.record.requests:
            return False
        return record.fences is None or self.with_fences_of(message.record, record) is message.record

    def displaces(self, held: Record | None, record: Record) -> bool:
        """Return True if `held` is a weak write and `record`, which replaces it, is not a newer weak write."""
        return held is not None and held.weak and (not record.weak or held.version > record.version)

    def refusal(self, state: ReplicaState) -> Refused:
        """Build the Refused reply, which reports the replica's promise and the ballot and version of its record."""
        weak = state.record.weak if state.record is not None else state.watermark > NONE
        return Refused(state.promised, state.ballot, state.version, weak)


def is_contended(state: ReplicaState, ballot: int) -> bool:
    """Return True if a proposer may still use the key's outstanding promise when a weak write has this ballot.

    No proposer uses an old promise, the GC watermark, or the point in time that a restore has made all keys promise.
    But a key that a transaction has locked needs a proposer to unlock it, however long ago that was.
    """
    promised = state.promised
    is_recent = unix_ms_of(ballot) - unix_ms_of(promised) < YIELD_MS
    return (is_recent and promised > state.watermark and not is_end_of_ms(promised)) or is_intent(state.record)


def ballot_in(record: Record | None) -> int:
    return record.ballot if record is not None else NONE


def newest(records: list[Record | None]) -> Record | None:
    """Return the record with the highest ballot, or None if there is no record."""
    return max(records, key=ballot_in, default=None)
