"""Run every workload under every fault on real processes, and print the results as a table (the fault matrix).

    python -m tests.e2e.verify.campaign                     each fault alone for 20 s, all workloads at once
    python -m tests.e2e.verify.campaign --time 30 --apart   each fault with each workload separately
    python -m tests.e2e.verify.campaign --faults kill,wipe --nodes 5 --markdown matrix.md

The exit code is 9 if a guarantee was violated, 1 if a fault had no observed effect or a verdict is undecided, and 0
otherwise. The histories of runs that were not valid are kept, and their paths are printed.
"""

import argparse
import asyncio
import datetime
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from rich.console import Console
from rich.table import Table

from kvstore.cli.common.errors import ExitCode
from kvstore.tools.local.cluster import ClusterFailed
from kvstore.tools.verify.faults.schedule import parse_fault_kinds
from kvstore.tools.verify.history import History
from kvstore.tools.verify.judge import judge
from kvstore.tools.verify.plan import WORKLOADS, RunPlan
from kvstore.tools.verify.runs import RunResult, run_local

TIME_S = 20.0
MINUTES = 120.0
TOGETHER_S = 6.0
"""The minimum time per fault in the run that combines all faults."""
VERDICT_LABELS = {"valid": "valid", "violated": "**VIOLATED**", "undecided": "undecided", "": "-"}
WORST_FIRST = ("violated", "undecided", "valid", "")
TOGETHER = "all at once"

Log = Callable[[str], None]


@dataclass
class Row:
    """The results of the runs with one fault."""

    fault: str
    verdicts: dict[str, str] = field(default_factory=dict)
    """The verdict of each workload."""
    operations: int = 0
    unknown: int = 0
    failed: int = 0
    slowed: int = 0
    evidence: list[str] = field(default_factory=list)
    """What was observed of each fault, such as a node being reported down."""
    unobserved_faults: list[str] = field(default_factory=list)
    """The faults that had no observed effect."""
    liveness_failures: list[str] = field(default_factory=list)
    kept_directories: list[str] = field(default_factory=list)
    """The directories of the runs that need investigation."""
    is_complete: bool = True
    """False if the time limit was reached before the runs finished."""

    def record_verdict(self, workload: str, verdict: str) -> None:
        """Record a verdict for the workload, unless a worse one is already recorded."""
        self.verdicts[workload] = min(verdict, self.verdicts.get(workload, ""), key=WORST_FIRST.index)


class SilentProgress:
    """A progress reporter that prints nothing, because the final table has the results."""

    def print_line(self, text: str) -> None:
        """Discard the line."""

    def show(self, text: str, done: float, total: float) -> None:
        """Discard the progress update."""


def verdicts_of(history: History, workloads: Sequence[str]) -> dict[str, str]:
    """Check the history of each workload separately, and return the verdicts."""
    verdicts = {}
    for workload in workloads:
        operations = History(operation for operation in history if operation.extra.get("workload") == workload)
        verdicts[workload] = str(judge(operations).verdict)
    return verdicts


async def run_one(options: argparse.Namespace, faults: Sequence[str], workloads: Sequence[str], row: Row) -> None:
    """Run the workloads and faults on a new cluster, and add the results to the row."""
    directory = Path(tempfile.mkdtemp(prefix="kvstore-campaign-"))
    plan = RunPlan(
        directory,
        max(options.time, TOGETHER_S * len(faults)),
        workloads=workloads,
        rate=options.rate,
        seed=options.seed,
        nodes=options.nodes,
        faults=faults,
    )
    try:
        result = await run_local(plan, SilentProgress())
    except ClusterFailed as failed:
        row.liveness_failures.append(f"the cluster failed to start: {failed}")
        row.kept_directories.append(str(directory))
        return
    verdicts = verdicts_of(result.history, workloads)
    for workload, verdict in verdicts.items():
        row.record_verdict(workload, verdict)
    add_result(result, row)
    if set(verdicts.values()) == {"valid"} and not result.liveness_failures:
        shutil.rmtree(directory)
    else:
        row.kept_directories.append(str(directory))


def add_result(result: RunResult, row: Row) -> None:
    """Add the operation counts of a run and the effects of its faults to the row."""
    row.operations += len(result.history)
    row.unknown += sum(operation.outcome == "unknown" for operation in result.history)
    row.failed += sum(fault.failed_operations for fault in result.faults)
    row.slowed += sum(fault.slow_operations for fault in result.faults)
    row.unobserved_faults += result.unobserved_faults
    row.liveness_failures += result.liveness_failures
    row.evidence += result.notes
    row.evidence += [fault.evidence or fault.skip_reason or "nothing" for fault in result.faults]


