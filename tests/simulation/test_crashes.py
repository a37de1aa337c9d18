"""Some of the crashes in a change of members; all of them with `make campaign`."""

from __future__ import annotations

import pytest

from tests.simulation.crashes import CASES, run_case

STRIDE = 13
"""Has no factor in common with the number of moments of any change, so that all of them come up."""


@pytest.mark.parametrize("case", CASES[::STRIDE])
def test_a_change_ends_whoever_is_killed_at_whichever_step(case: str) -> None:
    run_case(case)
