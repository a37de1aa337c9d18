"""The real pure modules under random schedules, and under each mutant, which must be caught.

A failure prints the preset and the seed; `World(seed, PRESETS[name], Rules())` is that very schedule again.
"""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from kvstore.cluster.model.changes import PutChange, ReadBack
from kvstore.cluster.protocol.acceptor import Acceptor, AcceptorDecision
from kvstore.cluster.protocol.messages import Accept, Accepted, PeerResult, Refused
from kvstore.cluster.protocol.prepared import PreparedBallot, PreparedBallots
from kvstore.cluster.protocol.proposer import ChangeRejected, Proposer
from kvstore.cluster.protocol.reader import Agreed, StrongRead, newest
from kvstore.cluster.protocol.steps import Replies
from kvstore.cluster.protocol.weak_write import WeakWrite
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, ReplicaState
from tests.simulation.protocol.linearizability import is_linearizable
from tests.simulation.protocol.register_model import MAJORITY, Options, Rules, World

PRESETS = {
    "strong only": Options(),
    "strong and weak": Options(weak=0.25),
    "weak, clocks far apart": Options(weak=0.25, skew=400),
    "many copies": Options(relay=0.3, duplicate=0.5, concurrency=6, calls=16),
    "lossy": Options(loss=0.2, weak=0.1, concurrency=5, calls=16),
    "two proposers and relays": Options(
        loss=0.0,
        crash=0.0,
        duplicate=0.0,
        relay=0.5,
        concurrency=2,
        calls=8,
        stride=16,
        kinds=(25, 0, 75),
        own_first=0.7,
    ),
    "deletions": Options(deletes=0.6, purges=0.25, restarts=0.02, relay=0.2, kinds=(30, 45, 25), calls=12),
    "deletions and weak": Options(
        deletes=0.5, purges=0.25, restarts=0.02, relay=0.15, weak=0.35, kinds=(35, 40, 25), calls=12, loss=0.1
    ),
    "deletions, few at a time": Options(
        deletes=0.5, purges=0.15, relay=0.3, weak=0.4, kinds=(35, 40, 25), calls=8, concurrency=2, skew=12
    ),
    "expiring": Options(expiring=0.7, relay=0.15, kinds=(50, 20, 30), calls=12),
    "expiring and weak": Options(expiring=0.5, weak=0.35, relay=0.15, kinds=(50, 20, 30), calls=12, skew=100),
    "expiring and purged": Options(
        expiring=0.5, weak=0.25, deletes=0.2, purges=0.25, restarts=0.02, relay=0.15, kinds=(45, 25, 30), calls=12
    ),
    "fenced": Options(fenced=0.7, relay=0.15, kinds=(20, 60, 20)),
    "fenced and weak": Options(fenced=0.6, weak=0.35, relay=0.15, kinds=(20, 60, 20), skew=100),
    "fenced, replicas cut off": Options(
        fenced=1.0,
        weak=0.4,
        loss=0.0,
        crash=0.0,
        duplicate=0.0,
        relay=0.2,
        merge=0.0,
        kinds=(0, 100, 0),
        calls=18,
        concurrency=2,
        skew=1,
        stride=16,
        own_first=0.7,
        away=0.08,
    ),
    "fenced, one missed it": Options(fenced=0.8, relay=0.1, kinds=(20, 70, 10), calls=8, begins_missed=True),
    "fenced, deleted and purged": Options(
        fenced=0.6,
        deletes=0.4,
        expiring=0.2,
        purges=0.25,
        restarts=0.02,
        weak=0.25,
        relay=0.15,
        kinds=(15, 65, 20),
        calls=12,
    ),
    "read under fences": Options(fenced=0.7, fenced_reads=0.7, relay=0.15, kinds=(45, 45, 10)),
    "read under fences, and weak": Options(
        fenced=0.6, fenced_reads=0.7, weak=0.35, relay=0.15, kinds=(45, 45, 10), skew=100
    ),
    "read under fences, one missed it": Options(
        fenced=0.8, fenced_reads=0.8, relay=0.2, kinds=(45, 45, 10), calls=8, begins_missed=True
    ),
    "read under fences, deleted and purged": Options(
        fenced=0.2,
        fenced_reads=0.3,
        deletes=0.5,
        expiring=0.2,
        purges=0.25,
        restarts=0.02,
        weak=0.25,
        relay=0.15,
        kinds=(45, 45, 10),
        calls=12,
    ),
}
SEEDS = 100
"""Per preset, in the suite; `make campaign` runs many more."""


def holds(seed: int, options: Options, rules: Rules) -> bool:
    """Whether this schedule is linearizable and converges."""
    world = World(seed, options, rules)
    try:
        world.run()
    except AssertionError:
        return False
    if not (world.converges() and world.keeps_fences()):
        return False
    return world.stays_deleted() and world.keeps_fences() and is_linearizable(world.history)


