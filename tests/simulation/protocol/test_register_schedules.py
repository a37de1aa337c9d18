"""Tests the product's protocol classes under random schedules, and that the schedules catch each mutant.

A failure prints the preset and the seed. `RegisterModel(seed, PRESETS[name], Rules())` replays that schedule.
"""

from dataclasses import replace

import msgspec
import pytest

from kvstore.cluster.model.changes import PutChange, ReadBack
from kvstore.cluster.protocol.acceptor import Acceptor, AcceptorDecision
from kvstore.cluster.protocol.messages.replication import Accept, Accepted, PeerResult, Refused
from kvstore.cluster.protocol.prepared import PreparedBallot, PreparedBallots
from kvstore.cluster.protocol.reader import Agreed, StrongRead, newest
from kvstore.cluster.protocol.steps import Replies
from kvstore.cluster.protocol.writes.proposer import ChangeRejected, Proposer
from kvstore.cluster.protocol.writes.weak_write import WeakWrite
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, ReplicaState
from tests.simulation.protocol.register_model import MAJORITY, Rules, ScheduleOptions
from tests.simulation.protocol.register_presets import PRESETS, is_correct
from tests.support.tiers import with_seeds

SEEDS = 100
"""The number of seeds per preset. `make campaign` runs many more."""


@pytest.mark.parametrize("preset", PRESETS)
@with_seeds(10, SEEDS)
def test_schedules_are_linearizable_and_converge(preset: str, seeds: range) -> None:
    for seed in seeds:
        assert is_correct(seed, PRESETS[preset], Rules()), f"{preset}: seed {seed}"


@pytest.mark.parametrize(("preset", "seed"), [("deferred writes", 100), ("early replies", 434)])
def test_retried_conditional_write_does_not_supersede_a_newer_weak_write(preset: str, seed: int) -> None:
    assert is_correct(seed, PRESETS[preset], Rules())


class NeverYields(Acceptor):
    """Treats every promise as one that no proposer will use, which acceptor.is_contended() may wrongly conclude."""

    def may_accept(self, state: ReplicaState, message: Accept) -> bool:
        return super().may_accept(state, msgspec.structs.replace(message, yielding=False))


@pytest.mark.parametrize("preset", [name for name, options in PRESETS.items() if options.weak])
@with_seeds(5, SEEDS)
def test_weak_writes_are_safe_without_yielding(preset: str, seeds: range) -> None:
    for seed in seeds:
        assert is_correct(seed, PRESETS[preset], Rules(acceptor=NeverYields())), f"{preset}: seed {seed}"


# -- mutants, each of which lacks one rule of docs/design/protocol.md ---------------------------------------


class AcceptIgnoresPromise(Acceptor):
    def may_accept(self, state: ReplicaState, message: Accept) -> bool:
        return message.record.ballot > state.ballot


class UnusedPromiseDoesNotBind(NeverYields):
    """Accepts a weak write below a promise, instead of only not yielding to that promise."""

    def may_accept(self, state: ReplicaState, message: Accept) -> bool:
        return message.record.ballot > state.ballot if message.yielding else super().may_accept(state, message)


class DuplicateDropsPromise(Acceptor):
    def accept_again(self, state: ReplicaState, message: Accept) -> AcceptorDecision:
        return AcceptorDecision(state, Accepted(True))


class DisplacedIsForgotten(Acceptor):
    def displaces(self, held: Record | None, record: Record) -> bool:
        return False


class RefusalsMeanNotApplied(Proposer):
    def note_failed_accept(self, replies: Replies) -> None:
        super().note_failed_accept(replies)
        refusals = [reply for _, reply in replies if isinstance(reply, Refused)]
        if len(refusals) == len(replies) >= MAJORITY:
            self.sent = None


class OwnValueIsConflict(Proposer):
    def is_own(self, base: Record | None) -> bool:
        return False

    def is_uncertain(self, base: Record | None) -> bool:
        return False


class AcceptsMalformedRecords(Acceptor):
    def is_well_formed(self, record: Record) -> bool:
        return True


class MergeUnderAnOlderBallot(Proposer):
    """Re-proposes a weak write under a ballot below the write's own version."""

    def __init__(self, *args, **kwargs):  # type: ignore[no-untyped-def]
        super().__init__(*args, **kwargs)
        self._above = 0


class SupersededByAnything(WeakWrite):
    def is_acknowledged(self, reply: PeerResult) -> bool:
        return super().is_acknowledged(reply) or (isinstance(reply, Refused) and reply.version >= self.record.version)


