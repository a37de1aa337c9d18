"""Tests that a seed produces the same run in every process, whatever Python's hash seed is."""

import os
import subprocess
import sys

import pytest

from tests.simulation.options import SimulationOptions, draw_options
from tests.simulation.runner import run_seed

SEEDS = (3, 10, 36)


@pytest.mark.extended
@pytest.mark.parametrize("seed", SEEDS)
def test_seed_gives_the_same_trace_under_any_hash_seed(seed: int) -> None:
    program = f"from tests.simulation.runner import run_seed; print(run_seed({seed}).digest)"
    other_hash_seed = "4242" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    environment = {**os.environ, "PYTHONHASHSEED": other_hash_seed}
    digest = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True).strip()
    assert run_seed(seed).digest == digest


@pytest.mark.extended
def test_different_seeds_give_different_runs() -> None:
    short = SimulationOptions(duration_s=1.0)
    assert run_seed(1, short).digest != run_seed(2, short).digest
    assert draw_options(1) != draw_options(2)
    assert draw_options(1) == draw_options(1)
