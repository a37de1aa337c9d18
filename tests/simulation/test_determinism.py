"""Tests that a seed produces the same run in every process, whatever Python's hash seed is."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.simulation.options import draw_options
from tests.simulation.runner import run_seed

SEEDS = (3, 10, 36)


@pytest.mark.parametrize("seed", SEEDS)
def test_seed_gives_the_same_trace_under_any_hash_seed(seed: int) -> None:
    program = f"from tests.simulation.runner import run_seed; print(run_seed({seed}).digest)"
    digests = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            check=True,
            capture_output=True,
            text=True,
        ).stdout.strip()
        for hash_seed in ("1", "4242")
    }
    digests.add(run_seed(seed).digest)
    assert len(digests) == 1, digests


def test_different_seeds_give_different_runs() -> None:
    assert run_seed(1).digest != run_seed(2).digest
    assert draw_options(1) != draw_options(2)
    assert draw_options(1) == draw_options(1)
