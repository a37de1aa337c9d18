"""Runs a sample of the crashes during membership changes. `make campaign` runs all of them."""

import pytest

from tests.simulation.crashes import CASES, run_case
from tests.support.tiers import extended

STRIDE = 13
"""The stride has no common factor with the number of crash points of any change, so the sample covers every point."""


@pytest.mark.parametrize(
    "case", [case if index % 39 == 0 else extended(case) for index, case in enumerate(CASES[::STRIDE])]
)
def test_membership_change_ends_despite_a_crash(case: str) -> None:
    run_case(case)
