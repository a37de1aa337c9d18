"""Runs `kvstore loadtest --profile levels`, prints its result and writes its report."""

from __future__ import annotations

import asyncio
import textwrap
from contextlib import suppress
from pathlib import Path

import msgspec

from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.terminal.output import escape_unprintable, json_text, note
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cli.common.terminal.table import table_lines, table_width
from kvstore.loadtest.levels import table
from kvstore.loadtest.levels.measure import USERS, Measurement
from kvstore.loadtest.levels.members import find_members
from kvstore.loadtest.levels.report import render_report
from kvstore.loadtest.levels.result import Result, summarize
from kvstore.loadtest.own_keys import Target
from kvstore.output_files import write_in_place

EXIT_CODES = {"valid": ExitCode.DONE, "inconclusive": ExitCode.UNEXPECTED, "violated": ExitCode.VIOLATION}
TEXT_WIDTH = 100


async def run_levels(target: Target, *, seconds: float, users: int | None, report_dir: Path, output: str | None) -> int:
    """Measure each choice, and return the exit code. A cancelled run reports what it has measured so far."""
    members = await find_members(target.addresses, target.credentials)
    measurement = Measurement(members, target.credentials, target.prefix)
    users = users or USERS
    with ProgressDisplay(every_s=15.0) as progress, suppress(asyncio.CancelledError):

        def show_progress(elapsed_s: float) -> None:
            done_s = min(elapsed_s, seconds)
            progress.show(f"measuring the levels: {done_s:.0f} of {seconds:.0f} s", done_s, seconds)

        await measurement.run(seconds, users, show_progress)
    result = summarize(measurement.samples, members, users)
    if output == "json":
        print(json_text(msgspec.to_builtins(result)))
    else:
        _print_result(result)
    try:
        write_in_place(report_dir / "levels.json", msgspec.json.format(msgspec.json.encode(result)) + b"\n")
        write_in_place(report_dir / "report.html", render_report(result).encode(), is_private=False)
    except OSError as error:
        code = ExitCode.VIOLATION if result.verdict == "violated" else ExitCode.UNEXPECTED
        raise CommandFailed(f"Cannot write the report in {report_dir}: {error.strerror}", code) from None
    note(f"report: {report_dir / 'report.html'}")
    return EXIT_CODES[result.verdict]


def _print_result(result: Result) -> None:
    rows = table.rows(result)
    _print_wrapped(table.setup(result))
    print("", *table_lines(rows, table_width(rows)), "", sep="\n")
    _print_wrapped(*table.legend(result))
    print()
    _print_wrapped(*table.problems(result), table.headline(result))


def _print_wrapped(*paragraphs: str) -> None:
    for text in paragraphs:
        print(textwrap.fill(escape_unprintable(text), TEXT_WIDTH, subsequent_indent="  ", break_on_hyphens=False))
