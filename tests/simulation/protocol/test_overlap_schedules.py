"""Tests under random schedules that reads with R + W > N miss no write, and that the schedules catch each mutant."""

import pytest

from kvstore.cluster.protocol.reader import StrongRead
from tests.simulation.protocol.overlap_model import OverlapModel, OverlapRules, is_correct
from tests.support.tiers import with_seeds


@with_seeds(50, 1_000)
def test_no_read_misses_a_write_with_which_its_quorum_overlaps(seeds):
    assert [seed for seed in seeds if not is_correct(seed)] == []


class TrustsAnyMajority(StrongRead):
    def is_current(self, record):
        return True


class IgnoresHigherBallots(StrongRead):
    def is_current(self, record):
        return self.write_to_merge(record) is None


class NeverMerges(StrongRead):
    def write_to_merge(self, committed):
        return None


def forgets_behind_any_newer_record(own, version, committed_ballot):
    return own is not None and own.value_version >= version


MUTANTS = {
    "deferred-writes-are-hidden": OverlapRules(shows_deferred=False),
    "displaced-writes-are-hidden": OverlapRules(shows_displaced=False),
    "outsider-keeps-its-deferred-write": OverlapRules(hands_over=False),
    "weak-read-compares-only-ballots": OverlapRules(compares_versions=False),
    "strong-read-trusts-any-majority": OverlapRules(strong_read=TrustsAnyMajority),
    "strong-read-never-merges": OverlapRules(strong_read=NeverMerges),
}


@pytest.mark.parametrize("mutant", MUTANTS)
def test_schedules_catch_a_missing_rule(mutant):
    assert not all(is_correct(seed, MUTANTS[mutant]) for seed in range(1_000))


@pytest.mark.parametrize(
    ("schedule", "mutant"),
    [
        ({"is_strong": False, "merged_by": (1, 2)}, OverlapRules(may_forget=lambda *_: True)),
        (
            {"is_strong": False, "merged_by": (1, 2), "touch": "others"},
            OverlapRules(may_forget=forgets_behind_any_newer_record),
        ),
        ({"is_strong": True, "merged_by": (0, 1, 2), "touch": "all"}, OverlapRules(strong_read=IgnoresHigherBallots)),
    ],
    ids=["forgotten-once-committed", "forgotten-behind-any-newer-record", "strong-read-ignores-higher-ballots"],
)
def test_merge_between_the_replies_to_a_read_hides_the_write_only_from_a_mutant(schedule, mutant):
    models = [OverlapModel(0, rules) for rules in (OverlapRules(), mutant)]
    for model in models:
        model.merge_during_read(**schedule)
    assert [model.stale_reads for model in models] == [0, 1]
