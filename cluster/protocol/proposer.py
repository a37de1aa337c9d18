"""The proposer: CASPaxos on one key, as a conversation.

Rystsov, "CASPaxos" (2018), section 2.2. `run()` is a generator: it yields what to ask of the replicas and is sent
the answers; it never waits, sends or looks at a clock itself (cluster/coordination/driver.py does).

    prepare   a ballot to all; a majority promises and tells its records
    choose    the newest record goes through the change
    accept    the result to all; a majority has it: it is chosen

What must not be lost between these lines, each found the hard way by somebody:

* A ballot is spent once an accept bears it. The next attempt takes another, whatever became of this one.
* Once an accept was sent, refusals and silence prove nothing: a copy may have been accepted, relayed and
  overwritten. The retry that meets its own origin proposes it again. The retry that meets another's write under a
  newer ballot than its own accept is Uncertain: that write may have replaced ours. But a majority that promised and
  holds nothing as new as our accept never took it, and never will: the retry goes on, under the same origin, for a
  replica outside that majority may have it and hand it to somebody else.
* A condition that fails is reported only when what it saw is on a majority.
* A ballot is above the origin it carries, so an origin only grows along the history of a key. (A weak write that is
  merged under an older ballot would let the next strong write have an older origin than the one it replaces, and
  the weak write, kept aside elsewhere too, would come back over it.)
* Where a key was deleted for good, its absence has the floor as its origin: a weak write as old is superseded by it,
  and a retry whose accept was as old is Uncertain, for it may have been chosen, deleted and forgotten.
* An expired value is absent, and before anybody is told so its tombstone is on a majority: a clock that is behind would
  show the value again. The tombstone keeps the origin of the value, for it is what became of that write: under an
  origin of its own it would supersede weak writes that are newer than the value, and that nobody deleted.
* Fences are the key's, and any replica of the majority may be the one that was told of the highest: what is proposed
  bears those of all that promised, whichever of them has the newest record. Ballots alone don't say that replicas
  agree on them: before a write is refused for what was seen, the fences are on a majority, too. Nor does it suffice
  that a majority shows them: a replica takes fences under a ballot that it holds past any promise, and who was promised
  before was not told. So they count where all that promise tell them, or where an accept of ours bore them.
* A reader's fence (Settle.fence) is no write: the record is proposed once more, with the fence, under its own origin.
  What comes of it is known by its ballot alone, and an attempt that fails has only closed the door to earlier holders.
* What an edit writes follows from what was there, and one origin must not name two values: a retry that meets anything
  but its own write, or what that was made of, is Uncertain. The steps of a transaction need none of this care, for
  twice is once to them: nothing is said of one that has not ended.
* A write with a request id is recognised by the key's log, not by its origin, so it is simply tried again (retries.py).
* A prepared ballot (promised with the last accept) is used only while this node's own replica still shows that
  promise and that record; see prepared.py.
"""

from __future__ import annotations

from collections.abc import Callable, Generator

import msgspec

from kvstore.cluster.model.changes import LOWEST_BALLOT, Compute, Merge, PutChange, ReadBack, is_unconditional_put
from kvstore.cluster.model.intents import TransactionStep, WriteIntent
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.protocol import retries
from kvstore.cluster.protocol.acceptor import newest
from kvstore.cluster.protocol.messages import (
    Accept,
    Accepted,
    Change,
    PeerReply,
    Prepare,
    Promised,
    ReadRecord,
    RecordReply,
    Refused,
)
from kvstore.cluster.protocol.prepared import PreparedBallot, PreparedBallots
from kvstore.cluster.protocol.quorum import VoteCounter
from kvstore.cluster.protocol.steps import Backoff, Replies, SendRequest
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, is_intent


class Chosen(msgspec.Struct, frozen=True, gc=False):
    """The change's record is on a majority."""

    record: Record
    node_ids: tuple[int, ...]
    """The replicas known to have it on disk."""
    base: Record | None = None
    """What the change was applied to, where it had a conversation of its own."""


