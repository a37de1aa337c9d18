"""The CASPaxos proposer, which applies one change to one key.

See Rystsov, "CASPaxos" (2018), section 2.2. `run()` is a generator that yields requests and receives the replies. The
driver (cluster/coordination/driver.py) does all the sending and waiting.

1. Prepare: send a ballot to all replicas. A majority promises the ballot and reports its records.
2. Apply the change to the newest of those records.
3. Accept: send the result to all replicas. Once a majority has accepted the record, it is chosen.

Correctness depends on these invariants:

- A ballot is used for only one accept. The next attempt takes a new ballot, whatever happened to the previous one.
- After an accept was sent, refusals and timeouts prove nothing, because a copy may have been accepted, relayed and
  overwritten. A retry that finds its own version proposes that record again. A retry that finds another write with a
  higher ballot than its own accept is Uncertain, because that write may have replaced it. If the promising majority
  holds nothing as new as the earlier accept, that accept can never be chosen and the retry continues. The retry keeps
  the same version, because a replica outside the majority may have the record and pass it on.
- A failed condition is reported only after the record that it was checked against is on a majority.
- A record's ballot is never below its version, so versions only increase along the history of a key. If a weak write
  were merged under a lower ballot, the next strong write could get a lower version, and another displaced copy of the
  weak write would overwrite that strong write.
- A purged key has the GC watermark as its version. A weak write up to the watermark is superseded. A retry whose accept
  was at or below the watermark is Uncertain, because its write may have been chosen, deleted and purged.
- An expired value counts as absent, but its tombstone must be on a majority before a client is told so. Otherwise a
  node with a slow clock would show the value again. The tombstone keeps the version of the value, because a new version
  would supersede newer weak writes that no client deleted.
- Fencing tokens belong to the key, and any replica of the majority may have the highest one, so a proposal carries the
  tokens of all the replicas that promised. Before a write is refused because of a token, the token must be on a
  majority too. Equal ballots do not prove that. A plain read of a majority does not either, because a replica can learn
  tokens after it has promised a ballot to a proposer that does not know them. So tokens count as committed only if all
  the promising replicas report them, or if this node's own accept carried them.
- Storing a reader's fencing token (ReadBack.fence) is not a write: the record is proposed again with the token and
  keeps its version. Only the ballot identifies that proposal, and a failed attempt merely blocks earlier lock holders
  sooner.
- The result of an atomic operation depends on the previous value, and one version must never name two values. So a
  retry is Uncertain unless it finds its own write or the record that the write was computed from. The steps of a
  transaction are idempotent and need no such check; they are retried until they finish.
- A write with a request id is recognised by the key's request log and not by its version, so it is simply retried
  (retries.py).
- A prepared ballot is used only while this node's own replica still has the same promise and record (prepared.py).
"""

from collections.abc import Callable, Generator
from dataclasses import KW_ONLY, dataclass, field

import msgspec

from kvstore.cluster.model.changes import LOWEST_BALLOT, Compute, Merge, PutChange, ReadBack
from kvstore.cluster.model.intents import TransactionStep
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.model.patches import without_marks_up_to
from kvstore.cluster.protocol.acceptor import ballot_in, newest
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    Change,
    Prepare,
    Promised,
    ReadRecord,
    RecordReply,
    Refused,
)
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.quorum import VoteCounter
from kvstore.cluster.protocol.steps import Backoff, Replies, SendRequest
from kvstore.cluster.protocol.writes import retries
from kvstore.cluster.protocol.writes.fast_path import may_expire_under, tombstone_for_absent_key
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, is_intent


class Chosen(msgspec.Struct, frozen=True, gc=False):
    """Reports that a write is committed, because a majority of replicas has accepted its record."""

    record: Record
    node_ids: tuple[int, ...]
    """The replicas that are known to have the record on disk."""
    base: Record | None = None
    """The key's record before the write. Set only if the write went through a full Paxos run, and not the fast path."""


class ChangeRejected(msgspec.Struct, frozen=True, gc=False):
    """Reports that a proposal wrote no new value, for example because its condition was false on `record`.

    `record` is committed on a majority of replicas. If the key's value has expired, `record` is its tombstone.
    """

    record: Record | None
    node_ids: tuple[int, ...]


class Uncertain(msgspec.Struct, frozen=True, gc=False):
    """Reports an unknown outcome: the write may have been applied with this version, or may be applied later."""

    version: int
    node_ids: tuple[int, ...]
    is_id_reused: bool = False
    """True if the write was never proposed, because its request id was already used for a different operation on the
    key.
    """
    is_id_forgotten: bool = False
    """True if the key's request log may have dropped the write's request id or its result."""


Steps = Generator[SendRequest | Backoff, Replies, Chosen | ChangeRejected | Uncertain]