@pytest.mark.parametrize("preset", PRESETS)
def test_every_schedule_is_linearizable_and_converges(preset: str) -> None:
    for seed in range(SEEDS):
        assert holds(seed, PRESETS[preset], Rules()), f"{preset}: seed {seed}"


# -- mutants: one rule of docs/design/protocol.md missing each ---------------------------------------------------------


class AcceptIgnoresPromise(Acceptor):
    def may_accept(self, state: ReplicaState, message: Accept) -> bool:
        return message.record.ballot > state.ballot


class DuplicateDropsPromise(Acceptor):
    def accept_again(self, state: ReplicaState, message: Accept) -> AcceptorDecision:
        return AcceptorDecision(state, Accepted(True))


class DisplacedIsForgotten(Acceptor):
    def displaces(self, held: Record | None, record: Record) -> bool:
        return False


class AllNackMeansNo(Proposer):
    def note_failed_accept(self, answers: Replies) -> None:
        super().note_failed_accept(answers)
        refusals = [answer for _, answer in answers if isinstance(answer, Refused)]
        if len(refusals) == len(answers) >= MAJORITY:
            self.sent = None


class OwnValueIsConflict(Proposer):
    def is_own(self, base: Record | None) -> bool:
        return False

    def is_uncertain(self, base: Record | None) -> bool:
        return False


class TakesAnything(Acceptor):
    def is_well_formed(self, record: Record) -> bool:
        return True


class MergeUnderAnOlderBallot(Proposer):
    """What the first version did: a weak write merged under a ballot below its own origin."""

    def __init__(self, *args, **kwargs):  # type: ignore[no-untyped-def]
        super().__init__(*args, **kwargs)
        self._above = 0


class SupersededByAnything(WeakWrite):
    def is_acknowledged(self, answer: PeerResult) -> bool:
        return super().is_acknowledged(answer) or (
            isinstance(answer, Refused) and answer.version >= self.record.version
        )


class ReadWithoutWriteBack(StrongRead):
    def write_back(self, held: dict[int, Record | None]):  # type: ignore[no-untyped-def, override]
        return Agreed(newest(list(held.values())), tuple(held))
        yield


class BallotIsUsedTwice(PreparedBallots):
    """A prepared ballot stays after it was used, as in gryadka's reference code."""

    def take(self, key: bytes) -> PreparedBallot | None:
        found = self._ballots.get(key)
        state = self.own_state(key)
        return PreparedBallot(found[0], state.record) if found and state and state.record else None


class FloorIsNotHeard(Proposer):
    """A proposer that takes the absence of a deleted key for one that never was."""

    def _promises(self, answers: Replies) -> list[tuple[int, Record | None]]:
        promises = super()._promises(answers)
        self._watermark = NONE
        return promises


class ExpiryOfBaseIsNotSettled(Proposer):
    """A proposer that tells of a deletion by expiry before it is on a majority."""

    def _accept(self, ballot, base, record):  # type: ignore[no-untyped-def]
        if record is None and base.value is None:
            return ChangeRejected(base, ())
        return (yield from super()._accept(ballot, base, record))


class FencesLostOnWeakWrite(Acceptor):
    """A weak write knows of no fence, and takes those away that are there."""

    def with_fences_of(self, record: Record, other: Record) -> Record:
        return record if record.weak else super().with_fences_of(record, other)


class SameBallotBringsNoFences(Acceptor):
    def accept_again(self, state: ReplicaState, message: Accept) -> AcceptorDecision:
        decision = super().accept_again(state, message)
        return msgspec.structs.replace(decision, state=ReplicaState(decision.state.promised, state.record))


class FencesNotJoinedFromPromises(Proposer):
    """The newest record is all that counts, as for values."""

    def with_all_fences_and_requests(self, base, promises):  # type: ignore[no-untyped-def]
        return base


class SeenFenceIsNotSettled(Proposer):
    """Replicas agree where their ballots do."""

    def is_same(self, record: Record | None, base: Record | None) -> bool:
        return (record.ballot if record else NONE) == (base.ballot if base else NONE)


class DeletesFences(Acceptor):
    def with_fences_of(self, record: Record, other: Record) -> Record:
        return record if record.value is None else super().with_fences_of(record, other)


class PutThatDeletesFences(PutChange):
    def apply(self, base: Record | None, ballot: int) -> Record | None:
        record = super().apply(base, ballot)
        return msgspec.structs.replace(record, fences=None) if record and record.value is None else record


class FencedReadMarksNobody(Proposer):
    """A fenced read that is a read."""

    def with_reader_fence(self, base: Record | None, ballot: int) -> Record | None:
        return base