async def run_matrix(options: argparse.Namespace, log: Log) -> list[Row]:
    """Run each fault until the time limit is reached, and return one row per fault."""
    kinds = parse_fault_kinds(options.faults)
    cells: list[tuple[str, list[str]]] = [("none", []), *((kind, [kind]) for kind in kinds), (TOGETHER, kinds)]
    rows = []
    end_s = asyncio.get_running_loop().time() + options.minutes * 60
    for name, faults in cells:
        row = Row(name)
        try:
            async with asyncio.timeout_at(end_s):
                for workloads in (
                    [[workload] for workload in options.workloads] if options.apart else [list(options.workloads)]
                ):
                    await run_one(options, faults, workloads, row)
        except TimeoutError:
            if asyncio.get_running_loop().time() < end_s:
                raise
            row.is_complete = False
        rows.append(row)
        verdicts = ", ".join(f"{workload} {verdict}" for workload, verdict in row.verdicts.items())
        log(f"{name}: {verdicts}; {describe_effect(row)}")
    return rows


def describe_effect(row: Row) -> str:
    """Describe the observed effect of the row's fault, and any liveness failures."""
    if not row.is_complete:
        effect = "INCOMPLETE: the time limit was reached"
    elif row.fault == "none":
        effect = "no fault"
    elif row.fault == TOGETHER:
        effect = (
            f"NO EFFECT OBSERVED: {', '.join(row.unobserved_faults)}"
            if row.unobserved_faults
            else "all faults had an observed effect"
        )
    else:
        first = row.evidence[0] if row.evidence else "nothing"
        effect = f"NO EFFECT OBSERVED: {first}" if row.unobserved_faults else first
    return "; ".join([effect, *row.liveness_failures])


def cells_of(row: Row, workloads: Sequence[str]) -> Iterator[str]:
    """Yield the table cells of a row."""
    yield row.fault
    yield from (VERDICT_LABELS[row.verdicts.get(workload, "")] for workload in workloads)
    yield from (f"{number:,}" for number in (row.operations, row.unknown, row.failed, row.slowed))
    yield describe_effect(row)


def columns(workloads: Sequence[str]) -> list[str]:
    """Return the column headings of the table."""
    return ["fault", *workloads, "calls", "unknown", "failed", "slowed", "observed effect"]


def markdown(rows: Sequence[Row], options: argparse.Namespace, title: str) -> str:
    """Return the table as Markdown."""
    headings = columns(options.workloads)
    lines = [f"{title}.", "", f"| {' | '.join(headings)} |", f"|{'---|' * len(headings)}"]
    lines += [f"| {' | '.join(cell.replace('|', '/') for cell in cells_of(row, options.workloads))} |" for row in rows]
    return "\n".join(lines) + "\n"


def make_title(options: argparse.Namespace) -> str:
    """Return the table's title: the time, the commit and the options. Call this before the run, as HEAD may move."""
    when = datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d %H:%M UTC")
    commit = subprocess.run(["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, check=False)
    mode = "each workload alone" if options.apart else "all workloads at once"
    revision = f"commit {commit.stdout.strip() or 'unknown'}"
    return f"{when}, {revision}: {options.nodes} nodes, {options.time:g} s for each fault, {mode}, seed {options.seed}"


def print_table(rows: Sequence[Row], options: argparse.Namespace, title: str) -> None:
    """Print the table."""
    table = Table(title=title, title_justify="left", box=None, pad_edge=False)
    for name in columns(options.workloads):
        table.add_column(name, justify="right" if name in {"calls", "unknown", "failed", "slowed"} else "left")
    for row in rows:
        table.add_row(*(cell.replace("*", "") for cell in cells_of(row, options.workloads)))
    width = None if sys.stdout.isatty() else 240
    Console(width=width, markup=False, highlight=False).print(table)


def exit_code(rows: Sequence[Row]) -> ExitCode:
    """Return the exit code for the worst result among the rows."""
    verdicts = {verdict for row in rows for verdict in row.verdicts.values()}
    if "violated" in verdicts or any(row.liveness_failures for row in rows):
        return ExitCode.VIOLATION
    all_observed = all(row.is_complete and not row.unobserved_faults for row in rows)
    return ExitCode.DONE if verdicts == {"valid"} and all_observed else ExitCode.UNEXPECTED


def parse_arguments(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the command-line arguments."""
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.verify.campaign", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--time", type=float, default=TIME_S, help="seconds for each fault")
    parser.add_argument("--faults", default="all")
    parser.add_argument("--workloads", type=lambda text: text.split(","), default=list(WORKLOADS))
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rate", type=float, default=150.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--minutes", type=float, default=MINUTES, help="time limit for the whole matrix")
    parser.add_argument("--apart", action="store_true", help="run each workload separately")
    parser.add_argument("--markdown", type=Path, help="where to write the table")
    return parser.parse_args(arguments)


def main() -> int:
    """Run the fault matrix and return the exit code."""
    options = parse_arguments()
    title = make_title(options)
    rows = asyncio.run(run_matrix(options, lambda text: print(text, file=sys.stderr, flush=True)))
    print_table(rows, options, title)
    if options.markdown is not None:
        options.markdown.write_text(markdown(rows, options, title))
    for row in rows:
        for directory in row.kept_directories:
            print(
                f"{row.fault}: look at {directory} (kvstore verify --history {directory}/history.jsonl)",
                file=sys.stderr,
            )
    return exit_code(rows)


if __name__ == "__main__":
    sys.exit(main())