@dataclass(eq=False)
class Proposer:
    """Runs CASPaxos for one write to one key. Each instance is used once.

    The caller may read `sent` and `may_be_applied` at any time, for example to choose the outcome after a timeout.
    """

    key: bytes
    change: Change | Compute
    _: KW_ONLY
    majority: int
    """The number of votes that a prepare and an accept need."""
    new_ballot: Callable[[int], int]
    """Returns a new ballot that is higher than its argument."""
    prepared: PreparedBallots = field(default_factory=lambda: PreparedBallots(own_state=lambda _: None))
    """This node's cache of prepared ballots. By default, every attempt begins with a prepare."""
    now_ms: Callable[[], int] = lambda: 0
    """Returns this node's time, which decides whether a value has expired. By default nothing expires."""
    clock_offset_max_ms: int = 0
    """The most by which the time in the change may count as ahead of this node's time."""
    votes: VoteCounter = len
    above: int = NONE
    """A lower bound for the ballots that the proposer uses."""
    watermark: Callable[[], int] = lambda: NONE
    """Returns the highest GC watermark that any replica of the key may have."""

    def __post_init__(self) -> None:
        self._above = self.change.record.version if isinstance(self.change, Merge) else self.above
        self._request_id = self.change.request_id
        self.may_be_applied = False
        """For a write with a request id: True once it was sent to the replicas, or an earlier attempt of it was found.
        """
        self.sent: int | None = None
        """The version of the new value, once the value has been sent to the replicas. From then on, the write must not
        be reported as not applied.
        """
        self._sent_under = NONE
        """The lowest Paxos ballot under which this proposer's write may already have been committed."""
        self._sent_base: Record | None = None
        self._is_idempotent = isinstance(self.change, TransactionStep) or self._request_id is not None
        self._reported_watermark = NONE
        """The highest GC watermark of any replica, according to the latest Paxos promises."""
        self.promised = 0
        """The number of replicas that granted the latest Paxos prepare."""
        self.accepted = 0
        """The number of replicas that accepted the latest Paxos proposal."""
        self.if_chosen: Chosen | None = None
        """The result if a majority grants the latest accept, or None if that accept carries no new value."""

    def resume(self, accept: Accept) -> Steps:
        """Continue a write whose first Paxos accept, sent on the fast path, did not get a majority.

        The same accept is sent again first. That is safe, because a replica that already has the record just confirms
        it.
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
        """Run Paxos for the write until it is committed, is rejected, or has an unknown outcome.

        This generator yields the prepare and accept requests to send. If the caller has just run the prepare phase
        itself, `just_promised` lists the replicas that promised the ballot and agree on the key's current record.
        """
        attempt = 0
        base: Record | None
        agreed: tuple[int, ...]
        while True:
            prepared = self.prepared.take(self.key)
            just_promised = () if attempt else just_promised
            if prepared is not None and prepared.ballot > self._above and not self._must_accept:
                # A prepared ballot saves the round trip of the prepare.
                ballot = prepared.ballot
                base = prepared.base
                agreed = just_promised
                self._reported_watermark = prepared.watermark
            else:
                ballot = self.new_ballot(self._above)
                replies = yield SendRequest(Prepare(self.key, ballot), self.majority)
                promises = self._promises(replies)
                self.promised = self.votes([node_id for node_id, _ in promises])
                if self.promised < self.majority:
                    attempt += 1
                    yield Backoff(attempt)
                    continue
                base = self.with_all_fences_and_requests(newest([record for _, record in promises]), promises)
                agreed = self._agreed(promises, base)
            if self.is_uncertain(base):
                return Uncertain(self.sent or NONE, ())
            reported = base
            may_expire = base is not None and may_expire_under(ballot, self.key, base)
            base = self.with_reader_fence(self.with_expiry_applied(base) if may_expire else base, ballot)
            base = self._without_old_marks(base)
            if isinstance(step := self._apply_once(base, ballot), retries.RequestStatus):
                is_reused = step is retries.RequestStatus.REUSED and not self.may_be_applied
                return Uncertain(NONE, (), is_reused, is_id_forgotten=step is retries.RequestStatus.UNKNOWN)
            base, record = step
            is_changed = base is not reported or self.may_be_applied
            if is_changed or self.sent is not None:
                # Either no replica has this tombstone, fencing token or log entry yet, or an earlier accept of this
                # change may be on a minority. Both cases need a newer record on a majority.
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
                # The key may exist by now. An absent key has no record to propose again, so check with a prepare.
                continue
            result = yield from self._accept(ballot, base, record)
            if result is not None:
                return result
            attempt += 1
            yield Backoff(attempt)

    def _accept(
        self, ballot: int, base: Record | None, record: Record | None
    ) -> Generator[SendRequest, Replies, Chosen | ChangeRejected | Uncertain | None]:
        """Run the Paxos accept phase for the new `record`, or for the current record `base` if there is no new one.

        Return None if the proposal must be retried.
        """
        proposal = record
        if proposal is None:
            assert base is not None, "an absent key is agreed on by every majority"
            proposal = base.with_ballot(ballot, base.weak)
        elif not self._is_idempotent:
            # If the base is this change's own record, the earlier accept may have been chosen, so its ballot is kept.
            if not self.is_own(base):
                self._sent_under = ballot
                self._sent_base = base
            self.sent = proposal.version
        self.may_be_applied |= record is not None and self._request_id is not None
        # The next write after a merge is probably weak too, and a promise would block it.
        next_ballot = NONE if isinstance(self.change, Merge) else self.new_ballot(ballot)
        return (yield from self._send_accept(Accept(self.key, proposal, next_ballot), record is not None))

    def _send_accept(
        self, accept: Accept, is_new: bool
    ) -> Generator[SendRequest, Replies, Chosen | ChangeRejected | None]:
        """Send a Paxos accept to the replicas. Return the result if a majority grants it, and None otherwise.

        `is_new` is True if the accept carries a new value, and False if it carries the key's existing record.
        """
        self.if_chosen = Chosen(accept.record, (), self._sent_base) if is_new else None
        replies = yield SendRequest(accept, self.majority)
        node_ids = tuple(node_id for node_id, reply in replies if type(reply) is Accepted)
        self.accepted = self.votes(node_ids)
        if self.accepted < self.majority:
            self.note_failed_accept(replies)
            return None
        promising = [node_id for node_id, reply in replies if type(reply) is Accepted and reply.promised_next]
        if self.votes(promising) >= self.majority:
            self.prepared.put(self.key, accept.next_ballot, accept.record)
        return Chosen(accept.record, node_ids, self._sent_base) if is_new else ChangeRejected(accept.record, node_ids)

    def note_failed_accept(self, replies: Replies) -> None:
        """Make the next attempt use a higher ballot than the replicas reported when they refused this one.

        Despite the refusals, some replica may have accepted the value.
        """
        self._note_higher_ballots(replies)

    def is_uncertain(self, base: Record | None) -> bool:
        """Return True if a retry cannot tell whether the write's earlier attempt was committed.

        That is the case if another proposer's newer write may have replaced it, or if the key may have been deleted and
        its tombstone purged since. A re-proposed weak write is never uncertain, because applying it twice has no
        effect.
        """
        if self.sent is None or isinstance(self.change, Merge) or self.is_own(base):
            return False
        if isinstance(self.change, AtomicOperation) and _write_of(self.with_expiry_applied(base)) != _write_of(
            self._sent_base
        ):
            return True
        return ballot_in(base) > self._sent_under or self._reported_watermark >= self._sent_under

    def is_purged(self, base: Record | None) -> bool:
        """Return True if this proposal is a weak write of an absent key that is no newer than the purged tombstones.

        The key may have been deleted after such a write, so the write counts as superseded.
        """
        return (
            base is None and isinstance(self.change, Merge) and self.change.record.version <= self._reported_watermark
        )

    def with_expiry_applied(self, base: Record | None) -> Record | None:
        """Return a tombstone if the value in `base` has expired, and otherwise `base` itself.

        The later of this node's time and the coordinator's time is used, unless they are too far apart to both be
        right. Expiry is ignored when a weak write is re-proposed, because that only compares versions and returns no
        value to a client.
        """
        if base is None or not base.expires_at_ms or isinstance(self.change, Merge):
            return base
        now_ms = self.now_ms()
        if 0 < (lead_ms := self.change.now_ms - now_ms) <= 2 * self.clock_offset_max_ms:
            now_ms += min(lead_ms, self.clock_offset_max_ms)
        return base.as_tombstone() if base.is_expired(now_ms) else base

    @property
    def _must_accept(self) -> bool:
        """Return True if this proposal must run both Paxos phases under a new ballot, although it changes no value.

        Such a proposal repairs a replica that has promised a higher ballot. A prepared ballot would be too low for
        that.
        """
        return isinstance(self.change, ReadBack) and self.change.force_accept

    def with_reader_fence(self, base: Record | None, ballot: int) -> Record | None:
        """Return `base` with the fencing token that a read carries added, or `base` itself if nothing is added."""
        change = self.change
        return (
            change.with_reader_fence(base, ballot, self._reported_watermark) if isinstance(change, ReadBack) else base
        )

    def _without_old_marks(self, base: Record | None) -> Record | None:
        change = self.change
        if isinstance(change, ReadBack) and change.marks_up_to and base is not None:
            return without_marks_up_to(base, change.marks_up_to)
        return base

    def can_confirm_by_read(self, base: Record | None, is_prepared: bool) -> bool:
        """Return True if reading the record `base` from a majority of replicas would prove that it is committed.

        If the record has fencing tokens, a read is proof only if the record was cached with a ballot that a majority
        promised to this node in advance.
        """
        return is_prepared or base is None or base.fences is None

    def is_own(self, base: Record | None) -> bool:
        """Return True if `base` is the record that an earlier attempt of this same write proposed."""
        return self.sent is not None and base is not None and base.version == self.sent

    def _repropose_own(self, base: Record | None, ballot: int) -> Record | None:
        return base.with_ballot(ballot, base.weak) if base is not None and self.is_own(base) else None

    def _apply(self, base: Record | None, ballot: int) -> Record | None:
        """Return the record that the write produces from `base`. A retry keeps the version of the first attempt."""
        if base is None:
            base = tombstone_for_absent_key(self.change, ballot, self._reported_watermark)
        record = None if self.is_purged(base) else self.change.apply(base, ballot)
        record = record and retries.with_request_log(self.change, base, record)
        if record is None or self.sent is None or isinstance(self.change, Merge):  # A merge sets its own version.
            return record
        return record.with_version(self.sent)

    def _apply_once(
        self, base: Record | None, ballot: int
    ) -> tuple[Record | None, Record | None] | retries.RequestStatus:
        """Apply the write to the current record `base`, unless an earlier attempt of the write was already applied.

        Return the pair (current record, new record or None). Return a RequestStatus instead if the write's request id
        was reused for another operation, or may have been applied with an unknown result.
        """
        if self._request_id is None:
            return base, self._repropose_own(base, ballot) or self._apply(base, ballot)
        assert isinstance(self.change, PutChange | AtomicOperation)
        status = retries.look_up(base, self._request_id, max(self._reported_watermark, self.watermark()))
        if status is retries.RequestStatus.UNKNOWN or status is retries.RequestStatus.REUSED:
            return status
        if status is not retries.RequestStatus.NEW:
            self.may_be_applied = True
            return base, None
        record = self._apply(base, ballot)
        if record is not None or is_intent(base):
            return base, record
        return retries.with_logged_refusal(
            self.change, base or Record(ballot, max(self._reported_watermark, LOWEST_BALLOT), False, None)
        ), None

    def _confirm_by_read(self, base: Record | None) -> Generator[SendRequest, Replies, tuple[int, ...]]:
        """Check that a majority still holds the cached record `base`, before a write is rejected because of that
        record.

        A read needs no disk write, so it is tried before proposing the record again. Return the replicas that hold
        `base`, or an empty tuple if they are not a majority.
        """
        replies = yield SendRequest(ReadRecord(self.key, value=False), self.majority)
        held = [(node_id, reply.record) for node_id, reply in replies if type(reply) is RecordReply]
        agreed = tuple(node_id for node_id, record in held if self.is_same(record, base))
        return agreed if self.votes(agreed) >= self.majority else ()

    def _keep_unused_ballot(self, ballot: int, base: Record | None) -> None:
        """Cache a Paxos ballot that a majority promised and that is still unused, for the key's next write."""
        if base is not None:
            self.prepared.put(self.key, ballot, base)

    def _promises(self, replies: Replies) -> list[tuple[int, Record | None]]:
        self._note_higher_ballots(replies)
        promised = [(node_id, reply) for node_id, reply in replies if type(reply) is Promised]
        self._reported_watermark = max((reply.watermark for _, reply in promised), default=NONE)
        return [(node_id, reply.record) for node_id, reply in promised]

    def _note_higher_ballots(self, replies: Replies) -> None:
        for _, reply in replies:
            if type(reply) is Refused and reply.highest > self._above:
                self._above = reply.highest

    def with_all_fences_and_requests(
        self, base: Record | None, promises: list[tuple[int, Record | None]]
    ) -> Record | None:
        """Return `base` with the fencing tokens and request ids from all the replicas' Paxos promises merged in.

        Return `base` itself if the promises add nothing.
        """
        if base is None:
            return None
        for _, record in promises:
            if record is not None and record is not base:
                base = base.with_fences(record.fences).with_inherited_requests(record)
        return base

    def is_same(self, record: Record | None, base: Record | None) -> bool:
        """Return True if the two records have the same ballot, fencing tokens and request log, or are both None."""
        if record is None or base is None:
            return record is base
        return record.ballot == base.ballot and record.fences == base.fences and record.requests == base.requests

    def _agreed(self, promises: list[tuple[int, Record | None]], base: Record | None) -> tuple[int, ...]:
        """Return the ids of the promising replicas if all of them hold `base`, and otherwise an empty tuple."""
        agree = all(self.is_same(record, base) for _, record in promises)
        return tuple(node_id for node_id, _ in promises) if agree else ()


def _write_of(record: Record | None) -> tuple[int, bytes | None] | None:
    return None if record is None else (record.version, record.value)