class FencedReadIsToldAtOnce(Proposer):
    """The reader need not wait: its mark is under way."""

    def _accept(self, ballot, base, record):  # type: ignore[no-untyped-def]
        ended = yield from super()._accept(ballot, base, record)
        is_marking = isinstance(self.change, ReadBack) and self.change.fence is not None
        return ChangeRejected(base, ()) if is_marking and ended is None else ended


class MarkIsAWrite(ReadBack):
    """It is proposed, so it has an origin of its own."""

    def with_reader_fence(self, base: Record | None, ballot: int, floor: int) -> Record | None:
        marked = super().with_reader_fence(base, ballot, floor)
        return marked if marked is base or marked is None else msgspec.structs.replace(marked, version=ballot)


class MarkOfNothingIsADeletion(ReadBack):
    """Where there is nothing, the mark is a deletion like any other."""

    def with_reader_fence(self, base: Record | None, ballot: int, floor: int) -> Record | None:
        return super().with_reader_fence(base, ballot, ballot)


class MarkIsOlderThanTheFloor(ReadBack):
    def with_reader_fence(self, base: Record | None, ballot: int, floor: int) -> Record | None:
        return super().with_reader_fence(base, ballot, NONE)


class PreparedUnderOtherFences(PreparedBallots):
    """Promise and record are what counts."""

    def take(self, key: bytes) -> PreparedBallot | None:
        found = self._ballots.pop(key, None)
        state = self.own_state(key)
        if found is None or state is None or state.record is None:
            return None
        return PreparedBallot(found[0], state.record) if (state.promised, state.ballot) == found[:2] else None


