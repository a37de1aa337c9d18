"""Compares a store with the model, and prints each kind of mismatch with the calls that lead to it."""

import argparse
import gc
import logging
import sys
from collections import Counter
from collections.abc import Iterator
from itertools import islice

import structlog

from tests.conftest import GC_ALLOCATIONS
from tests.specification.examples import Example, Outcome, run, shrink
from tests.specification.full_run import full_run
from tests.specification.machines import AREAS
from tests.specification.minimums import shortfalls
from tests.specification.quick_runs import ALL_EXAMPLES, EXAMPLES, SEED
from tests.specification.stores.targets import TARGETS


def parse_options(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.specification", description=__doc__)
    parser.add_argument("store", choices=TARGETS)
    parser.add_argument("--area", choices=AREAS, action="append", help="use only the rules of this area")
    parser.add_argument("--seed", type=int, default=SEED, help="the first seed; `make test` uses the default")
    parser.add_argument("--seeds", type=int, default=1, help="repeat the run with this many seeds")
    parser.add_argument("--example", type=int, help="with --area, run only the example with this number")
    parser.add_argument("--favour", action="append", default=[], metavar="RULE", help="with --example, prefer a rule")
    parser.add_argument("--no-shrink", action="store_true")
    parser.add_argument("--first", action="store_true", help="stop at the first mismatch, and do not shrink it")
    parser.add_argument("--counts", action="store_true", help="print how often each rule and result occurred")
    parser.add_argument("--quick", action="store_true", help="in a namespace, run only what `make test-all` runs")
    parser.add_argument("--limit", type=int, help="stop each area after this many examples, and check no minimum count")
    options = parser.parse_args(arguments)
    options.examples = (EXAMPLES if options.quick else ALL_EXAMPLES).get(options.store, {"everything": 1})
    return options


def outcomes(options: argparse.Namespace, area: str, seed: int, seen: Counter[str]) -> Iterator[Outcome]:
    if options.example is None:
        yield from islice(full_run(options.store, area, seed, options.examples.get(area, 1), seen), options.limit)
    else:
        outcome = run(Example(options.store, area, options.example, tuple(options.favour)))
        seen.update(outcome.seen)
        yield outcome


def passes(options: argparse.Namespace, area: str, seed: int) -> bool:
    seen, kinds = Counter[str](), set()
    for outcome in outcomes(options, area, seed, seen):
        if outcome.mismatch and outcome.mismatch.kind not in kinds:
            kinds.add(outcome.mismatch.kind)
            print(outcome if options.no_shrink or options.first else shrink(outcome), end="\n\n", flush=True)
            if options.first:
                return False
    for name in sorted(seen) if options.counts else ():
        print(f"{seen[name]:6} {name}")
    print(f"{options.store}, {area}, seed {seed}: {seen['steps']} steps, {len(kinds)} kinds of mismatch", flush=True)
    if seen["undecided examples"]:
        print(f"{seen['undecided examples']} examples ended early, because the model could not judge a step.")
    is_full_run = options.example is None and options.limit is None
    too_rare = list(shortfalls(options.store, area, seen)) if is_full_run and not kinds else []
    for each in too_rare:
        print(f"Too rare: {each.name} occurred {seen[each.name]} times instead of {each.minimum}.")
    return not (kinds or too_rare)


def configure_process() -> None:
    gc.freeze()  # Otherwise the collector scans all imported modules again and again.
    gc.set_threshold(GC_ALLOCATIONS)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    logging.getLogger("kvstore.client").addHandler(logging.NullHandler())


def main(arguments: list[str] | None = None) -> int:
    options = parse_options(arguments)
    configure_process()
    areas = options.area or options.examples
    seeds = range(options.seed, options.seed + options.seeds)
    results = (passes(options, area, seed) for seed in seeds for area in areas)
    return int(not all(results if options.first else list(results)))


if __name__ == "__main__":
    sys.exit(main())
