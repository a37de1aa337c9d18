"""What a load test came to: thresholds, checks, the exit code, and the tables that people read."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from enum import IntEnum
from pathlib import Path

import msgspec
from msgspec import Struct, field
from rich.console import Console
from rich.table import Table
from rich.text import Text

from loadtests.thresholds import ThresholdResult
from loadtests.verifier import CheckResult

GOOD = "green"
BAD = "bold red"
WIDTH = 120
"""Where no terminal says how wide it is."""


class LoadTestExitCode(IntEnum):
    """What the exit of a load test says; a violation outweighs all else. 9 as for `kvstore verify`."""

    PASSED = 0
    FAILED = 1
    """A threshold was broken, or a check could not be decided."""
    VIOLATED = 9


class LoadTestVerdict(Struct, frozen=True):
    """All that decides."""

    profile: str
    rows: list[ThresholdResult]
    findings: list[CheckResult]
    problems: list[str] = field(default_factory=list, name="troubles")
    """What went wrong with the test itself: it proves nothing then."""

    @property
    def exit_code(self) -> LoadTestExitCode:
        """Which of the three it is."""
        verdicts = {finding.verdict for finding in self.findings}
        if "violated" in verdicts:
            return LoadTestExitCode.VIOLATED
        if "undecided" in verdicts or self.problems or any(row.broken for row in self.rows):
            return LoadTestExitCode.FAILED
        return LoadTestExitCode.PASSED

    def write(self, path: Path) -> None:
        """As JSON, with the exit code beside it."""
        plain = msgspec.to_builtins(self) | {"exit_code": int(self.exit_code)}
        path.write_bytes(msgspec.json.format(msgspec.json.encode(plain), indent=2) + b"\n")


def read_verdict(path: Path) -> LoadTestVerdict:
    """What write() wrote. Raises OSError where there is none."""
    return msgspec.json.decode(path.read_bytes(), type=LoadTestVerdict)


def print_verdict(verdict: LoadTestVerdict) -> None:
    """On stdout: each threshold beside what was measured, and the checks."""
    table = Table(title=f"thresholds, profile {verdict.profile or 'none'}: measured / limit", title_justify="left")
    table.add_column("request", overflow="fold")
    for column in ("requests", "failed %", "p95 ms", "p99 ms"):
        table.add_column(column, justify="right", no_wrap=True)
    table.add_column("verdict", overflow="fold")
    for row in sorted(verdict.rows, key=lambda row: row.measured.name):
        status = Text(f"broken: {', '.join(row.broken)}", BAD) if row.broken else Text("kept", GOOD)
        table.add_row(Text(row.measured.name), *_cells(row), status)
    console = Console(width=None if sys.stdout.isatty() else WIDTH)
    console.print(table)
    for finding in verdict.findings:
        status = Text(finding.verdict, GOOD if finding.verdict == "held" else BAD)
        console.print(f"{finding.check}:", status, Text(finding.detail))
    for problem in verdict.problems:
        console.print(Text(problem, BAD))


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
