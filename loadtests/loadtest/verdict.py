"""The verdict of a load test: the threshold results, the consistency check, the exit code and the printed table."""

import sys
from collections import Counter
from enum import IntEnum
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct, field
from rich.console import Console
from rich.table import Table
from rich.text import Text

from kvstore.loadtest.steps import GENERATOR_BEHIND, Capacity, Step, step_table
from kvstore.loadtest.thresholds import ThresholdResult

GOOD = "green"
BAD = "bold red"
WIDTH = 120
"""The width of the table when the output is not a terminal."""
MISSED_LIMITS = {
    "requests_min": "{} requests were sent, and the minimum is {}",
    "failures_max": "{}% of the requests failed, and the limit is {}%",
    "p95_ms": "p95 was {} ms, and the limit is {} ms",
    "p99_ms": "p99 was {} ms, and the limit is {} ms",
}
CheckVerdict = Literal["held", "violated", "undecided"]


class VerifierResult(Struct, frozen=True):
    """The result of the consistency check that ran during a load test."""

    check: str
    verdict: CheckVerdict
    detail: str = field(name="words")


class LoadTestExitCode(IntEnum):
    """The exit codes of a load test. A consistency violation takes precedence, and is 9 as in `kvstore verify`."""

    PASSED = 0
    FAILED = 1
    """A threshold was not met, the consistency check was undecided, or the test itself had a problem."""
    VIOLATED = 9


class LoadTestVerdict(Struct, frozen=True):
    """All results that determine the exit code of a load test. This is the content of verdict.json."""

    profile: str
    rows: list[ThresholdResult]
    findings: list[VerifierResult]
    problems: list[str] = field(default_factory=list, name="troubles")
    """Problems with the test run itself. Any problem makes the test inconclusive."""
    warnings: list[str] = field(default_factory=list)
    """Reasons to doubt the figures. They do not change the exit code."""
    seconds: float = 0.0
    """The time from the start of the load to its last response."""
    workload: list[str] = field(default_factory=list)
    """Sentences that state the target, the load and the requests."""
    steps: list[Step] = field(default_factory=list)
    capacity: Capacity | None = None
    scenario_exit_code: int = 0
    """The `process_exit_code` with which a scenario has failed the test itself."""

    @property
    def exit_code(self) -> LoadTestExitCode:
        """The exit code for the worst of the results."""
        verdicts = {finding.verdict for finding in self.findings}
        if "violated" in verdicts:
            return LoadTestExitCode.VIOLATED
        has_failed = self.scenario_exit_code or self._no_rate_held or any(row.broken for row in self.rows)
        if "undecided" in verdicts or self.problems or has_failed:
            return LoadTestExitCode.FAILED
        return LoadTestExitCode.PASSED

    @property
    def _no_rate_held(self) -> bool:
        return self.capacity is not None and not self.capacity.rate

    @property
    def has_limits(self) -> bool:
        """Whether any row shows a limit. The profile `capacity` applies its limits to the steps instead."""
        return any(limit for row in self.rows for _, limit in _figures(row).values())

    def missed_limits(self) -> list[str]:
        """Return a sentence for each limit that was missed."""
        return [
            f"{row.measured.name}: {MISSED_LIMITS[name].format(*_figures(row)[name])}."
            for row in self.rows
            for name in row.broken
        ]

    def summary(self) -> str:
        """Return one line with the outcome, the reason if the test did not pass, and the totals."""
        requests = sum(row.measured.requests for row in self.rows)
        failures = sum(row.measured.failures for row in self.rows)
        totals = f"{requests:,} requests"
        totals += f" in {self.seconds:.0f} s, {requests / self.seconds:,.0f} a second" if self.seconds else ""
        totals += f", {failures:,} failed" if failures or not self.exit_code else ""
        totals += f", maximum {_milliseconds(max(row.measured.max_ms for row in self.rows))} ms" if requests else ""
        if not self.exit_code:
            return f"Passed: {totals}"
        if self.exit_code == LoadTestExitCode.VIOLATED:
            outcome = "Violated: the check found a broken guarantee"
        elif self.problems and self.problems[0].startswith(GENERATOR_BEHIND):
            outcome = f"Inconclusive: {GENERATOR_BEHIND.lower()}"
        elif self.problems:
            outcome = "Inconclusive: the test did not run as planned"
        elif self.scenario_exit_code:
            outcome = f"Failed: the scenario set the exit code {self.scenario_exit_code}"
        elif self._no_rate_held:
            outcome = "Failed: no rate held"
        elif missed := Counter(name for row in self.rows for name in row.broken):
            count = "1 limit was" if missed.total() == 1 else f"{missed.total()} limits were"
            outcome = f"Failed: {count} missed ({', '.join(missed)})"
        else:
            outcome = "Inconclusive: the consistency check was undecided"
        return f"{outcome}. {totals}"

    def write(self, path: Path) -> None:
        """Write the verdict and its exit code to a JSON file."""
        plain = msgspec.to_builtins(self) | {"exit_code": int(self.exit_code)}
        path.write_bytes(msgspec.json.format(msgspec.json.encode(plain), indent=2) + b"\n")


