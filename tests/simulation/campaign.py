"""Runs many seeds: `python -m tests.simulation.campaign --seeds 10000 [--jobs 2] [--first 0] [MODE]`.

The command shows a progress bar, and prints a table at the end. Each failing seed is printed with its violation and the
command that replays it. The exit code is 9 if any seed failed, as for `kvstore verify`.
"""

import argparse
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from multiprocessing import get_context
from time import perf_counter

from tests.simulation.history import Violation
from tests.simulation.liveness.probes import NoProgress
from tests.simulation.liveness.shapes import SHAPES, draw_liveness_options
from tests.simulation.options import MODES, SimulationOptions, draw_options
from tests.simulation.runner import SeedReport, run_seed

VIOLATION_EXIT_CODE = 9
BAR_WIDTH = 30
SHOWN_MAX = 20
SEEDS_PER_PROCESS = 100
"""The processes are replaced regularly, because some runs leak megabytes."""
DrawOptions = Callable[[int], SimulationOptions]


@dataclass
class SeedResult:
    """The result of one seed: a report if it passed, and otherwise a description of the failure."""

    seed: int
    report: SeedReport | None
    failure: str = ""
    group: str = ""
    """The shape and the failed operation of a liveness run."""


def try_seed(seed: int, draw: DrawOptions = draw_options) -> SeedResult:
    """Run one seed, and return any exception as a failure."""
    options = draw(seed)
    try:
        return SeedResult(seed, run_seed(seed, options))
    except Violation as violation:
        failure = f"{violation}\n" + "\n".join(violation.__notes__)
        operation = violation.operation if isinstance(violation, NoProgress) else "another violation"
    except Exception as error:
        failure, operation = f"The simulator failed: {error!r}\n{traceback.format_exc()}", "the simulator failed"
    return SeedResult(seed, None, failure, options.liveness_shape and f"{options.liveness_shape}, {operation}")


@dataclass
class Totals:
    """The combined statistics of all seeds in a campaign."""

    seeds: int = 0
    simulated_s: float = 0.0
    cpu_s: float = 0.0
    operations: int = 0
    frames: int = 0
    healed_s: float = 0.0
    outcomes: Counter[str] = field(default_factory=Counter)
    event_counts: Counter[str] = field(default_factory=Counter)
    with_feature: Counter[str] = field(default_factory=Counter)
    failures: list[SeedResult] = field(default_factory=list)

    def add(self, result: SeedResult) -> None:
        """Add the result of one seed."""
        self.seeds += 1
        if result.report is None:
            self.failures.append(result)
            return
        report = result.report
        self.simulated_s += report.simulated_s
        self.cpu_s += report.cpu_s
        self.operations += report.operations
        self.frames += report.frames
        self.healed_s = max(self.healed_s, report.healed_s)
        self.outcomes.update(report.outcomes)
        self.event_counts.update(report.event_counts)
        self.with_feature.update(features(report.options))

    def table(self) -> str:
        """Return the statistics as a Markdown table."""
        rows = [
            ("seeds", f"{self.seeds:,}"),
            ("violated", f"{len(self.failures):,}"),
            ("simulated time", f"{self.simulated_s / 3600:,.1f} h"),
            ("simulated seconds per second of one core", f"{self.simulated_s / max(self.cpu_s, 0.001):,.0f}"),
            ("processor time of a seed that passes", f"{self.cpu_s / max(self.seeds - len(self.failures), 1):.2f} s"),
            ("operations", f"{self.operations:,}"),
            ("  of which " + ", ".join(f"{name} {count:,}" for name, count in sorted(self.outcomes.items())), ""),
            ("frames delivered", f"{self.frames:,}"),
            ("longest time to converge after healing", f"{self.healed_s:.1f} s"),
        ]
        rows += [(f"seeds with {name}", f"{count:,}") for name, count in sorted(self.with_feature.items())]
        rows += [(f"events: {name}", f"{count:,}") for name, count in sorted(self.event_counts.items())]
        return "\n".join(["| | |", "|---|---|", *(f"| {name.strip()} | {value} |" for name, value in rows)])


