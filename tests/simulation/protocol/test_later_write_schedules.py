"""Tests under random schedules that no prepared ballot is used below a hidden weak write."""

from kvstore.cluster.protocol.prepared import BallotExpiry
from tests.simulation.protocol.later_write_model import is_correct

SEEDS = range(100)


def test_no_ballot_below_a_hidden_write_is_used() -> None:
    assert [seed for seed in SEEDS if not is_correct(seed)] == []


class DoubtForgotten(BallotExpiry):
    """A mutant that uses old ballots again once every member reports no waiting write."""

    def expired_up_to(self) -> int:
        self._expired = 0
        return super().expired_up_to()


def test_schedules_catch_old_ballots_that_become_usable_again() -> None:
    assert not all(is_correct(seed, DoubtForgotten) for seed in SEEDS)


def test_schedules_catch_a_restarted_member_that_reports_no_waiting_write() -> None:
    assert not all(is_correct(seed, admits_restarts=False) for seed in SEEDS)