def read_verdict(path: Path) -> LoadTestVerdict:
    """Read a verdict.json file. Raise OSError if the file cannot be read."""
    return msgspec.json.decode(path.read_bytes(), type=LoadTestVerdict)


def print_verdict(verdict: LoadTestVerdict) -> None:
    """Print the measurements and their limits, then the consistency check, any problems and a summary."""
    console = Console(width=None if sys.stdout.isatty() else WIDTH)
    console.print(request_table(verdict))
    if verdict.steps:
        console.print(step_table(verdict.steps))
    lines = [Text(sentence) for sentence in verdict.workload]
    for finding in verdict.findings:
        status = Text(finding.verdict, GOOD if finding.verdict == "held" else BAD)
        lines.append(Text.assemble(f"{finding.check}: ", status, f" {finding.detail}"))
    lines += [Text(problem, BAD) for problem in (*verdict.missed_limits(), *verdict.problems)]
    lines += [Text(f"Warning: {warning}", "yellow") for warning in verdict.warnings]
    lines.append(Text(verdict.summary(), BAD if verdict.exit_code else GOOD))
    lines += [Text(verdict.capacity.describe(), "bold")] if verdict.capacity else []
    for line in lines:
        console.print(line, soft_wrap=True)


def request_table(verdict: LoadTestVerdict) -> Table:
    """Return a table with the measurements and limits of each kind of request."""
    title = f"thresholds, profile {verdict.profile or 'none'}"
    title += ": measured / limit, which is a minimum for requests" if verdict.has_limits else ""
    table = Table(title=Text(title), title_justify="left")
    table.add_column("request", overflow="fold")
    for column in ("requests", "failed %", "p95 ms", "p99 ms", "max ms"):
        table.add_column(column, justify="right", no_wrap=True)
    table.add_column("verdict", overflow="fold")
    for row in sorted(verdict.rows, key=lambda row: row.measured.name):
        cells = [
            Text(" / ".join(filter(None, figures)), BAD if name in row.broken else "")
            for name, figures in _figures(row).items()
        ]
        status = Text(f"failed: {', '.join(row.broken)}", BAD) if row.broken else Text("passed", GOOD)
        table.add_row(Text(row.measured.name), *cells, _milliseconds(row.measured.max_ms), status)
    return table


def _figures(row: ThresholdResult) -> dict[str, tuple[str, str]]:
    """Return the measured value and the limit as text, by the name of the limit. A limit that is not set is empty."""
    stats, limits = row.measured, row.limits
    failures_max = None if limits.failures_max is None else 100 * limits.failures_max
    return {
        name: (measured, "" if limit is None else f"{limit:,g}")
        for name, measured, limit in (
            ("requests_min", f"{stats.requests:,}", limits.requests_min),
            ("failures_max", f"{100 * stats.failure_share:.2f}", failures_max),
            ("p95_ms", _milliseconds(stats.p95_ms), limits.p95_ms),
            ("p99_ms", _milliseconds(stats.p99_ms), limits.p99_ms),
        )
    }


def _milliseconds(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
