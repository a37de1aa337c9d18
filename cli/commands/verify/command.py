"""`verify`: does what clients saw keep the promises? Of a history in a file, or of one that is made for it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from kvstore.api.platforms import IS_POSIX
from kvstore.cli.commands.verify.render import check_with_progress, print_result
from kvstore.cli.common.errors import CommandFailed, ExitCode, not_on_windows
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import DURATION, NewPath, ParsedType, connection_options, option, output_option
from kvstore.tools.verify.formats import FORMATS, INITIAL_VALUES, guess_format, read_history
from kvstore.tools.verify.history import HistoryError

WORKLOADS = (
    "register",
    "set",
    "counter",
    "lock",
    "vote",
    "convergence",
    "mixed",
    "bank",
    "incr",
    "repeat",
    "session",
    "watch",
)
"""As kvstore/tools/verify/runs.py has them; written here, too, because --help must not pay for a client."""
RATE_MAX = 5_000
CONCURRENCY_MAX = 200
SEED_MAX = 2**32
FAULTS = (
    "kill, pause, restart, wipe, partition (isolate, halves, bridge, one-way), slow, lossy, duplicate, reorder, "
    "clock (clock-jump, clock-drift), disk (disk-full, disk-fails), members (join, leave, replace), all, none"
)
FILE_PATH = click.Path(dir_okay=False, path_type=Path)


def _parse_workloads(text: str) -> tuple[str, ...]:
    """Those that a list names, or all."""
    names = [word.strip() for word in text.split(",") if word.strip()]
    for name in names:
        if name not in {*WORKLOADS, "all"}:
            raise ValueError(f"{name!r} is no workload; there are {', '.join(WORKLOADS)}, all")
    return WORKLOADS if "all" in names else tuple(name for name in WORKLOADS if name in names)


@click.command("verify")
@option(
    "--history",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Judge this history.",
)
@option("--format", "form", type=click.Choice(list(FORMATS)), help="Of the history; by its first line when absent.")
@option(
    "--timeline",
    type=FILE_PATH,
    metavar="FILE",
    help="Where to draw a violation of --history, as a page; a new folder for temporary files when absent.",
)
@option("--time-limit", type=DURATION, default="5m", help="Then the rest is undecided.")
@option("--local", is_flag=True, help="Against a cluster of its own, hurt by faults meanwhile.")
@option(
    "--workload",
    type=ParsedType("list", _parse_workloads),
    metavar="LIST",
    default="all",
    help=f"{', '.join(WORKLOADS)}.",
)
@option("--time", "time_s", type=DURATION, help="How long. [default: 30s, 60s with --local]")
@option(
    "--rate",
    type=click.IntRange(1, RATE_MAX),
    help="Steps a second at most, of all clients together. [default: 150, 110 with --local]",
)
@option("--concurrency", type=click.IntRange(1, CONCURRENCY_MAX), default=3, help="Clients of each workload.")
@option("--seed", type=click.IntRange(0, SEED_MAX), help="Draws calls and faults; another one each time.")
@option("--keep", is_flag=True, help="Leave the run's keys, and with --local the nodes' folders.")
@option(
    "--data",
    type=NewPath(path_type=Path, file_okay=False),
    help="Folder for what the run leaves. [default: a new one below the folder for temporary files]",
)
@option("--nodes", type=click.Choice(["3", "5"]), default="3", help="Of --local.")
@option("--faults", metavar="LIST", default="all", help=f"Of --local: {FAULTS}.")
@connection_options
@output_option("Words (table), or JSON; words when absent, in a pipe too.")
@click.pass_obj
def verify_command(
    options: CliOptions,
    /,
    *,
    history: Path | None,
    form: str | None,
    timeline: Path | None,
    time_limit: float,
    local: bool,
    **run_options: Any,
) -> int:
    """Say whether a cluster, or a history, keeps the promises.

    Judges a history (--history), or makes one: with --endpoints it loads nodes that run already, an engine (etcd://...)
    or a file:PATH, for a time and at a rate, and touches nothing but keys, locks and votes of its own; with --local it
    starts a cluster, kills, pauses and parts its nodes and changes its members while it loads them, and sees that it
    heals.

    The first line on stdout is the verdict: valid, violated or undecided. A violation is explained by the fewest
    operations that show it, in words and as a timeline. Exit codes: 0 valid, 9 violated, 1 undecided, or the file is no
    history, or a fault was not seen to act.
    """
    if (history is not None) + local + (options.address_source is ParameterSource.COMMANDLINE) > 1:
        raise click.UsageError("give one of --history FILE, --endpoints LIST and --local")
    if history is not None:
        return _verify_history(history, form, timeline, time_limit, options.output)
    if not local and options.address_source is ParameterSource.DEFAULT:
        raise click.UsageError("say what to verify: --history FILE, --endpoints LIST or --local")
    if local and not IS_POSIX:
        raise not_on_windows("verify --local")
    from kvstore.cli.commands.verify.runs import run_and_check  # noqa: PLC0415 - the client costs time

    if local:
        return run_and_check(None, options.output, **run_options)
    return run_and_check(options.members, options.output, credentials=options.credentials, **run_options)


def _verify_history(
    path: Path, form: str | None, timeline: Path | None, time_limit_s: float, output: str | None
) -> int:
    """Judges the history in a file. The exit code."""
    try:
        form = form or guess_format(path)
        history = read_history(path, form)
    except HistoryError as error:
        raise CommandFailed(f"this is no history in the format {form}: {error}", ExitCode.UNEXPECTED) from None
    result = check_with_progress(history, initial=INITIAL_VALUES[form], time_limit_s=time_limit_s)
    return print_result(result, history, output=output, timeline=timeline)
