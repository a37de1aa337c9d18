"""The verdict of a load test: the threshold results, the consistency check, the exit code and the printed table."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from enum import IntEnum
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct, field
from rich.console import Console
from rich.table import Table
from rich.text import Text

from kvstore.loadtest.thresholds import ThresholdResult

GOOD = "green"
BAD = "bold red"
WIDTH = 120
"""The width of the table when the output is not a terminal."""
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

    @property
    def exit_code(self) -> LoadTestExitCode:
        """The exit code for the worst of the results."""
        verdicts = {finding.verdict for finding in self.findings}
        if "violated" in verdicts:
            return LoadTestExitCode.VIOLATED
        if "undecided" in verdicts or self.problems or any(row.broken for row in self.rows):
            return LoadTestExitCode.FAILED
        return LoadTestExitCode.PASSED

    def write(self, path: Path) -> None:
        """Write the verdict and its exit code to a JSON file."""
        plain = msgspec.to_builtins(self) | {"exit_code": int(self.exit_code)}
        path.write_bytes(msgspec.json.format(msgspec.json.encode(plain), indent=2) + b"\n")


def read_verdict(path: Path) -> LoadTestVerdict:
    """Read a verdict.json file. Raise OSError if the file cannot be read."""
    return msgspec.json.decode(path.read_bytes(), type=LoadTestVerdict)


def print_verdict(verdict: LoadTestVerdict) -> None:
    """Print a table of the measurements and their limits, then the consistency check, any problems and a summary."""
    title = f"thresholds, profile {verdict.profile or 'none'}: measured / limit, which is a minimum for requests"
    table = Table(title=title, title_justify="left")
    table.add_column("request", overflow="fold")
    for column in ("requests", "failed %", "p95 ms", "p99 ms"):
        table.add_column(column, justify="right", no_wrap=True)
    table.add_column("verdict", overflow="fold")
    for row in sorted(verdict.rows, key=lambda row: row.measured.name):
        status = Text(f"failed: {', '.join(row.broken)}", BAD) if row.broken else Text("passed", GOOD)
        table.add_row(Text(row.measured.name), *_cells(row), status)
    console = Console(width=None if sys.stdout.isatty() else WIDTH)
    console.print(table)
    for finding in verdict.findings:
        status = Text(finding.verdict, GOOD if finding.verdict == "held" else BAD)
        console.print(f"{finding.check}:", status, Text(finding.detail))
    for problem in verdict.problems:
        console.print(Text(problem, BAD))
    for warning in verdict.warnings:
        console.print(Text(f"Warning: {warning}", "yellow"))
    console.print(Text(_summary(verdict), BAD if verdict.exit_code else GOOD))


def _summary(verdict: LoadTestVerdict) -> str:
    requests = sum(row.measured.requests for row in verdict.rows)
    failures = sum(row.measured.failures for row in verdict.rows)
    rate = f" in {verdict.seconds:.0f} s, {requests / verdict.seconds:,.0f} a second" if verdict.seconds else ""
    return f"{verdict.exit_code.name.capitalize()}: {requests:,} requests{rate}, {failures:,} failed"


def _cells(row: ThresholdResult) -> Iterator[Text]:
    stats = row.measured
    limits = row.limits
    failures_max = None if limits.failures_max is None else 100 * limits.failures_max
    for name, measured, limit in (
        ("requests_min", f"{stats.requests:,}", limits.requests_min),
        ("failures_max", f"{100 * stats.failure_share:.2f}", failures_max),
        ("p95_ms", f"{stats.p95_ms:,.0f}", limits.p95_ms),
        ("p99_ms", f"{stats.p99_ms:,.0f}", limits.p99_ms),
    ):
        text = measured if limit is None else f"{measured} / {limit:,g}"
        yield Text(text, BAD if name in row.broken else "")