class ReadWithoutWriteBack(StrongRead):
    def write_back(self, held: dict[int, Record | None]):  # type: ignore[no-untyped-def, override]
        return Agreed(newest(list(held.values())), tuple(held))
        yield


class BallotIsUsedTwice(PreparedBallots):
    """Keeps a prepared ballot after it was used, as the reference implementation Gryadka does."""

    def take(self, key: bytes, expired_up_to: int | None = None) -> PreparedBallot | None:
        found = self._ballots.get(key)
        state = self.own_state(key)
        return PreparedBallot(found[0], state.record) if found and state and state.record else None


class IgnoresWatermark(Proposer):
    """Treats a purged key as a key that never existed."""

    def _promises(self, replies: Replies) -> list[tuple[int, Record | None]]:
        promises = super()._promises(replies)
        self._reported_watermark = NONE
        return promises


class ExpiryIsNotCommitted(Proposer):
    """Reports a value as expired before its deletion is on a majority."""

    def _accept(self, ballot, base, record):  # type: ignore[no-untyped-def]
        if record is None and base.value is None:
            return ChangeRejected(base, ())
        return (yield from super()._accept(ballot, base, record))


class FencesLostOnWeakWrite(Acceptor):
    """Lets a weak write, which carries no fencing tokens, erase the tokens of the key."""

    def with_fences_of(self, record: Record, other: Record) -> Record:
        return record if record.weak else super().with_fences_of(record, other)


class SameBallotBringsNoFences(Acceptor):
    def accept_again(self, state: ReplicaState, message: Accept) -> AcceptorDecision:
        decision = super().accept_again(state, message)
        return msgspec.structs.replace(decision, state=ReplicaState(decision.state.promised, state.record))


class FencesNotJoinedFromPromises(Proposer):
    """Takes the fencing tokens from the newest record only, instead of merging those of all promises."""

    def with_all_fences_and_requests(self, base, promises):  # type: ignore[no-untyped-def]
        return base


class SeenFenceIsNotCommitted(Proposer):
    """Treats records with the same ballot as equal, even if their fencing tokens differ."""

    def is_same(self, record: Record | None, base: Record | None) -> bool:
        return (record.ballot if record else NONE) == (base.ballot if base else NONE)


class DeletesFences(Acceptor):
    def with_fences_of(self, record: Record, other: Record) -> Record:
        return record if record.value is None else super().with_fences_of(record, other)


class PutThatDeletesFences(PutChange):
    def apply(self, base: Record | None, ballot: int) -> Record | None:
        record = super().apply(base, ballot)
        return msgspec.structs.replace(record, fences=None) if record and record.value is None else record


class FencedReadStoresNoFence(Proposer):
    """Treats a fenced read as an ordinary read."""

    def with_reader_fence(self, base: Record | None, ballot: int) -> Record | None:
        return base


class FencedReadReturnsEarly(Proposer):
    """Returns from a fenced read before its fencing token is on a majority."""

    def _accept(self, ballot, base, record):  # type: ignore[no-untyped-def]
        result = yield from super()._accept(ballot, base, record)
        is_fenced_read = isinstance(self.change, ReadBack) and self.change.fence is not None
        return ChangeRejected(base, ()) if is_fenced_read and result is None else result


class FencedReadTakesNewVersion(ReadBack):
    """Gives the record a new version when a fenced read stores its fencing token."""

    def with_reader_fence(self, base: Record | None, ballot: int, watermark: int) -> Record | None:
        fenced = super().with_reader_fence(base, ballot, watermark)
        return fenced if fenced is base or fenced is None else msgspec.structs.replace(fenced, version=ballot)


class FencedReadOfAbsentKeyDeletes(ReadBack):
    """Stores the fencing token of a read of an absent key as an ordinary, new tombstone."""

    def with_reader_fence(self, base: Record | None, ballot: int, watermark: int) -> Record | None:
        return super().with_reader_fence(base, ballot, ballot)


class FencedReadIgnoresWatermark(ReadBack):
    def with_reader_fence(self, base: Record | None, ballot: int, watermark: int) -> Record | None:
        return super().with_reader_fence(base, ballot, NONE)


