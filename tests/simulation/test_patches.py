"""Tests that JSON patches merge in the order of time, through partitions, crashes and tombstone collection."""

from dataclasses import replace

import pytest

from tests.simulation import patch_scenarios
from tests.simulation.runner import run_seed


@pytest.mark.parametrize(("seed", "nodes"), [(0, 3), (1, 3), (2, 4), (3, 5)])
def test_documents_equal_their_writes_in_the_order_of_time(seed, nodes):
    run_seed(seed, replace(patch_scenarios.OPTIONS, nodes=nodes), script=patch_scenarios.edit_through_faults)


@pytest.mark.parametrize(
    "script",
    [
        patch_scenarios.deliver_a_put_after_later_patches,
        patch_scenarios.purge_a_delete_before_an_older_patch_arrives,
        patch_scenarios.put_under_a_prepared_ballot,
        patch_scenarios.put_right_after_a_patch_at_its_node,
        patch_scenarios.remove_the_marks,
    ],
)
def test_scenario(script):
    run_seed(0, patch_scenarios.OPTIONS, script=script)
