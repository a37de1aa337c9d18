"""Runs a Locust load test on a fresh local cluster: `python -m loadtests locust`, or `make loadtest`."""

from __future__ import annotations

import csv
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import click
import msgspec

from kvstore.cli.common.options import DURATION
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.tools.local.cluster import HOST, ClusterFailed, plain_environment
from loadtests.fresh_cluster import LOCUST_OFFSET, LoadCluster, fresh_cluster, start_process
from loadtests.profiles import PROFILES
from loadtests.thresholds import DEFAULT_FILE, load_thresholds
from loadtests.verdict import LoadTestExitCode, print_verdict, read_verdict

HERE = Path(__file__).parent
STOP_TIMEOUT_S = 8
"""How long a stopping user may take to finish its request. This is longer than a node's default request timeout."""
VERDICT_TIMEOUT_S = 180.0
"""How long to wait for Locust's verdict after the load has ended."""
REPORT_TIMEOUT_S = 60.0
"""How long Locust may take to write its report after SIGTERM. This is shorter, because a person is waiting."""
POLL_S = 0.25
LOG_LINES = 30
TAIL_BYTES = 4096


@click.command(context_settings={"show_default": True})
@click.option("--profile", type=click.Choice(tuple(PROFILES)), default="steps", help="The shape of the load.")
@click.option("--time", "seconds", type=DURATION, default="2m", help="The duration of the load.")
@click.option("--users", type=click.IntRange(1), default=60, help="The number of simulated users at the peak.")
@click.option("--processes", type=click.IntRange(1), default=2, help="The number of Locust worker processes.")
@click.option(
    "--report",
    type=click.Path(path_type=Path, file_okay=False),
    help="The directory for the report. [default: loadtest-report/DATE-PROFILE]",
)
@click.option(
    "--thresholds",
    type=click.Path(path_type=Path, exists=True),
    default=DEFAULT_FILE,
    help="The TOML file with the latency and failure limits that the test must meet.",
)
@click.option(
    "--base-port", type=click.IntRange(1024, 60_000), help="The HTTP port of the first node. [default: a free port]"
)
@click.argument("locust", nargs=-1, type=click.UNPROCESSED)
def main(
    *,
    profile: str,
    seconds: float,
    users: int,
    processes: int,
    report: Path | None,
    thresholds: Path,
    base_port: int | None,
    locust: Sequence[str],
) -> None:
    """Run a load test on a fresh three-node cluster. Arguments after `--` are passed to Locust.

    Exit code 0: all thresholds were met and the consistency check passed. 1: a threshold was not met, or the test was
    inconclusive. 9: a consistency guarantee was violated.
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Treat SIGTERM like Ctrl-C: stop cleanly.
    try:
        load_thresholds(thresholds, profile)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--thresholds") from error
    report_dir = report or Path("loadtest-report") / f"{time.strftime('%Y-%m-%dT%H-%M-%S')}-{profile}"
    report_dir = report_dir.absolute()
    report_dir.mkdir(parents=True, exist_ok=True)
    (report_dir / "verdict.json").unlink(missing_ok=True)  # An earlier run may have left a verdict.
    options = ["-u", str(users), "-t", f"{max(1, round(seconds))}s", "--processes", str(processes)]
    options += ["--threshold-profile", profile, "--thresholds", str(thresholds.absolute()), *locust]
    try:
        with fresh_cluster(base_port=base_port, offsets=[LOCUST_OFFSET]) as cluster:
            problems = _run(cluster, profile, seconds, report_dir, options)
    except ClusterFailed as error:
        raise click.ClickException(str(error)) from error
    sys.exit(_print_result(report_dir, problems))


def _run(cluster: LoadCluster, profile: str, seconds: float, report_dir: Path, options: Sequence[str]) -> list[str]:
    """Run Locust until it exits, and return a description of each problem with the test run itself."""
    problems: list[str] = []
    process = _start_locust(cluster, report_dir, options)
    with ExitStack() as stack:
        stack.callback(_stop_locust, process)
        progress = stack.enter_context(ProgressDisplay(every_s=15.0))
        progress.print_line(f"{len(cluster.urls)} nodes: {' '.join(cluster.urls.values())}")
        kills: Iterator[int] = (
            cluster.kill_nodes_in_rotation(seconds, progress.print_line) if profile == "chaos" else iter(())
        )
        kill_count = 0
        began_s = time.monotonic()
        try:
            while process.poll() is None and (elapsed_s := time.monotonic() - began_s) < seconds + VERDICT_TIMEOUT_S:
                kill_count = next(kills, kill_count)
                progress.show(
                    f"{elapsed_s:5.1f} s  {progress_text(report_dir / 'stats_stats_history.csv')}", elapsed_s, seconds
                )
                time.sleep(POLL_S)
        except ClusterFailed as error:
            problems.append(f"The chaos profile stopped killing nodes: {error}")
        except KeyboardInterrupt:
            problems.append("The load test was interrupted before its scheduled end.")
            progress.print_line("Interrupted. Writing the report; press Ctrl-C again to exit without it.")
        if profile == "chaos":
            progress.print_line(f"nodes were killed {kill_count} times")
            if not kill_count:
                problems.append("The load test ended before any node was killed. Use a longer --time.")
    if process.returncode:
        cluster.save_logs(report_dir / "nodes")
    return problems


def _start_locust(cluster: LoadCluster, report_dir: Path, options: Sequence[str]) -> subprocess.Popen[bytes]:
    port = cluster.base_port + LOCUST_OFFSET
    command = [sys.executable, "-m", "locust", "-f", str(HERE / "locustfile.py"), "--headless", "--only-summary"]
    command += ["--nodes", ",".join(cluster.urls.values()), "--stop-timeout", str(STOP_TIMEOUT_S)]
    command += ["--master-bind-host", HOST, "--master-bind-port", str(port), "--master-port", str(port)]
    command += ["--csv", str(report_dir / "stats"), "--csv-full-history", "--html", str(report_dir / "report.html")]
    command += ["--verdict", str(report_dir / "verdict.json"), *options]
    environment = {
        name: value for name, value in plain_environment().items() if not name.startswith(("LOCUST_", "LOADTEST_"))
    }
    with (report_dir / "locust.log").open("wb") as log:
        return start_process(command, log, cwd=HERE.parent, env=environment)


def _stop_locust(process: subprocess.Popen[bytes]) -> None:
    """Stop the Locust master gracefully, then kill any Locust process that is left.

    Only the master gets SIGTERM, because it needs its workers to write the report.
    """
    try:
        if process.poll() is None:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(REPORT_TIMEOUT_S)
    finally:  # This also runs after a second Ctrl-C.
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def progress_text(history: Path) -> str:
    """Return a progress line from the last complete total row of Locust's CSV history, or "" if there is none."""
    try:
        with history.open("rb") as file:
            names = next(csv.reader([file.readline().decode()]))
            file.seek(max(file.tell(), history.stat().st_size - TAIL_BYTES))
            rows = file.read().decode(errors="replace").rpartition("\n")[0].splitlines()
    except OSError:
        return ""
    for values in csv.reader(reversed(rows)):
        row = dict(zip(names, values, strict=False))
        if row.get("Name") == "Aggregated" and len(values) == len(names):
            rate = float(row["Requests/s"] or 0)
            failed = row["Total Failure Count"]
            return f"{row['User Count']} users, {rate:,.0f} requests/s, {failed} failed"
    return ""


def _print_result(report_dir: Path, problems: list[str]) -> int:
    """Print the location of the report and then the verdict, and return the exit code."""
    print(f"\nreport: {report_dir / 'report.html'}\n        {report_dir}/*.csv, locust.log, verdict.json\n")
    try:
        verdict = read_verdict(report_dir / "verdict.json")
    except OSError:
        log = (report_dir / "locust.log").read_text(errors="replace").splitlines()
        print("Locust exited without writing a verdict. The last lines of its log are:\n", *log[-LOG_LINES:], sep="\n")
        return LoadTestExitCode.FAILED
    verdict = msgspec.structs.replace(verdict, problems=[*verdict.problems, *problems])
    verdict.write(report_dir / "verdict.json")
    print_verdict(verdict)
    return verdict.exit_code
