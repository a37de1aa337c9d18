"""The options of `kvstore verify`, and the mode that checks an existing history file."""

from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from kvstore.cli.commands.verify.render import check_with_progress, print_result
from kvstore.cli.common.errors import CommandFailed, ExitCode, not_on_windows
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import DURATION, SITES, NewPath, ParsedType, connection_options, option, output_option
from kvstore.process.platforms import IS_POSIX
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
    "snapshot",
    "history",
    "weak-changes",
    "patches",
    "mirror",
    "atomic-mirror",
    "quorums",
    "bounded",
)
"""The workload names from kvstore/tools/verify/plan.py, repeated here so that `--help` need not import the client."""
RATE_MAX = 5_000
CONCURRENCY_MAX = 200
SEED_MAX = 2**32
FAULTS = (
    "kill, pause, restart, wipe, partition (isolate, halves, bridge, one-way), slow, lossy, duplicate, reorder, "
    "clock (clock-jump, clock-drift), disk (disk-full, disk-fails, hung-disk, slow-disk), "
    "members (join, leave, replace), all, none"
)
"""The fault names and groups from kvstore/tools/verify/faults/schedule.py, as shown in `--help`."""
FILE_PATH = click.Path(dir_okay=False, path_type=Path)


def _parse_workloads(text: str) -> tuple[str, ...]:
    """Return the workloads that a comma-separated list selects. Raise ValueError for an unknown name."""
    names = [word.strip() for word in text.split(",") if word.strip()]
    for name in names:
        if name not in {*WORKLOADS, "all"}:
            raise ValueError(f"Unknown workload {name!r}. Choose from: {', '.join(WORKLOADS)}, all")
    return WORKLOADS if "all" in names else tuple(name for name in WORKLOADS if name in names)


@click.command("verify")
@option(
    "--history",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Check the history in this file instead of running workloads.",
)
@option(
    "--format",
    "history_format",
    type=click.Choice(list(FORMATS)),
    help="Format of the history file. [default: detected from the first line]",
)
@option(
    "--timeline",
    type=FILE_PATH,
    metavar="FILE",
    help="With --history, write the HTML timeline of a violation to this file. [default: in a new temporary directory]",
)
@option(
    "--time-limit",
    type=DURATION,
    default="5m",
    help="Time limit for checking a --history file. Keys not checked by then are undecided.",
)
@option("--local", is_flag=True, help="Start a temporary local cluster and test it while injecting faults.")
@option(
    "--workload",
    type=ParsedType("list", _parse_workloads),
    metavar="LIST",
    default="all",
    help=f"Comma-separated workloads to run: {', '.join(WORKLOADS)}, all.",
)
@option("--time", "time_s", type=DURATION, help="How long to run the workloads. [default: 30s, 60s with --local]")
@option(
    "--rate",
    type=click.IntRange(1, RATE_MAX),
    help="Maximum workload steps per second, over all clients. [default: 150, 110 with --local]",
)
@option(
    "--concurrency", type=click.IntRange(1, CONCURRENCY_MAX), default=3, help="Number of clients for each workload."
)
@option(
    "--seed",
    type=click.IntRange(0, SEED_MAX),
    help="Seed for the random choice of operations and faults. [default: random]",
)
@option(
    "--prefix",
    "base_prefix",
    variable_prefix="KVSTORE_VERIFY_",
    default="verify/",
    help="Each run uses a new folder in this prefix for its keys, locks and votes.",
)
@option("--keep", is_flag=True, help="Do not delete the run's keys or, with --local, the nodes' data directories.")
@option(
    "--data",
    type=NewPath(path_type=Path, file_okay=False),
    help="Directory for the run's history, timeline and node data. [default: a new temporary directory]",
)
@option("--nodes", type=click.Choice(["3", "5"]), default="3", help="With --local, the number of nodes.")
@option("--sites", type=SITES, metavar="A=3,B=3,...", help="With --local, sites with their nodes, in place of --nodes.")
@option(
    "--faults", metavar="LIST", default="all", help=f"With --local, the comma-separated faults to inject: {FAULTS}."
)
@option(
    "--tokens",
    is_flag=True,
    help="With --local, turn on access tokens, and run the workloads with a token that has the `offline` option.",
)
@connection_options
@output_option("Print the result as text (table) or as JSON. The default is text, even when stdout is a pipe.")
@click.pass_obj
def verify_command(
    options: CliOptions,
    /,
    *,
    history: Path | None,
    history_format: str | None,
    timeline: Path | None,
    time_limit: float,
    local: bool,
    **run_options: Any,
) -> int:
    """Check a store or a recorded history for consistency violations.

    With --history, check an existing history file. With --endpoints, run test workloads against running nodes, an
    engine (etcd://...) or a file (file:PATH), and check the recorded history. The workloads use only their own keys,
    locks and votes, under --prefix. With --local, start a temporary cluster, run the workloads while injecting faults
    such as crashes, pauses, network partitions and membership changes, and also check that the cluster recovers.

    The first line on stdout is the verdict: valid, violated or undecided. A violation is shown as a small set of
    operations that demonstrate it, both as text and as an HTML timeline.

    The exit code is 0 for valid and 9 for violated. It is 1 if the verdict is undecided, the history file is invalid,
    or a fault had no observed effect.
    """
    if (history is not None) + local + (options.address_source is ParameterSource.COMMANDLINE) > 1:
        raise click.UsageError("Conflicting options: use only one of --history, --endpoints and --local.")
    if run_options["tokens"] and not local:
        raise click.UsageError("--tokens needs --local. To send a token to running nodes, use --token-file.")
    if run_options["sites"] and not (local and sum(run_options["sites"].values()) >= 3):
        raise click.UsageError("--sites needs --local, and at least three nodes.")
    if history is not None:
        return _verify_history(history, history_format, timeline, time_limit, options.output)
    if not local and options.address_source is ParameterSource.DEFAULT:
        raise click.UsageError(
            "Missing option: specify what to verify with --history FILE, --endpoints LIST or --local."
        )
    if local and not IS_POSIX:
        raise not_on_windows("verify --local")
    from kvstore.cli.commands.verify.runs import run_and_check  # noqa: PLC0415 - slow to import

    if local:
        return run_and_check(None, options.output, **run_options)
    options.chosen_file()  # This refuses a KVSTORE_FILE that conflicts with KVSTORE_ENDPOINTS.
    return run_and_check(options.members, options.output, credentials=options.credentials, **run_options)


def _verify_history(
    path: Path, history_format: str | None, timeline: Path | None, time_limit_s: float, output: str | None
) -> int:
    """Check the history in a file, print the result and return the exit code."""
    try:
        history_format = history_format or guess_format(path)
        history = read_history(path, history_format)
    except HistoryError as error:
        message = f"Invalid history file (format {history_format}): {error}"
        raise CommandFailed(message, ExitCode.UNEXPECTED) from None
    result = check_with_progress(history, initial=INITIAL_VALUES[history_format], time_limit_s=time_limit_s)
    return print_result(result, history, output=output, timeline=timeline)