def features(options: SimulationOptions) -> list[str]:
    """Return the names of the optional features that the seed's options turn on."""
    features_on = {
        f"the shape {options.liveness_shape!r}": options.liveness_shape,
        "five nodes": options.nodes == 5,
        "membership changes": options.operators,
        "two operators at once": options.operators > 1,
        "a single founding node": options.nodes == 1,
        "weak or eventual writes": options.weak_writes or options.eventual_writes,
        "values that expire": options.expiring,
        "locks": options.lock_clients,
        "fenced writes": options.lock_clients and options.fenced,
        "atomic operations and transactions": options.transaction_clients,
        "groups of transactions": options.group_clients,
        "idempotency keys": options.idempotency_keys,
        "votes": options.vote_clients,
        "bursts of writes to one key": options.bursts,
        "mirrors": options.mirror_clients,
        "random levels, r and w": options.quorum_clients,
        "sites": options.named_sites,
        "command clients": options.command_clients,
        "batches": options.batches,
        "listings": options.listings,
        "aggressive tombstone GC": options.aggressive_gc,
        "lost, duplicated or reordered frames": options.loss or options.duplication or options.reordering,
        "clock skew": options.skew_s or options.drift or options.jumps_rate,
    }
    return [name for name, is_on in features_on.items() if is_on]


def run_seeds(seeds: Sequence[int], jobs: int, draw: DrawOptions = draw_options) -> Iterator[SeedResult]:
    """Run the seeds in `jobs` processes. Raise BrokenProcessPool if one of them dies."""
    size = SEEDS_PER_PROCESS * jobs
    for first in range(0, len(seeds), size):
        with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
            yield from pool.map(partial(try_seed, draw=draw), seeds[first : first + size])


def run_campaign(numbers: Sequence[int], jobs: int, draw: DrawOptions) -> Totals:
    """Run the seeds with a progress bar on stderr, and return their totals."""
    totals, seeds = Totals(), len(numbers)
    began_s = perf_counter()
    for result in run_seeds(numbers, jobs, draw):
        totals.add(result)
        if result.failure:
            _clear_progress()
            if len(totals.failures) <= SHOWN_MAX:
                print(f"{result.failure}\n", flush=True)
        if totals.seeds % 5 == 0 or totals.seeds == seeds:
            _show_progress(totals, seeds, perf_counter() - began_s)
    _clear_progress()
    return totals


def _show_progress(totals: Totals, seeds: int, took_s: float) -> None:
    done = totals.seeds / seeds
    left_s = took_s / done - took_s
    full = "#" * int(done * BAR_WIDTH)
    counts = f"{totals.seeds}/{seeds} seeds, {len(totals.failures)} violated"
    text = f"[{full:<{BAR_WIDTH}}] {counts}, {left_s / 60:.0f} min left"
    if sys.stderr.isatty():
        print(f"\r{text}", end="", file=sys.stderr, flush=True)
    elif totals.seeds % max(5, seeds // 20 // 5 * 5) == 0:
        print(text, file=sys.stderr, flush=True)


def _clear_progress() -> None:
    if sys.stderr.isatty():
        print("\r\033[K", end="", file=sys.stderr, flush=True)


def main() -> int:
    """Run the campaign, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.campaign", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1_000, help="number of seeds (default: 1000)")
    parser.add_argument("--first", type=int, default=0, help="first seed (default: 0)")
    parser.add_argument("--jobs", type=int, default=1, help="number of parallel processes (default: 1)")
    parser.add_argument("--liveness", action="store_true", help="require progress beside a lasting fault")
    parser.add_argument("--shape", action="append", choices=SHAPES, help="run only the liveness seeds of this shape")
    for name, (draw, text) in MODES.items():
        parser.add_argument(f"--{name}", dest="draw", action="store_const", const=draw, help=text)
    arguments = parser.parse_args()
    draw = arguments.draw or draw_options
    if arguments.liveness or arguments.shape:
        draw = draw_liveness_options
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    chosen = [seed for seed in seeds if not arguments.shape or draw(seed).liveness_shape in arguments.shape]
    totals = run_campaign(chosen, arguments.jobs, draw)
    print(totals.table())
    if totals.failures:
        print(f"\nFailing seeds: {', '.join(str(result.seed) for result in totals.failures)}")
        for group in sorted({result.group for result in totals.failures if result.group}):
            print(f"  {group}: {sorted(result.seed for result in totals.failures if result.group == group)}")
        return VIOLATION_EXIT_CODE
    return 0


if __name__ == "__main__":
    sys.exit(main())