class ChangeRejected(msgspec.Struct, frozen=True, gc=False):
    """The change does not apply to this record, which is on a majority; of an expired value to its tombstone."""

    record: Record | None
    node_ids: tuple[int, ...]


class Uncertain(msgspec.Struct, frozen=True, gc=False):
    """The change may be applied, now or later, under this origin."""

    version: int
    node_ids: tuple[int, ...]
    is_id_reused: bool = False
    """True if the change was never proposed, because the key's log has its request id for a different operation."""


Steps = Generator[SendRequest | Backoff, Replies, Chosen | ChangeRejected | Uncertain]
_FAST_PATH_CHANGES = PutChange | Compute | TransactionStep


def _no_clock() -> int:
    return 0


class Proposer:
    """Carries one change through; used once. `sent` may be looked at from outside at any moment."""

    def __init__(
        self,
        key: bytes,
        change: Change | Compute,
        *,
        majority: int,
        new_ballot: Callable[[int], int],
        prepared: PreparedBallots,
        now_ms: Callable[[], int] = _no_clock,
        clock_offset_max_ms: int = 0,
        votes: VoteCounter = len,
        above: int = NONE,
        watermark: Callable[[], int] = lambda: NONE,
    ) -> None:
        """tick(above) gives a new ballot above that one; now_ms() this node's time, and without one nothing expires.

        clock_offset_max_ms: how far the clock of who asks for the change may be ahead of ours; it is not believed more.
        above: every ballot is higher than this. floor() is the ballot up to which tombstones may have been purged.
        """
        self.key = key
        self.change = change
        self.majority = majority
        self._votes = votes
        self._new_ballot = new_ballot
        self._prepared = prepared
        self._now_ms = now_ms
        self._clock_offset_max_ms = clock_offset_max_ms
        self._above = change.record.version if isinstance(change, Merge) else above
        self._request_id = retries.request_id_of(change)
        self._partition_watermark = watermark
        self.may_be_applied = False
        """True once an accept has carried the change, or the log has shown an earlier attempt of it."""
        self.sent: int | None = None
        """The origin of our value once an accept bears it: from here on nobody may say `not applied`."""
        self._sent_under = NONE
        """The lowest ballot of our accepts that may have been chosen."""
        self._sent_base: Record | None = None
        self._is_idempotent = isinstance(change, TransactionStep) or self._request_id is not None
        self._watermark = NONE
        """Up to here the key may have been deleted for good, as those say that promised the last ballot."""
        self.promised = self.accepted = 0
        """How many replicas granted the last prepare, and the last accept."""

    def resume(self, accept: Accept) -> Steps:
        """The whole conversation from where straight_accept() has begun it.

        It asks for that accept once more: who has it says so, and it is one accept all the same.
        """
        self.may_be_applied = self._request_id is not None
        if not self._is_idempotent:
            self.sent = accept.record.version
            self._sent_under = accept.record.ballot
        result = yield from self._send_accept(accept, is_new=True)
        if result is not None:
            return result
        yield Backoff(1)
        return (yield from self.run())

    def run(self, just_promised: tuple[int, ...] = ()) -> Steps:
        """Run the whole conversation.

        just_promised: the replicas that promised the key's prepared ballot for this very change, and hold its base.
        """
        attempt = 0
        base: Record | None
        agreed: tuple[int, ...]
        while True:
            prepared = self._prepared.take(self.key)
            just_promised = () if attempt else just_promised
            if prepared is not None and prepared.ballot > self._above and not self._must_accept:
                # one round trip less
                ballot = prepared.ballot
                base = prepared.base
                agreed = just_promised
                self._watermark = prepared.watermark
            else:
                ballot = self._new_ballot(self._above)
                replies = yield SendRequest(Prepare(self.key, ballot), self.majority)
                promises = self._promises(replies)
                self.promised = self._votes([node_id for node_id, _ in promises])
                if self.promised < self.majority:
                    attempt += 1
                    yield Backoff(attempt)
                    continue
                base = self.with_all_fences_and_requests(newest([record for _, record in promises]), promises)
                agreed = self._agreed(promises, base)
            if self.is_uncertain(base):
                return Uncertain(self.sent or NONE, ())
            reported = base
            base = self.with_reader_fence(self.with_expiry_applied(base), ballot)
            if isinstance(step := self._apply_once(base, ballot), retries.RequestStatus):
                return Uncertain(
                    NONE, (), is_id_reused=step is retries.RequestStatus.REUSED and not self.may_be_applied
                )
            base, record = step
            is_changed = base is not reported or self.may_be_applied
            if is_changed or self.sent is not None:
                # Nobody has this tombstone, mark or log yet, or an earlier accept of ours may be on a minority. Only a
                # newer record on a majority rules that out.
                agreed = ()
            if self.sent is not None and record is None and base is None:
                return Uncertain(self.sent, ())
            must_accept = self._must_accept and base is not None
            is_prepared = prepared is not None and ballot == prepared.ballot
            may_read = (
                not (must_accept or is_changed) and self.sent is None and self.can_confirm_by_read(base, is_prepared)
            )
            if record is None and not agreed and may_read:
                agreed = yield from self._confirm_by_read(base)
            if record is None and agreed and not must_accept:
                self._keep_unused_ballot(ballot, base)
                return ChangeRejected(base, agreed)
            if record is None and base is None and is_prepared:
                continue  # The key may exist by now. An absence cannot be proposed again, so a prepare has to show.
            result = yield from self._accept(ballot, base, record)
            if result is not None:
                return result
            attempt += 1
            yield Backoff(attempt)

    def _accept(
        self, ballot: int, base: Record | None, record: Record | None
    ) -> Generator[SendRequest, Replies, Chosen | ChangeRejected | Uncertain | None]:
        """Proposes `record`, or `base` once more where the change does not apply. None: try again."""
        proposal = record
        if proposal is None:
            assert base is not None, "an absent key is agreed on by every majority"
            proposal = base.with_ballot(ballot, base.weak)
        elif not self._is_idempotent:
            if not self.is_own(base):  # else an earlier accept of ours may have been chosen, and nothing rules it out
                self._sent_under = ballot
                self._sent_base = base
            self.sent = proposal.version
        self.may_be_applied |= record is not None and self._request_id is not None
        # After a merge comes the next weak write, if anything: a promise would stand in its way.
        next_ballot = NONE if isinstance(self.change, Merge) else self._new_ballot(ballot)
        return (yield from self._send_accept(Accept(self.key, proposal, next_ballot), record is not None))

    def _send_accept(
        self, accept: Accept, is_new: bool
    ) -> Generator[SendRequest, Replies, Chosen | ChangeRejected | None]:
        """is_new: whether it bears the change, and not what was there."""
        replies = yield SendRequest(accept, self.majority)
        node_ids = tuple(node_id for node_id, reply in replies if type(reply) is Accepted)
        self.accepted = self._votes(node_ids)
        if self.accepted < self.majority:
            self.note_failed_accept(replies)
            return None
        promising = [node_id for node_id, reply in replies if type(reply) is Accepted and reply.promised_next]
        if self._votes(promising) >= self.majority:
            self._prepared.put(self.key, accept.next_ballot, accept.record)
        return Chosen(accept.record, node_ids, self._sent_base) if is_new else ChangeRejected(accept.record, node_ids)

    def note_failed_accept(self, replies: Replies) -> None:
        """No majority took it: aim higher. Whatever the refusals say, our value may be somewhere."""
        self._note_higher_ballots(replies)

    def is_uncertain(self, base: Record | None) -> bool:
        """A retry that meets another's newer write can't know what became of its own.

        Nor can one that meets a floor: its own may have been deleted, and all of that purged. A merge may be applied
        again: its origin makes the second time do nothing.
        """
        if self.sent is None or isinstance(self.change, Merge) or self.is_own(base):
            return False
        if isinstance(self.change, AtomicOperation) and _write_of(self.with_expiry_applied(base)) != _write_of(
            self._sent_base
        ):
            return True
        return _ballot(base) > self._sent_under or self._watermark >= self._sent_under

    def is_purged(self, base: Record | None) -> bool:
        """Whether a merge comes too late: all that was as old is purged. A floor never stands against a record."""
        return base is None and isinstance(self.change, Merge) and self.change.record.version <= self._watermark

    def with_expiry_applied(self, base: Record | None) -> Record | None:
        """The tombstone of a base that has expired: by our clock, or by that of who asks, if that is ahead.

        A merge does not mind: it compares writes, and tells nobody of a value.
        """
        if base is None or not base.expires_at_ms or isinstance(self.change, Merge):
            return base
        own_ms = self._now_ms()
        now_ms = max(own_ms, min(self.change.now_ms, own_ms + self._clock_offset_max_ms))
        return base.as_tombstone() if base.is_expired(now_ms) else base

    @property
    def _must_accept(self) -> bool:
        """Whether a replica is to be brought along that has promised more: a ballot from before would be below that."""
        return isinstance(self.change, ReadBack) and self.change.force_accept

    def with_reader_fence(self, base: Record | None, ballot: int) -> Record | None:
        """The base bearing the fence of who reads it; itself (`is`) where it does, or nobody's is to be remembered."""
        return (
            self.change.with_reader_fence(base, ballot, self._watermark) if isinstance(self.change, ReadBack) else base
        )

    def can_confirm_by_read(self, base: Record | None, is_prepared: bool) -> bool:
        """Whether a majority that shows this base has it settled: its fences only where an accept of ours bore them."""
        return is_prepared or base is None or base.fences is None

    def is_own(self, base: Record | None) -> bool:
        """Whether an earlier attempt of this very change was adopted."""
        return self.sent is not None and base is not None and base.version == self.sent

    def _repropose_own(self, base: Record | None, ballot: int) -> Record | None:
        return base.with_ballot(ballot, base.weak) if base is not None and self.is_own(base) else None

    def _apply(self, base: Record | None, ballot: int) -> Record | None:
        """What the change makes of the base; under the origin that it had before, if it was sent before."""
        if base is None:
            base = _stand_in_for_absence(self.change, ballot, self._watermark)
        record = None if self.is_purged(base) else self.change.apply(base, ballot)
        record = record and retries.with_request_log(self.change, base, record)
        if record is None or self.sent is None or isinstance(self.change, Merge):  # a merge chooses its own origin
            return record
        return msgspec.structs.replace(record, version=self.sent)

    def _apply_once(
        self, base: Record | None, ballot: int
    ) -> tuple[Record | None, Record | None] | retries.RequestStatus:
        """Return the base to settle and the record to propose, or the status that forbids to apply the request."""
        if self._request_id is None:
            return base, self._repropose_own(base, ballot) or self._apply(base, ballot)
        assert isinstance(self.change, PutChange | AtomicOperation)
        status = retries.look_up(base, self._request_id, max(self._watermark, self._partition_watermark()))
        if status is retries.RequestStatus.UNKNOWN or status is retries.RequestStatus.REUSED:
            return status
        if status is not retries.RequestStatus.NEW:
            self.may_be_applied = True
            return base, None
        record = self._apply(base, ballot)
        if record is not None or is_intent(base):
            return base, record
        return retries.with_logged_refusal(
            self.change, base or Record(ballot, max(self._watermark, LOWEST_BALLOT), False, None)
        ), None

    def _confirm_by_read(self, base: Record | None) -> Generator[SendRequest, Replies, tuple[int, ...]]:
        """Before a refusal out of a prepared ballot: is `base` on a majority now?

        A read costs no disk write, so it comes before proposing the same record again. Gives the replicas that
        agree, or nothing.
        """
        replies = yield SendRequest(ReadRecord(self.key, value=False), self.majority)
        held = [(node_id, reply.record) for node_id, reply in replies if type(reply) is RecordReply]
        agreed = tuple(node_id for node_id, record in held if self.is_same(record, base))
        return agreed if self._votes(agreed) >= self.majority else ()

    def _keep_unused_ballot(self, ballot: int, base: Record | None) -> None:
        """A ballot that a majority has promised, and no accept has borne, serves the next change."""
        if base is not None:
            self._prepared.put(self.key, ballot, base)

    def _promises(self, replies: Replies) -> list[tuple[int, Record | None]]:
        self._note_higher_ballots(replies)
        promised = [(node_id, reply) for node_id, reply in replies if type(reply) is Promised]
        self._watermark = max((reply.watermark for _, reply in promised), default=NONE)
        return [(node_id, reply.record) for node_id, reply in promised]

    def _note_higher_ballots(self, replies: Replies) -> None:
        for _, reply in replies:
            if type(reply) is Refused and reply.highest > self._above:
                self._above = reply.highest

    def with_all_fences_and_requests(
        self, base: Record | None, promises: list[tuple[int, Record | None]]
    ) -> Record | None:
        """Return the newest record with the fences and logged requests of all; itself (`is`) if they add nothing."""
        if base is None:
            return None
        for _, record in promises:
            if record is not None and record is not base:
                base = base.with_fences(record.fences).with_inherited_requests(record)
        return base

    def is_same(self, record: Record | None, base: Record | None) -> bool:
        """Whether a replica that holds the one holds the other: the same write, under the same ballot and fences."""
        if record is None or base is None:
            return record is base
        return record.ballot == base.ballot and record.fences == base.fences and record.requests == base.requests

    def _agreed(self, promises: list[tuple[int, Record | None]], base: Record | None) -> tuple[int, ...]:
        """The promising replicas, if all hold this very record; else nothing."""
        agree = all(self.is_same(record, base) for _, record in promises)
        return tuple(node_id for node_id, _ in promises) if agree else ()


