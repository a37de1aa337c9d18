"""Tests in virtual time that local quorums keep their guarantees. faults.py has a mutant for each scenario."""

import pytest

from tests.simulation import local_quorums
from tests.simulation.runner import run_seed
from tests.support.tiers import quick_first

SCRIPTS = [
    local_quorums.stay_at_the_site,
    local_quorums.outrun_the_site,
    local_quorums.merge_before_the_handover,
    local_quorums.fill_the_disk_of_a_holder,
    local_quorums.lose_the_only_disk_of_a_site,
]


@pytest.mark.parametrize("script", quick_first(1, SCRIPTS))
def test_local_reads_see_local_writes(script) -> None:
    run_seed(0, local_quorums.OPTIONS, script=script)


@pytest.mark.extended
def test_local_reads_see_a_write_after_one_of_its_holders_was_replaced() -> None:
    run_seed(0, local_quorums.WITH_SPARE, script=local_quorums.replace_a_dead_holder)