class PreparedUnderOtherFences(PreparedBallots):
    """Uses a prepared ballot if the promise and the record's ballot match, even if the fencing tokens differ."""

    def take(self, key: bytes, expired_up_to: int | None = None) -> PreparedBallot | None:
        found = self._ballots.pop(key, None)
        state = self.own_state(key)
        if found is None or state is None or state.record is None:
            return None
        return PreparedBallot(found[0], state.record) if (state.promised, state.ballot) == found[:2] else None


def has_ballot_or_higher(reply: PeerResult, ballot: int) -> bool:
    return reply.record is not None and reply.record.ballot >= ballot


EARLY = PRESETS["early replies"]
WEAK_FENCED = PRESETS["fenced and weak"]
MISSED_FENCE = PRESETS["fenced, one replica missed the token"]
FENCED_DELETES = replace(PRESETS["fenced"], deletes=0.4)
PURGED_FENCES = PRESETS["fenced, deleted and purged"]
LOSSY_FENCED = ScheduleOptions(
    fenced=1.0, loss=0.2, crash=0.1, duplicate=0.0, relay=0.0, kinds=(0, 100, 0), calls=18, concurrency=3, skew=4,
    own_first=0.7,
)  # fmt: skip
READ_FENCED = PRESETS["fenced reads"]
WEAK_READ_FENCED = PRESETS["fenced reads, and weak"]
PURGED_READ_FENCED = PRESETS["fenced reads, deleted and purged"]
MISSED_READ_FENCED = PRESETS["fenced reads, one replica missed the token"]
EXPIRING = PRESETS["expiring"]
DELETIONS = PRESETS["deletions"]
WEAK_DELETIONS = PRESETS["deletions and weak"]
WEAK = PRESETS["weak, clocks far apart"]
COPIES = PRESETS["many copies"]
DUEL = PRESETS["two proposers and relays"]
MUTANTS = {
    # A value that was not chosen appears after the chosen one.
    "relay-ignores-promise": (Rules(relay_acceptor=AcceptIgnoresPromise()), COPIES, 4_000),
    # Two conditional writes both succeed, and one is lost.
    "accept-ignores-promise": (Rules(acceptor=AcceptIgnoresPromise()), COPIES, 4_000),
    # A weak write lands below a promise, and is lost or appears after a later write.
    "unused-promise-does-not-bind": (Rules(acceptor=UnusedPromiseDoesNotBind()), WEAK_DELETIONS, 4_000),
    # A read returns a value, and a later read returns the previous one.
    "read-without-write-back": (Rules(strong_read=ReadWithoutWriteBack), COPIES, 4_000),
    # An applied write is reported as failed, or is applied again.
    "all-nack-means-no": (Rules(proposer=RefusalsMeanNotApplied), COPIES, 8_000),
    # A retry conflicts with its own value, or overwrites another client's write with a second copy.
    "own-value-is-conflict": (Rules(proposer=OwnValueIsConflict), COPIES, 4_000),
    # A next ballot that no majority has promised overwrites an acknowledged write.
    "duplicate-drops-promise": (Rules(acceptor=DuplicateDropsPromise()), DUEL, 20_000),
    # An older value replaces an acknowledged weak write.
    "displaced-is-forgotten": (Rules(acceptor=DisplacedIsForgotten()), WEAK, 4_000),
    # One ballot has two values, and readers see either.
    "ballot-is-used-twice": (Rules(prepared=BallotIsUsedTwice), PRESETS["lossy"], 4_000),
    # A weak write comes back over a later strong write.
    "merge-under-an-older-ballot": (
        Rules(acceptor=AcceptsMalformedRecords(), proposer=MergeUnderAnOlderBallot),
        WEAK,
        4_000,
    ),
    # A weak write counts as superseded by a strong record, and an older value replaces it.
    "strong-record-supersedes": (Rules(weak_write=SupersededByAnything), replace(WEAK, loss=0.2), 8_000),
    # A weak write that every replica refused is acknowledged and then lost.
    "deferred-write-is-not-stored": (Rules(stores_deferred_writes=False), PRESETS["deferred writes"], 4_000),
    # A write that only the primary has is acknowledged.
    "early-reply-without-witness": (Rules(confirms=lambda reply, ballot: True), EARLY, 4_000),
    # A write that another proposer overtook is acknowledged.
    "witness-has-a-higher-ballot": (Rules(confirms=has_ballot_or_higher), EARLY, 4_000),
    # A write that only the witness has is acknowledged.
    "early-reply-without-own-vote": (Rules(early_reply_needs_own_vote=False), EARLY, 8_000),
    # A deleted value that one replica has kept comes back.
    "purge-before-all-hold-it": (Rules(compares_all=False), DELETIONS, 4_000),
    # An acknowledged weak write that is displaced at the time counts as deleted.
    "purge-ignores-kept-aside": (Rules(respects_displaced_writes=False), WEAK_DELETIONS, 4_000),
    # A late accept brings a deleted value back.
    "purge-forgets-the-floor": (Rules(records_watermark=False), DELETIONS, 4_000),
    # A strong read finds a value expired, and a later read finds it again.
    "expiry-is-not-settled": (Rules(commits_expiry=False), EXPIRING, 4_000),
    # A conditional write finds a value expired, and a later read finds it again.
    "expired-base-is-not-settled": (Rules(proposer=ExpiryIsNotCommitted), EXPIRING, 4_000),
    # A retry repeats a write that was applied, deleted and purged.
    "floor-is-not-heard": (Rules(proposer=IgnoresWatermark), DELETIONS, 4_000),
    # A former lock holder overwrites a weak write that carried no fencing token.
    "fences-lost-on-weak-write": (Rules(acceptor=FencesLostOnWeakWrite()), WEAK_FENCED, 4_000),
    # A former lock holder's write succeeds because the newest promised record lacks the fencing token.
    "fences-not-joined-from-promises": (Rules(proposer=FencesNotJoinedFromPromises), MISSED_FENCE, 4_000),
    # Replicas never agree on the fencing tokens, so state loss can erase one.
    "same-ballot-brings-no-fences": (Rules(acceptor=SameBallotBringsNoFences()), WEAK_FENCED, 4_000),
    # A write succeeds with a lower fencing token than one that a rejection has reported.
    "seen-fence-is-not-settled": (Rules(proposer=SeenFenceIsNotCommitted), LOSSY_FENCED, 16_000),
    # A former lock holder writes to a key that a later holder has deleted.
    "fence-dropped-on-delete": (Rules(acceptor=DeletesFences(), put=PutThatDeletesFences), FENCED_DELETES, 4_000),
    # A former lock holder writes to a deleted key after its tombstone was purged.
    "fenced-tombstone-is-purged": (Rules(keeps_fenced_tombstones=False), PURGED_FENCES, 4_000),
    # A former lock holder writes after a fenced read, and the reader misses the write.
    "fenced-read-marks-nobody": (Rules(proposer=FencedReadStoresNoFence), READ_FENCED, 4_000),
    # A former lock holder writes before the reader's fencing token reaches a majority.
    "fenced-read-is-told-at-once": (Rules(proposer=FencedReadReturnsEarly), READ_FENCED, 4_000),
    # A fenced read, which writes no value, supersedes an acknowledged weak write.
    "mark-supersedes-weak-writes": (Rules(read_back=FencedReadTakesNewVersion), WEAK_READ_FENCED, 4_000),
    # A fenced read of an absent key supersedes an acknowledged weak write.
    "mark-of-nothing-is-a-deletion": (Rules(read_back=FencedReadOfAbsentKeyDeletes), PURGED_READ_FENCED, 4_000),
    # A purged value comes back over the tombstone that a fenced read has stored.
    "mark-is-older-than-the-floor": (Rules(read_back=FencedReadIgnoresWatermark), PURGED_READ_FENCED, 4_000),
    # A write with a lower fencing token succeeds, because the higher token was never committed.
    "prepared-under-other-fences": (Rules(prepared=PreparedUnderOtherFences), MISSED_READ_FENCED, 8_000),
}
"""The rules of each mutant, the preset that shows it soonest, and the seed before which it must be caught.

The comment above a mutant says what goes wrong.
"""
FIRST_SEEDS = {
    "same-ballot-brings-no-fences": 1_000,
    "prepared-under-other-fences": 1_200,
    "duplicate-drops-promise": 1_250,
    "seen-fence-is-not-settled": 550,
    "mark-of-nothing-is-a-deletion": 500,
}
"""The seed at which the search for a mutant starts. Lower seeds are known not to catch it."""


@pytest.mark.extended
@pytest.mark.parametrize("mutant", MUTANTS)
def test_schedules_catch_protocol_mutant(mutant: str) -> None:
    rules, options, seeds = MUTANTS[mutant]

    search = range(FIRST_SEEDS.get(mutant, 0), seeds)
    assert any(not is_correct(seed, options, rules) for seed in search), f"{mutant} was not caught in {seeds} seeds"