def fast_path_accept(key: bytes, change: Change | Compute, prepared: PreparedBallot, next_ballot: int) -> Accept | None:
    """What run() would ask for first where nothing stands in the way of a prepared ballot; None where something may.

    Whoever sends it has spent the ballot, and goes on with carry_on() unless a majority grants it.
    """
    base = prepared.base
    if not isinstance(change, _FAST_PATH_CHANGES):
        return None
    if base is None:
        base = _stand_in_for_absence(change, prepared.ballot, prepared.watermark)
    elif base.expires_at_ms and not is_unconditional_put(change):
        return None  # whether it has expired is for run() to say
    request_id = retries.request_id_of(change)
    if (
        request_id is not None
        and retries.look_up(base, request_id, prepared.watermark) is not retries.RequestStatus.NEW
    ):
        return None
    record = change.apply(base, prepared.ballot)
    return None if record is None else Accept(key, retries.with_request_log(change, base, record), next_ballot)


def is_plain_promise(reply: PeerReply) -> bool:
    """Whether it promises, and what is there bears no fences: a plain put then makes the same of it as of nothing.

    Fences would stay there all the same (acceptor.py, 5), but the record would not be what was proposed.
    """
    return type(reply) is Promised and (reply.record is None or reply.record.fences is None)


def accept_after_promises(key: bytes, put: PutChange, ballot: int, next_ballot: int) -> Accept:
    """What run() would ask a plain put to be accepted with, once a majority has given plain promises of this ballot.

    Whoever sends it has spent the ballot, and goes on with carry_on() unless a majority grants it.
    """
    record = put.apply(None, ballot)
    assert record is not None, "a plain put has no condition and no fence"
    return Accept(
        key, record if put.request_id is None else retries.unprepared_record(put.request_id, record), next_ballot
    )


def _stand_in_for_absence(change: Change | Compute, ballot: int, watermark: int) -> Record | None:
    """Return the tombstone that a write of an absent key is applied to. Settle.marked explains its origin."""
    return (
        Record(ballot, max(watermark, LOWEST_BALLOT), False, None)
        if isinstance(change, PutChange | AtomicOperation | WriteIntent)
        else None
    )


def _ballot(record: Record | None) -> int:
    return record.ballot if record is not None else NONE


def _write_of(record: Record | None) -> tuple[int, bytes | None] | None:
    return None if record is None else (record.version, record.value)
