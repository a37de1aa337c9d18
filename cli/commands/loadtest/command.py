"""The options of `kvstore loadtest`."""

import importlib.util
from functools import partial
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from kvstore.api.parsers.addresses import parse_address
from kvstore.api.parsers.durations import parse_seconds
from kvstore.cli.commands.loadtest.workload_options import FLAGS, take_quorums, take_workload, workload_options
from kvstore.cli.common import options as common
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import NewPath, ParsedType, connection_options, output_option
from kvstore.loadtest.profiles import CAPACITY, LEVELS, PROFILES
from kvstore.loadtest.scenario import Scenario, read_scenario

LIBRARIES = ("locust", "pygal")
ADDRESS = ParsedType("address", parse_address)
option = partial(common.option, variable_prefix="KVSTORE_LOADTEST_")


def _read_scenario(text: str) -> Scenario:
    return read_scenario(Path(text))


def _parse_positive_duration(text: str) -> float:
    if not (seconds := parse_seconds(text)):
        raise ValueError(f"{text!r} is out of range; it must be more than zero")
    return seconds


POSITIVE_DURATION = ParsedType("duration", _parse_positive_duration)


@click.command("loadtest")
@option(
    "--profile",
    type=click.Choice([*PROFILES, CAPACITY, LEVELS]),
    help="The shape of the load, or `levels` to compare the consistency levels. "
    "[default: steps, soak with --rate, constant with --web]",
)
@option("--time", "seconds", type=POSITIVE_DURATION, default="2m", help="The duration of the load.")
@option(
    "--users", type=click.IntRange(1), help="The number of simulated users at the peak. [default: 60, 10 for levels]"
)
@option(
    "--rate",
    type=click.IntRange(1, 1_000_000),
    help="Send this many requests a second at the peak, whether or not earlier ones have been answered.",
)
@option(
    "--p99", type=POSITIVE_DURATION, help="With --profile capacity, the limit for the 99th percentile, such as 20ms."
)
@workload_options
@option(
    "-f",
    "--locustfile",
    "scenario",
    type=ParsedType("file", _read_scenario),
    help="Run the users of your own Locust scenario. Its keys are not removed.",
)
@option("--local", is_flag=True, help="Test a temporary cluster of three nodes on this machine.")
@option("--prefix", default="load/", help="Each run writes only under a new folder in this prefix.")
@option("--processes", type=click.IntRange(1), default=1, help="The number of processes that generate the load.")
@option("--web", is_flag=True, help="Open Locust's web page, and start and stop tests there until Ctrl-C.")
@option("--web-port", type=click.IntRange(1, 65_535), default=8089, help="The port of that page, on 127.0.0.1.")
@option("--listen", type=ADDRESS, metavar="HOST:PORT", help="Let workers on other machines generate the load.")
@option("--workers", type=click.IntRange(1), default=1, help="With --listen, the worker processes to wait for.")
@option("--join", type=ADDRESS, metavar="HOST:PORT", help="Generate load for the command that listens there.")
@option(
    "--report",
    type=NewPath(path_type=Path, file_okay=False),
    help="The directory for the report. [default: loadtest-report/DATE-PROFILE]",
)
@option(
    "--thresholds",
    type=click.Path(path_type=Path, exists=True),
    help="A TOML file with the limits for latencies and failures. [default: loose limits]",
)
@option(
    "--base-port",
    type=click.IntRange(1024, 60_000),
    help="With --local, the HTTP port of the first node. [default: a free port]",
)
@connection_options
@output_option("Print the result as text (table) or as JSON. The default is text, even when stdout is a pipe.")
@click.argument("locust", nargs=-1, type=click.UNPROCESSED)
@click.pass_obj
def loadtest_command(options: CliOptions, /, **given: Any) -> int:
    """Run a load test, and write an HTML report.

    Locust's users read, write and take locks at all levels, while `kvstore verify` checks the guarantees. The test
    writes only under a prefix of its own, and removes its keys afterwards. Arguments after `--` are passed to Locust.

    \b
    Profiles:
      steps     add load in five steps, to see where latency rises
      spike     send a burst in the middle
      soak      keep the load steady
      chaos     like soak, but kill and restart nodes; needs --local
      capacity  find the highest rate that meets --p99
      levels    measure the latency and the stale reads of each level, R and W

    Each option from --workload to --max-staleness replaces the default mix with a workload of your own. With the
    profile levels, -r and -w instead add weak choices, and can be repeated.

    \b
    YCSB's workloads, which have its scrambled Zipf keys except for d:
      a  50% reads, 50% updates      d  95% reads, 5% inserts, latest keys
      b  95% reads, 5% updates       e  95% scans, 5% inserts
      c  only reads                  f  50% reads, 50% read-modify-writes

    The exit code is 0 if the test passed, 9 if a guarantee was violated, and 1 if a threshold was missed or the test
    was inconclusive.
    """
    _check_combinations(options, given)
    quorums = take_quorums(given, is_levels=given["profile"] == LEVELS)
    workload = take_workload(given)
    if missing := [name for name in LIBRARIES if importlib.util.find_spec(name) is None]:
        raise CommandFailed(
            f"Missing package: load tests need {' and '.join(missing)}. "
            "In kvstore's source directory, run: pip install '.[loadtest]'. "
            "If you have a wheel, put its path in place of the dot.",
            ExitCode.USAGE,
        )
    from kvstore.cli.commands.loadtest.run import run_load_test  # noqa: PLC0415 - slow to import

    return run_load_test(options, workload=workload, quorums=quorums, **given)


def _check_combinations(options: CliOptions, given: dict[str, Any]) -> None:
    source_of = click.get_current_context().get_parameter_source
    chosen = {
        {"seconds": "--time", "scenario": "-f", "locust": "arguments for Locust", **FLAGS}.get(
            name, f"--{name.replace('_', '-')}"
        )
        for name, value in given.items()
        if value is not False
        and value not in (None, ())
        and source_of(name) in (ParameterSource.COMMANDLINE, ParameterSource.ENVIRONMENT)
    }
    chosen |= {"--endpoints"} if options.address_source is ParameterSource.COMMANDLINE else set()
    chosen |= {"--local"} if given["local"] else set()
    chosen |= {f"--profile {given['profile']}"} if given["profile"] else set()
    chosen |= {f"--workload {given['ycsb']}"} if given["ycsb"] else set()
    conflicts = {
        "--local": {"--endpoints", "--listen"},
        "--listen": {"--processes"},
        "--join": chosen - {"--join", "--processes", "-f"},
        "-f": set(FLAGS.values()),
        "--profile chaos": {"--web"},
        "--rate": {"--users", "--web", "--profile levels", "--profile capacity"},
        "--profile capacity": {"--users", "--web"},
        "--profile levels": {
            "--web",
            "--processes",
            "--listen",
            "--thresholds",
            "arguments for Locust",
            *("-f", "--consistency", "--workload d", "--workload e", "--workload f"),
        },
    }
    for first, excluded in conflicts.items():
        if first in chosen and (others := sorted(excluded & chosen)):
            raise click.UsageError(f"Conflicting options: {first} cannot be combined with {others[0]}.")
    needs = {"--profile chaos": "--local", "--base-port": "--local", "--workers": "--listen", "--web-port": "--web"}
    needs |= {"--profile capacity": "--p99", "--p99": "--profile capacity"}
    for first, needed in needs.items():
        if first in chosen and needed not in chosen:
            raise click.UsageError(f"Missing option: {first} needs {needed}.")
