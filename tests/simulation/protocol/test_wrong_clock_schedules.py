"""Tests weak writes under random schedules in which one node's clock is far ahead."""

from collections.abc import Generator
from dataclasses import replace
from typing import Any

import pytest

from kvstore.cluster.protocol.messages.replication import PeerResult
from kvstore.cluster.protocol.writes.weak_write import WeakWrite
from tests.simulation.protocol.register_model import Rules, ScheduleOptions
from tests.simulation.protocol.wrong_clock_model import OPTIONS, WrongClockModel, is_correct
from tests.support.tiers import quick_first, with_seeds

SEEDS = 250
MUTANT_SEEDS = 6_000


@pytest.mark.parametrize(
    "options", quick_first(1, [OPTIONS, replace(OPTIONS, loss=0.0, crash=0.0), replace(OPTIONS, relay=0.3)])
)
@with_seeds(80, SEEDS)
def test_schedules_with_a_wrong_clock_are_linearizable_and_converge(options: ScheduleOptions, seeds: range) -> None:
    before = WrongClockModel.restarts
    for seed in seeds:
        assert is_correct(seed, Rules(), options), seed
    assert WrongClockModel.restarts > before, "no weak write was restarted, so nothing was tested"


class SilenceIsRefusal(WeakWrite):
    """A mutant that assumes that no replica has the write, even if some have accepted it or have not replied."""

    def _accept(self, yielding: bool) -> Generator[Any, Any, list[tuple[int, PeerResult]]]:
        replies = yield from super()._accept(yielding)
        if any(self.has_future_version(reply) for _, reply in replies):
            self.may_be_applied = False
        return replies


@pytest.mark.extended
def test_schedules_catch_restart_of_a_weak_write_that_may_be_applied() -> None:
    assert not all(is_correct(seed, Rules(weak_write=SilenceIsRefusal)) for seed in range(MUTANT_SEEDS))