WEAK_FENCED = PRESETS["fenced and weak"]
MISSED_FENCE = PRESETS["fenced, one missed it"]
FENCED_DELETES = replace(PRESETS["fenced"], deletes=0.4)
PURGED_FENCES = PRESETS["fenced, deleted and purged"]
LOSSY_FENCED = Options(
    fenced=1.0, loss=0.2, crash=0.1, duplicate=0.0, relay=0.0, kinds=(0, 100, 0), calls=18, concurrency=3, skew=4,
    own_first=0.7,
)  # fmt: skip
READ_FENCED = PRESETS["read under fences"]
WEAK_READ_FENCED = PRESETS["read under fences, and weak"]
PURGED_READ_FENCED = PRESETS["read under fences, deleted and purged"]
MISSED_READ_FENCED = PRESETS["read under fences, one missed it"]
EXPIRING = PRESETS["expiring"]
DELETIONS = PRESETS["deletions"]
WEAK_DELETIONS = PRESETS["deletions and weak"]
WEAK = PRESETS["weak, clocks far apart"]
COPIES = PRESETS["many copies"]
DUEL = PRESETS["two proposers and relays"]
MUTANTS = {
    # Copies between replicas obey the same rule; else a value that lost appears after the winner.
    "relay-ignores-promise": (Rules(relay_acceptor=AcceptIgnoresPromise()), COPIES, 4_000),
    # A replica keeps its promise; else two conditional writes both win, one is lost.
    "accept-ignores-promise": (Rules(acceptor=AcceptIgnoresPromise()), COPIES, 4_000),
    # The strong read writes back; else a value is seen, then the older one again.
    "read-without-write-back": (Rules(strong_read=ReadWithoutWriteBack), COPIES, 4_000),
    # Refusals prove nothing; else a write is called failed, or done again, that was applied.
    "all-nack-means-no": (Rules(proposer=AllNackMeansNo), COPIES, 8_000),
    # A retry knows its own origin; else it loses against itself, or overwrites another's write by its own second copy.
    "own-value-is-conflict": (Rules(proposer=OwnValueIsConflict), COPIES, 4_000),
    # An ok tells truly of the next ballot; else one that no majority promised overwrites an acknowledged write.
    "duplicate-drops-promise": (Rules(acceptor=DuplicateDropsPromise()), DUEL, 20_000),
    # What is pushed out is kept aside; else an acknowledged weak write is lost to an older value.
    "displaced-is-forgotten": (Rules(acceptor=DisplacedIsForgotten()), WEAK, 4_000),
    # A ballot is spent once an accept bears it; else it has two values, and readers see either.
    "ballot-is-used-twice": (Rules(prepared=BallotIsUsedTwice), PRESETS["lossy"], 4_000),
    # A ballot is above the origin it carries; else a weak write comes back over a later strong one.
    "merge-under-an-older-ballot": (Rules(acceptor=TakesAnything(), proposer=MergeUnderAnOlderBallot), WEAK, 4_000),
    # Only a newer weak record supersedes a weak write; else it is lost to an older value.
    "strong-record-supersedes": (Rules(weak_write=SupersededByAnything), replace(WEAK, loss=0.2), 8_000),
    # All replicas are compared before a tombstone goes; else a value comes back that one replica had kept.
    "purge-before-all-hold-it": (Rules(compares_all=False), DELETIONS, 4_000),
    # Nobody keeps anything aside that is as old as the floor; else an acknowledged weak write counts as deleted.
    "purge-ignores-kept-aside": (Rules(minds_what_is_kept_aside=False), WEAK_DELETIONS, 4_000),
    # The floor is there before a tombstone goes; else a late accept brings a deleted value back.
    "purge-forgets-the-floor": (Rules(records_the_floor=False), DELETIONS, 4_000),
    # A strong read settles what it finds expired; else a value is gone, and then there again.
    "expiry-is-not-settled": (Rules(settles_expiry=False), EXPIRING, 4_000),
    # And so does a write whose condition fails; else the same.
    "expired-base-is-not-settled": (Rules(proposer=ExpiryOfBaseIsNotSettled), EXPIRING, 4_000),
    # A retry that meets a floor as new as its accept is unknown; else what was applied, and deleted, is done again.
    "floor-is-not-heard": (Rules(proposer=FloorIsNotHeard), DELETIONS, 4_000),
    # What is accepted bears what was held; else a late holder writes over a weak write that knew of no fence.
    "fences-lost-on-weak-write": (Rules(acceptor=FencesLostOnWeakWrite()), WEAK_FENCED, 4_000),
    # Fences of all that promised are joined; else the same, where only one replica has the weak write.
    "fences-not-joined-from-promises": (Rules(proposer=FencesNotJoinedFromPromises), MISSED_FENCE, 4_000),
    # An accept that is here already brings its fences; else replicas never agree on them, and amnesia may lose one.
    "same-ballot-brings-no-fences": (Rules(acceptor=SameBallotBringsNoFences()), WEAK_FENCED, 4_000),
    # A refusal for a fence waits until that is on a majority; else a write under a lower one succeeds after it.
    "seen-fence-is-not-settled": (Rules(proposer=SeenFenceIsNotSettled), LOSSY_FENCED, 16_000),
    # A tombstone keeps the fences; else a late holder writes to the key that was deleted after it.
    "fence-dropped-on-delete": (Rules(acceptor=DeletesFences(), put=PutThatDeletesFences), FENCED_DELETES, 4_000),
    # And no floor takes that tombstone; else the same, some minutes later.
    "fenced-tombstone-is-purged": (Rules(keeps_fenced_tombstones=False), PURGED_FENCES, 4_000),
    # A fenced read makes the key remember the fence; else an earlier holder writes after it, and is not seen.
    "fenced-read-marks-nobody": (Rules(proposer=FencedReadMarksNobody), READ_FENCED, 4_000),
    # And only then the reader is told; else the same.
    "fenced-read-is-told-at-once": (Rules(proposer=FencedReadIsToldAtOnce), READ_FENCED, 4_000),
    # A fenced read keeps the origin of what it reads; else an acknowledged weak write gives way to what nobody wrote.
    "mark-supersedes-weak-writes": (Rules(settle=MarkIsAWrite), WEAK_READ_FENCED, 4_000),
    # And where there is nothing to read it has the lowest one; else the same.
    "mark-of-nothing-is-a-deletion": (Rules(settle=MarkOfNothingIsADeletion), PURGED_READ_FENCED, 4_000),
    # Or the floor, if there is one; else what was deleted for good may come back over it.
    "mark-is-older-than-the-floor": (Rules(settle=MarkIsOlderThanTheFloor), PURGED_READ_FENCED, 4_000),
    # Fences that a majority merely shows are not settled; else a write under a lower one follows.
    "prepared-under-other-fences": (Rules(prepared=PreparedUnderOtherFences), MISSED_READ_FENCED, 8_000),
}
"""Mutant -> what it breaks, the preset that shows it soonest, and the seeds within which it must be caught."""
LATE = {
    "same-ballot-brings-no-fences": 1_000,
    "prepared-under-other-fences": 1_200,
    "duplicate-drops-promise": 1_250,
    "seen-fence-is-not-settled": 550,
    "mark-of-nothing-is-a-deletion": 500,
}
"""Seeds before these are known to show nothing of the mutant, so the search begins here."""


@pytest.mark.parametrize("mutant", MUTANTS)
def test_each_mutant_is_caught(mutant: str) -> None:
    rules, options, seeds = MUTANTS[mutant]

    search = range(LATE.get(mutant, 0), seeds)
    assert any(not holds(seed, options, rules) for seed in search), f"{mutant} went unnoticed in {seeds} seeds"
