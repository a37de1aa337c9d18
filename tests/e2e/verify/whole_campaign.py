"""`make campaign`: run all searches for violations within one time limit, and print the results as one table.

    python -m tests.e2e.verify.whole_campaign --seeds 200 --seconds 5 --faults kill --minutes 15

The parts run in this order, and each may use the time that the earlier ones left:

* Simulation seeds (tests/simulation/campaign.py).
* Mutation tests of the simulator (tests/simulation/faults.py). Each mutant disables one rule of the code, and some seed
must detect it. No file of the manual is updated.
* The fault matrix: every workload under every fault on real processes (tests/e2e/verify/campaign.py).

The exit code is 9 if a guarantee was violated. It is 1 if a mutant survived, a verdict is undecided, a fault had no
observed effect or the time limit was reached. Otherwise it is 0.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from multiprocessing import TimeoutError as PoolTimeout
from multiprocessing import get_context
from typing import Any, TypeVar

from rich.console import Console
from rich.table import Table

from kvstore.cli.common.errors import ExitCode
from kvstore.tools.verify.plan import WORKLOADS
from tests.e2e.verify import campaign
from tests.simulation import faults
from tests.simulation.campaign import SHOWN_MAX, Totals, try_seed

SEEDS = 10_000
MINUTES = 240.0
SEEDS_PER_PROCESS = 200
"""How many seeds a worker process runs before it is replaced, so that its memory use does not accumulate."""
PROGRESS_LINES = 20
"""How many progress lines are printed while the seeds run."""
TABLE_WIDTH = 200

Item = TypeVar("Item")
Result = TypeVar("Result")


@dataclass(frozen=True)
class ResultLine:
    """One line of the result table."""

    part: str
    subject: str
    result: str
    details: str
    code: ExitCode = ExitCode.DONE


class Deadline:
    """The time limit of the whole campaign."""

    def __init__(self, minutes: float) -> None:
        self._end_s = time.monotonic() + minutes * 60

    def left_s(self) -> float:
        """Return the remaining seconds, or 0 if the deadline has passed."""
        return max(self._end_s - time.monotonic(), 0.0)


def log(text: str) -> None:
    """Print progress to stderr, because stdout is reserved for the table."""
    print(text, file=sys.stderr, flush=True)


def map_until_deadline(
    work: Callable[[Item], Result], items: Iterable[Item], jobs: int, deadline: Deadline
) -> Iterator[Result]:
    """Run `work` on each item in `jobs` processes, and yield the results as they finish. Stop at the deadline."""
    with get_context("spawn").Pool(jobs, maxtasksperchild=SEEDS_PER_PROCESS) as pool:
        results = pool.imap_unordered(work, items)
        while True:
            try:
                yield results.next(timeout=deadline.left_s())
            except (StopIteration, PoolTimeout):
                return


def run_seeds(options: argparse.Namespace, deadline: Deadline) -> ResultLine:
    """Run the simulation seeds and return their line of the table."""
    totals = Totals()
    every = max(options.seeds // PROGRESS_LINES, 1)
    for outcome in map_until_deadline(
        try_seed, range(options.first, options.first + options.seeds), options.jobs, deadline
    ):
        totals.add(outcome)
        if outcome.failure and len(totals.failures) <= SHOWN_MAX:
            log(f"{outcome.failure}\n")
        if totals.seeds % every == 0:
            log(f"{totals.seeds:,} of {options.seeds:,} seeds, {len(totals.failures)} violated")
    result = "valid"
    code = ExitCode.DONE
    if totals.seeds < options.seeds:
        result = f"INCOMPLETE: the time limit was reached after {totals.seeds:,} seeds"
        code = ExitCode.UNEXPECTED
    if totals.failures:
        seeds = ", ".join(str(outcome.seed) for outcome in totals.failures[:SHOWN_MAX])
        result = f"VIOLATED by {len(totals.failures):,}: {seeds}"
        code = ExitCode.VIOLATION
    numbers = (
        f"{totals.simulated_s / 3600:,.1f} h simulated, {totals.operations:,} operations, {totals.frames:,} frames"
    )
    return ResultLine(
        "simulator", f"seeds {options.first:,} to {options.first + options.seeds - 1:,}", result, numbers, code
    )


def catch_mutant(name: str) -> tuple[str, faults.Caught | None]:
    """Search for a seed that detects the named mutant. This function runs in a worker process."""
    return name, faults.catch(faults.BY_NAME[name])


def run_mutants(
    names: Sequence[str], jobs: int, deadline: Deadline, catch: Callable[[str], Any] = catch_mutant
) -> list[ResultLine]:
    """Run the mutation tests and return one line per mutant."""
    found: dict[str, faults.Caught | None] = {}
    for name, detection in map_until_deadline(catch, names, jobs, deadline):
        found[name] = detection
        log(f"{name}: {detection.violation[:100] if detection is not None else 'NOT CAUGHT'}")
    return [_mutant_line(name, found) for name in names]


def _mutant_line(name: str, found: dict[str, faults.Caught | None]) -> ResultLine:
    detection = found.get(name)
    if detection is not None:
        return ResultLine("mutant", name, "caught", f"by seed {detection.seeds - 1}, after {detection.seconds:.0f} s")
    result = (
        f"NOT CAUGHT within {faults.SEEDS_MAX} seeds" if name in found else "INCOMPLETE: the time limit was reached"
    )
    return ResultLine("mutant", name, result, "", ExitCode.UNEXPECTED)


def run_fault_matrix(options: argparse.Namespace, deadline: Deadline) -> list[ResultLine]:
    """Run the fault matrix on real processes and return one line per fault."""
    arguments = ["--faults", options.faults, "--time", str(options.seconds), "--minutes", str(deadline.left_s() / 60)]
    arguments += [
        "--workloads",
        ",".join(options.workloads),
        "--seed",
        str(options.seed),
        "--nodes",
        str(options.nodes),
    ]
    rows = asyncio.run(campaign.run_matrix(campaign.parse_arguments(arguments), log))
    for row in rows:
        for directory in row.kept_directories:
            log(f"{row.fault}: look at {directory} (kvstore verify --history {directory}/history.jsonl)")
    return [_matrix_line(row) for row in rows]


def _matrix_line(row: campaign.Row) -> ResultLine:
    by_verdict: dict[str, list[str]] = {}
    for workload, verdict in row.verdicts.items():
        by_verdict.setdefault(verdict, []).append(workload)
    if set(by_verdict) == {"valid"}:
        result = f"valid ({len(row.verdicts)} workloads)"
    else:
        result = "; ".join(f"{verdict}: {', '.join(workloads)}" for verdict, workloads in sorted(by_verdict.items()))
    numbers = f"{row.operations:,} calls, {row.unknown:,} unknown; {campaign.describe_effect(row)}"
    return ResultLine("processes", row.fault, result or "nothing", numbers, campaign.exit_code([row]))


def exit_code(lines: Iterable[ResultLine]) -> ExitCode:
    """Return the worst exit code of the lines. A violation is worse than an inconclusive result."""
    codes = {line.code for line in lines}
    return next((code for code in (ExitCode.VIOLATION, ExitCode.UNEXPECTED) if code in codes), ExitCode.DONE)


def print_table(lines: Sequence[ResultLine], title: str) -> None:
    """Print the table."""
    table = Table(title=title, title_justify="left", box=None, pad_edge=False)
    for name in ("part", "subject", "result", "details"):
        table.add_column(name, overflow="fold")
    for line in lines:
        table.add_row(line.part, line.subject, line.result, line.details)
    Console(width=None if sys.stdout.isatty() else TABLE_WIDTH, markup=False, highlight=False).print(table)


def parse_arguments(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the command-line arguments."""
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.verify.whole_campaign", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--seeds", type=int, default=SEEDS, help="number of simulation seeds")
    parser.add_argument("--first", type=int, default=0, help="first simulation seed")
    parser.add_argument("--jobs", type=int, default=2, help="number of simulator processes")
    parser.add_argument("--faults", default="all", help="faults of the matrix, as in `kvstore verify --faults`")
    parser.add_argument("--seconds", type=float, default=campaign.TIME_S, help="time for each fault of the matrix")
    parser.add_argument("--workloads", type=lambda text: text.split(","), default=list(WORKLOADS))
    parser.add_argument("--nodes", type=int, default=3, help="number of nodes in the fault matrix")
    parser.add_argument("--seed", type=int, default=1, help="seed of the fault matrix")
    parser.add_argument("--proofs", type=lambda text: text.split(","), default=list(faults.BY_NAME), metavar="LIST",
                        help="mutants to test (default: all)")  # fmt: skip
    parser.add_argument("--minutes", type=float, default=MINUTES, help="time limit for the whole campaign")
    return parser.parse_args(arguments)


def main() -> int:
    """Run the whole campaign and return the exit code."""
    options = parse_arguments()
    title = campaign.make_title(argparse.Namespace(**vars(options), time=options.seconds, apart=False))
    deadline = Deadline(options.minutes)
    lines = [run_seeds(options, deadline)]
    lines += run_mutants(options.proofs, options.jobs, deadline)
    lines += run_fault_matrix(options, deadline)
    print_table(lines, title)
    code = exit_code(lines)
    took_s = options.minutes * 60 - deadline.left_s()
    summaries = {ExitCode.DONE: "All checks passed", ExitCode.VIOLATION: "VIOLATED: a guarantee was broken"}
    print(
        f"\n{summaries.get(code, 'Inconclusive')}. The campaign took {took_s / 60:.0f} of {options.minutes:g} minutes."
    )
    return code


if __name__ == "__main__":
    sys.exit(main())
