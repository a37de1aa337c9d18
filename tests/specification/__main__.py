"""Compares a store with the model, and prints each kind of mismatch with the shortest steps that lead to it."""

from __future__ import annotations

import argparse
import ast
import gc
import logging
import sys
from pathlib import Path

import structlog

from tests.conftest import GC_ALLOCATIONS
from tests.specification.full_run import full_run
from tests.specification.machines import AREAS
from tests.specification.stores.targets import TARGETS
from tests.specification.survey import replay, shrink, survey


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.specification", description=__doc__)
    parser.add_argument("store", choices=TARGETS)
    parser.add_argument("--area", choices=AREAS, help="use only the rules of this area")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--examples", type=int, default=100)
    parser.add_argument("--no-shrink", action="store_true")
    parser.add_argument("--replay", type=Path, metavar="FILE", help="run the printed steps in this file instead")
    options = parser.parse_args()
    gc.freeze()  # Otherwise the collector scans all imported modules again and again.
    gc.set_threshold(GC_ALLOCATIONS)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    logging.getLogger("kvstore.client").addHandler(logging.NullHandler())
    if options.replay:
        finding = replay(options.store, ast.literal_eval(f"[{options.replay.read_text()}]"))
        print(finding or "The store agrees with the model.")
        return int(finding is not None)
    if options.area:
        findings, seen, missing = *survey(options.area, options.store, options.seed, options.examples), []
    else:
        findings, seen, missing = full_run(options.store, options.seed, options.examples)
    steps = sum(count for name, count in seen.items() if name.startswith("rule "))
    print(f"{options.store}, seed {options.seed}: {steps} steps, {len(findings)} kinds of mismatch", flush=True)
    if seen["late examples"]:
        print(f"{seen['late examples']} examples ended early, because a step was too slow to be judged.")
    for finding in findings:
        print(finding if options.no_shrink else shrink(options.store, finding), flush=True)
    if missing and not findings:
        print(f"These never occurred: {', '.join(missing)}.")
    return int(bool(findings or missing))


if __name__ == "__main__":
    sys.exit(main())
