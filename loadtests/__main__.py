"""`make loadtest`, `python -m loadtests`: a profile on a fresh cluster, and where its report is."""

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
from kvstore.cli.common.progress import ProgressDisplay
from kvstore.tools.local.cluster import HOST, ClusterFailed, plain_environment
from loadtests.fresh_cluster import LOCUST_OFFSET, LoadCluster, fresh_cluster, start_process
from loadtests.profiles import PROFILES
from loadtests.thresholds import DEFAULT_FILE, load_thresholds
from loadtests.verdict import LoadTestExitCode, print_verdict, read_verdict

HERE = Path(__file__).parent
STOP_TIMEOUT_S = 8
"""What a user has begun is finished: longer than a node tries."""
VERDICT_TIMEOUT_S = 180.0
"""From the end of the load to the verdict."""
REPORT_TIMEOUT_S = 60.0
"""The same when it is interrupted: somebody waits for it."""
POLL_S = 0.25
LOG_LINES = 30
TAIL_BYTES = 4096


@click.command(context_settings={"show_default": True})
@click.option("--profile", type=click.Choice(tuple(PROFILES)), default="steps", help="How the load goes.")
@click.option("--time", "seconds", type=DURATION, default="2m", help="How long it takes.")
@click.option("--users", type=click.IntRange(1), default=60, help="At the peak.")
@click.option("--processes", type=click.IntRange(1), default=2, help="Locust's worker processes.")
@click.option("--report", type=click.Path(path_type=Path, file_okay=False), help="A folder. [default: by date]")
@click.option("--thresholds", type=click.Path(path_type=Path, exists=True), default=DEFAULT_FILE, help="What decides.")
@click.option("--base-port", type=click.IntRange(1024, 60_000), help="Of the first node. [default: a free one]")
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
    """Run a load test on a fresh three-node cluster. What stands after `--` goes to Locust.

    Exit code 0: thresholds kept and promises too; 1: a threshold was broken, or the test proves nothing; 9: a promise
    was broken.
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: all is ended in order
    try:
        load_thresholds(thresholds, profile)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--thresholds") from error
    report_dir = report or Path("loadtest-report") / f"{time.strftime('%Y-%m-%dT%H-%M-%S')}-{profile}"
    report_dir = report_dir.absolute()
    report_dir.mkdir(parents=True, exist_ok=True)
    (report_dir / "verdict.json").unlink(missing_ok=True)  # of an earlier run
    options = ["-u", str(users), "-t", f"{max(1, round(seconds))}s", "--processes", str(processes)]
    options += ["--threshold-profile", profile, "--thresholds", str(thresholds.absolute()), *locust]
    try:
        with fresh_cluster(base_port=base_port, offsets=[LOCUST_OFFSET]) as cluster:
            problems = _run(cluster, profile, seconds, report_dir, options)
    except ClusterFailed as error:
        raise click.ClickException(str(error)) from error
    sys.exit(_print_result(report_dir, problems))


def _run(cluster: LoadCluster, profile: str, seconds: float, report_dir: Path, options: Sequence[str]) -> list[str]:
    """The load, from its start until the report is there. What went wrong with it, in words."""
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
            problems.append(f"no more nodes could be killed: {error}")
        except KeyboardInterrupt:
            problems.append("it was interrupted before its time was over")
            progress.print_line("interrupted: the report follows (once more: end without it)")
        if profile == "chaos":
            progress.print_line(f"nodes were killed {kill_count} times")
            if not kill_count:
                problems.append("the load was over before a node was killed: give it more time")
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
    """Asks the master alone to end: it needs its workers for the report. Afterwards none of them is left."""
    try:
        if process.poll() is None:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(REPORT_TIMEOUT_S)
    finally:  # also when somebody doesn't want to wait
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def progress_text(history: Path) -> str:
    """In words, by the last whole row of Locust's history of all requests together; empty before there is one."""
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
    """Says where the report is and, last, what it came to. Returns the exit code."""
    print(f"\nreport: {report_dir / 'report.html'}\n        {report_dir}/*.csv, locust.log, verdict.json\n")
    try:
        verdict = read_verdict(report_dir / "verdict.json")
    except OSError:
        log = (report_dir / "locust.log").read_text(errors="replace").splitlines()
        print("Locust came to no verdict. The end of its log:\n", *log[-LOG_LINES:], sep="\n")
        return LoadTestExitCode.FAILED
    verdict = msgspec.structs.replace(verdict, problems=[*verdict.problems, *problems])
    verdict.write(report_dir / "verdict.json")
    print_verdict(verdict)
    return verdict.exit_code


if __name__ == "__main__":
    main()
