"""Replays one seed and prints every event of the run: `python -m tests.simulation SEED`."""

from __future__ import annotations

import sys

from tests.simulation.options import draw_options
from tests.simulation.runner import run_seed

seed = int(sys.argv[1])
print(f"seed {seed}: {draw_options(seed).describe()}")
report = run_seed(seed, verbose=True)
print(report)
