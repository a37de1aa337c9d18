"""Runs `kvstore loadtest --profile levels`, prints its result and writes its report."""

import asyncio
import os
import textwrap
from contextlib import suppress
from pathlib import Path

import msgspec
from click.core import ParameterSource

from kvstore.api.parsers.addresses import without_user
from kvstore.backends.credentials import FILE_SETTINGS, VARIABLES
from kvstore.cli.commands.loadtest.preload import load_workload
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.terminal.output import escape_unprintable, json_text, note
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cli.common.terminal.table import table_lines, table_width
from kvstore.loadtest.levels import table
from kvstore.loadtest.levels.choices import requested_choices
from kvstore.loadtest.levels.measure import Measurement
from kvstore.loadtest.levels.members import find_members
from kvstore.loadtest.levels.report import render_report
from kvstore.loadtest.levels.result import Result, summarize
from kvstore.loadtest.levels.settings import Settings
from kvstore.loadtest.own_keys import Target
from kvstore.output_files import write_in_place

EXIT_CODES = {"valid": ExitCode.DONE, "inconclusive": ExitCode.UNEXPECTED, "violated": ExitCode.VIOLATION}
TEXT_WIDTH = 100


def policy_arguments(options: CliOptions, prefix: str, *, is_local: bool) -> tuple[str, ...]:
    """Return the prefix, and the options with which another command in the same shell reaches the same cluster."""
    arguments = []
    if not is_local:
        if options.address_source is ParameterSource.COMMANDLINE:
            arguments += ["--endpoints", ",".join(map(without_user, options.members))]
        for name in FILE_SETTINGS:
            path = getattr(options.credentials, name)
            if path and path != os.path.abspath(os.environ.get(VARIABLES[name], "")):
                arguments += [f"--{name.replace('_', '-')}", path]
    return (*arguments, "--", prefix) if prefix.startswith("-") else (*arguments, prefix)


def run_levels(target: Target, settings: Settings, report_dir: Path, output: str | None) -> int:
    """Measure each choice, and return the exit code. An interrupted run reports what it has measured so far."""
    members = asyncio.run(find_members(target.addresses, target.credentials))
    try:
        requested_choices(members.n, settings.quorums)
    except ValueError as error:
        raise CommandFailed(f"{error}.", ExitCode.USAGE) from None
    if settings.workload is not None:
        load_workload(target, settings.workload, settings.description)
    measurement = Measurement(members, target.credentials, target.prefix, settings)
    with ProgressDisplay(every_s=15.0) as progress, suppress(KeyboardInterrupt):
        asyncio.run(measurement.run(progress))
    result = summarize(measurement.samples, members, settings)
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
    if (recommendation := result.recommendation) is not None:
        print()
        _print_wrapped(table.advice(recommendation))
        print(escape_unprintable(recommendation.command))


def _print_wrapped(*paragraphs: str) -> None:
    for text in paragraphs:
        print(textwrap.fill(escape_unprintable(text), TEXT_WIDTH, subsequent_indent="  ", break_on_hyphens=False))
