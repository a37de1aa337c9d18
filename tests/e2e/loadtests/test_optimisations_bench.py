"""The benchmark of the optimisations patches private names, so these tests show when a change has broken it."""

from itertools import chain

import pytest

from loadtests.bench.optimisations.command import gain_interval, gain_percent, main
from loadtests.bench.optimisations.patches import PATCHES
from loadtests.bench.optimisations.workloads import WORKLOADS
from tests.e2e.loadtests.tables import rows_of


def test_each_optimisation_has_a_workload_and_patches_names_that_exist():
    assert list(PATCHES) == list(WORKLOADS)
    assert [name for patches in PATCHES.values() for owner, name, _ in patches if not hasattr(owner, name)] == []


def test_each_workload_has_one_way_to_run_a_round():
    for workload in chain.from_iterable(WORKLOADS.values()):
        assert sum(map(bool, (workload.call, workload.script, workload.run_round))) == 1, workload.title


def test_a_rare_slow_round_lowers_the_gain_and_widens_its_interval():
    steady = [(150, 100)] * 9
    assert (gain_percent(steady), *gain_interval(steady)) == pytest.approx((50, 50, 50))
    with_stall = [*steady, (50, 100)]
    assert (gain_percent(with_stall), *gain_interval(with_stall)) == pytest.approx((40, 20, 50))


@pytest.mark.cluster
@pytest.mark.extended
@pytest.mark.parametrize("name", WORKLOADS)
def test_a_store_serves_the_workloads_without_the_optimisation(name):
    rows = rows_of(main, f"{name} --rounds 1 --seconds 0.05 --keys-max 200")
    assert [row[:2] for row in rows] == [[name, workload.title] for workload in WORKLOADS[name]]
