"""Replays one seed and prints every event of the run: `python -m tests.simulation SEED [MODE]`."""

from __future__ import annotations

import argparse

from tests.simulation.liveness.shapes import draw_liveness_options
from tests.simulation.options import draw_mirror_options, draw_options, draw_quorum_options
from tests.simulation.runner import run_seed

parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
parser.add_argument("seed", type=int)
parser.add_argument("--liveness", action="store_true", help="require progress beside a lasting fault")
parser.add_argument("--mirrors", action="store_true", help="add clients that keep a mirror")
parser.add_argument("--quorums", action="store_true", help="add clients with random levels, r and w")
arguments = parser.parse_args()
draw = draw_liveness_options if arguments.liveness else draw_mirror_options if arguments.mirrors else draw_options
options = (draw_quorum_options if arguments.quorums else draw)(arguments.seed)
print(f"seed {arguments.seed}: {options.describe()}")
print(run_seed(arguments.seed, options, verbose=True))
