"""Replays one seed and prints every event of the run: `python -m tests.simulation SEED [MODE]`."""

import argparse

from tests.simulation.liveness.shapes import draw_liveness_options
from tests.simulation.options import MODES, draw_options
from tests.simulation.runner import run_seed

parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
parser.add_argument("seed", type=int)
parser.add_argument("--liveness", action="store_true", help="require progress beside a lasting fault")
for name, (draw, text) in MODES.items():
    parser.add_argument(f"--{name}", dest="draw", action="store_const", const=draw, help=text)
arguments = parser.parse_args()
draw = draw_liveness_options if arguments.liveness else arguments.draw or draw_options
options = draw(arguments.seed)
print(f"seed {arguments.seed}: {options.describe()}")
print(run_seed(arguments.seed, options, verbose=True))
