"""Compares a store with the model, and prints each kind of mismatch with the calls that lead to it."""

from __future__ import annotations

import argparse
import gc
import logging
import sys
from collections import Counter
from collections.abc import Iterator

import structlog

from tests.conftest import GC_ALLOCATIONS
from tests.specification.examples import Example, Outcome, run, shrink
from tests.specification.full_run import full_run
from tests.specification.machines import AREAS
from tests.specification.minimums import shortfalls
from tests.specification.stores.targets import TARGETS


def parse_options(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.specification", description=__doc__)
    parser.add_argument("store", choices=TARGETS)
    parser.add_argument("--area", choices=AREAS, help="use only the rules of this area")
    parser.add_argument("--favour", action="append", default=[], metavar="RULE", help="with --area, prefer this rule")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--examples", type=int, default=20)
    parser.add_argument("--no-shrink", action="store_true")
    parser.add_argument("--first", action="store_true", help="stop at the first mismatch, and do not shrink it")
    parser.add_argument("--counts", action="store_true", help="print how often each rule and result occurred")
    return parser.parse_args(arguments)


def outcomes(options: argparse.Namespace, seen: Counter[str]) -> Iterator[Outcome]:
    if options.area is None:
        yield from full_run(options.store, options.seed, options.examples, seen)
        return
    for number in range(options.examples):
        outcome = run(Example(options.store, options.area, options.seed + number, tuple(options.favour)))
        seen.update(outcome.seen)
        yield outcome


def main(arguments: list[str] | None = None) -> int:
    options, seen, kinds = parse_options(arguments), Counter[str](), set()
    gc.freeze()  # Otherwise the collector scans all imported modules again and again.
    gc.set_threshold(GC_ALLOCATIONS)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    logging.getLogger("kvstore.client").addHandler(logging.NullHandler())
    for outcome in outcomes(options, seen):
        if outcome.mismatch and outcome.mismatch.kind not in kinds:
            kinds.add(outcome.mismatch.kind)
            print(outcome if options.no_shrink or options.first else shrink(outcome), end="\n\n", flush=True)
            if options.first:
                return 1
    for name in sorted(seen) if options.counts else ():
        print(f"{seen[name]:6} {name}")
    print(f"{options.store}, seed {options.seed}: {seen['steps']} steps, {len(kinds)} kinds of mismatch")
    if seen["undecided examples"]:
        print(f"{seen['undecided examples']} examples ended early, because the model could not judge a step.")
    too_rare = [] if options.area or kinds else list(shortfalls(options.store, seen))
    for each in too_rare:
        print(f"Too rare: {each.name} occurred {seen[each.name]} times instead of {each.minimum}.")
    return int(bool(kinds or too_rare))


if __name__ == "__main__":
    sys.exit(main())
