"""Runs Locust in a process of its own, follows its progress, and returns its verdict."""

import csv
import os
import shlex
import signal
import socket
import subprocess
import sys
import time
import webbrowser
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from kvstore.api.parsers.addresses import HostPort, without_user
from kvstore.backends.credentials import Credentials
from kvstore.loadtest.fresh_cluster import LoadCluster, start_process
from kvstore.loadtest.locust_arguments import VARIABLE_PREFIXES, with_absolute_paths
from kvstore.loadtest.own_keys import Target
from kvstore.loadtest.report import LOCUST_REPORT, render_report
from kvstore.loadtest.scenario import INVALID_EXIT_CODE, SCENARIO_VARIABLE, Scenario
from kvstore.loadtest.verdict import LoadTestVerdict, read_verdict
from kvstore.loadtest.workload import Workload
from kvstore.output_files import write_in_place
from kvstore.tools.local.cluster import HOST, ClusterFailed, is_free, plain_environment
from kvstore.tools.progress import Progress

_PACKAGE = Path(__file__).parent
LOCUST = (sys.executable, "-P", str(_PACKAGE / "locust_main.py"), "-f", str(_PACKAGE / "locustfile.py"))
STOP_TIMEOUT_S = 8
"""How long a stopping user may take to finish its request. This is longer than a node's default request timeout."""
VERDICT_TIMEOUT_S = 260.0
"""How long to wait for Locust's verdict after the load has ended."""
REPORT_TIMEOUT_S = 140.0
"""How long Locust may take to write its report after a signal. This is shorter, because a person is waiting."""
HISTORY = "stats_stats_history.csv"
POLL_S = 0.25
LOG_LINES = 30
TAIL_BYTES = 4096


class LocustFailed(Exception):
    """Locust could not start, or ended without a verdict."""


class InvalidScenario(Exception):
    """Locust could not load the user's scenario."""


@dataclass(frozen=True)
class LocustPlan:
    """The settings of one run. `kvstore loadtest --help` describes them."""

    target: Target
    profile: str
    seconds: float
    users: int
    report_dir: Path
    thresholds: Path
    processes: int
    web_port: int | None
    listen: HostPort | None
    workers: int
    arguments: Sequence[str]
    workload: Workload | None = None
    """None selects the default mix."""
    rate: float | None = field(default=None, kw_only=True)
    p99_s: float | None = field(default=None, kw_only=True)
    scenario: Scenario | None = None


def run_locust(plan: LocustPlan, progress: Progress, cluster: LoadCluster | None) -> LoadTestVerdict:
    """Run the test until it ends or is interrupted. `cluster` is the temporary cluster, if the target is one."""
    for name in ("verdict.json", "report.html", LOCUST_REPORT, HISTORY):  # An earlier run may have left them.
        (plan.report_dir / name).unlink(missing_ok=True)
    problems: list[str] = []
    process = _start(plan, is_temporary=cluster is not None)
    try:
        progress.warn(f"testing {' '.join(map(without_user, plan.target.addresses))} under {plan.target.prefix}")
        if plan.web_port is None:
            problems += _follow(process, plan, progress, cluster)
        else:
            _serve_page(process, plan.web_port, progress)
    except KeyboardInterrupt:
        progress.warn("Interrupted. Writing the report; press Ctrl-C again to exit without it.")
    finally:
        # With its web page, Locust writes the HTML report only after SIGINT. Without it, SIGINT would skip the check.
        _stop(process, signal.SIGTERM if plan.web_port is None else signal.SIGINT)
    if process.returncode and cluster is not None:
        cluster.save_logs(plan.report_dir / "nodes")
    try:
        verdict = read_verdict(plan.report_dir / "verdict.json")
    except OSError:
        log = (plan.report_dir / "locust.log").read_text(errors="replace").splitlines()[-LOG_LINES:]
        if process.returncode == INVALID_EXIT_CODE:
            raise InvalidScenario("\n".join(log)) from None
        raise LocustFailed("\n".join(["Locust exited without a verdict. Its log ends with:", *log])) from None
    verdict = msgspec.structs.replace(verdict, problems=[*verdict.problems, *problems], workload=_describe(plan))
    page = render_report(verdict, plan.report_dir / HISTORY)
    try:
        verdict.write(plan.report_dir / "verdict.json")
        write_in_place(plan.report_dir / "report.html", page.encode(errors="replace"), is_private=False)
    except OSError as error:
        progress.warn(f"Cannot write the report in {plan.report_dir}: {error.strerror}")
        return msgspec.structs.replace(verdict, problems=[*verdict.problems, "The report could not be written."])
    return verdict


def _describe(plan: LocustPlan) -> list[str]:
    """Return sentences that state what was tested, so that a report can be read without its command line."""
    peak = f"{plan.rate:,g} requests a second" if plan.rate else f"{plan.users:,} users"
    size = f"a p99 limit of {plan.p99_s * 1000:g} ms" if plan.p99_s else f"up to {peak} for {plan.seconds:g} s"
    load = f"The profile was {plan.profile}, with {size}."
    mix = f"the scenario {plan.scenario.path}, whose keys were not removed" if plan.scenario else "the default mix"
    sentences = [
        f"The target was {', '.join(map(without_user, plan.target.addresses))}.",
        load if plan.web_port is None else "The load was set on Locust's page, and this is its last test.",
        plan.workload.description if plan.workload else f"The workload was {mix}.",
    ]
    return sentences + ([f"The arguments for Locust were: {shlex.join(plan.arguments)}"] if plan.arguments else [])


def run_worker(master: HostPort, processes: int, credentials: Credentials, scenario: Scenario | None) -> int:
    """Generate load for a master on another machine until it ends, and return Locust's exit code."""
    command = [*LOCUST, "--worker", "--master-host", master.host, "--master-port", str(master.port)]
    command += ["--processes", str(processes)] if processes > 1 else []
    environment = _environment(credentials, scenario)
    process = start_process(command, sys.stderr.fileno(), cwd=None if scenario else "/", env=environment)
    try:
        return 2 if (code := process.wait()) == INVALID_EXIT_CODE else code
    finally:
        _kill(process)


def _environment(credentials: Credentials, scenario: Scenario | None) -> dict[str, str]:
    inherited = plain_environment().items()
    own = {name: value for name, value in inherited if not name.startswith(VARIABLE_PREFIXES)}
    own |= {SCENARIO_VARIABLE: str(scenario.path)} if scenario else {}
    return own | credentials.as_environment() | {"LOADTEST_FIXED_TARGET": "true"}


def _start(plan: LocustPlan, is_temporary: bool) -> subprocess.Popen[bytes]:
    report_dir = plan.report_dir
    command = [*LOCUST, "--only-summary", "--stop-timeout", str(STOP_TIMEOUT_S), *_process_options(plan)]
    command += ["-u", str(plan.users), "-t", f"{max(1, round(plan.seconds))}s", "--threshold-profile", plan.profile]
    command += ["--csv", str(report_dir / "stats"), "--csv-full-history", "--html", str(report_dir / LOCUST_REPORT)]
    command += ["--verdict", str(report_dir / "verdict.json"), "--thresholds", str(plan.thresholds)]
    command += ["--host", ",".join(map(without_user, plan.target.addresses))]  # The report shows it.
    command += ["--check-everything"] if is_temporary else []
    environment = _environment(plan.target.credentials, plan.scenario) | {
        "LOADTEST_NODES": ",".join(plan.target.addresses),  # An address may contain a password.
        "LOADTEST_KEY_PREFIX": plan.target.prefix,
    }
    if plan.workload is not None:  # Locust passes its options on to the workers.
        environment["LOADTEST_DESCRIBED_WORKLOAD"] = msgspec.json.encode(plan.workload).decode()
        environment["LOADTEST_CLIENT_SHARE"] = "0"
    directory: Path | None = report_dir
    if plan.scenario is not None:  # It may open files by relative paths, and call kvstore.connect() by itself.
        directory, environment["KVSTORE_ENDPOINTS"] = None, environment["LOADTEST_NODES"]
    if plan.rate or plan.p99_s:
        environment["LOADTEST_REQUEST_RATE"] = str(plan.rate or 0)
        environment["LOADTEST_P99_MS"] = f"{(plan.p99_s or 0) * 1000:g}"
        environment["LOADTEST_CLIENT_SHARE"] = "0"
    with (report_dir / "locust.log").open("wb") as log:
        return start_process([*command, *with_absolute_paths(plan.arguments)], log, cwd=directory, env=environment)


def _process_options(plan: LocustPlan) -> list[str]:
    options = ["--headless"]
    if plan.web_port is not None:
        if not is_free(HOST, plan.web_port):
            raise LocustFailed(f"Port {plan.web_port} is already in use. Choose another --web-port.")
        options = ["--web-host", HOST, "--web-port", str(plan.web_port)]
    if plan.listen is not None:
        options += ["--master", "--expect-workers", str(plan.workers)]
        options += ["--master-bind-host", plan.listen.host, "--master-bind-port", str(plan.listen.port)]
    elif plan.processes > 1:
        with socket.create_server((HOST, 0)) as probe:
            port = str(probe.getsockname()[1])
        options += ["--processes", str(plan.processes), "--master-port", port]
        options += ["--master-bind-host", HOST, "--master-bind-port", port]
    return options


def _follow(
    process: subprocess.Popen[bytes], plan: LocustPlan, progress: Progress, cluster: LoadCluster | None
) -> list[str]:
    """Show the progress until Locust exits, and return a description of each problem with the run itself."""
    history = plan.report_dir / HISTORY
    if plan.listen is not None:
        progress.warn(f"waiting for {plan.workers} worker processes to join at {plan.listen}")
    while process.poll() is None and progress_text(history).partition(" ")[0] in ("", "0"):
        time.sleep(POLL_S)
    is_chaos = plan.profile == "chaos" and cluster is not None
    kills: Iterator[int] = iter(())
    if cluster is not None and is_chaos:
        kills = cluster.kill_nodes_in_rotation(plan.seconds, progress.warn)
    kill_count = 0
    began_s = time.monotonic()
    try:
        while process.poll() is None and (elapsed_s := time.monotonic() - began_s) < plan.seconds + VERDICT_TIMEOUT_S:
            kill_count = next(kills, kill_count)
            text = f"{elapsed_s:3.0f} s  {progress_text(history)}"
            progress.show(text if elapsed_s < plan.seconds else "finishing the check", elapsed_s, plan.seconds)
            time.sleep(POLL_S)
    except ClusterFailed as error:
        return [f"The chaos profile stopped killing nodes: {error}"]
    if not is_chaos:
        return []
    progress.warn(f"nodes were killed {kill_count} times")
    return [] if kill_count else ["The load test ended before any node was killed. Use a longer --time."]


def _serve_page(process: subprocess.Popen[bytes], port: int, progress: Progress) -> None:
    while process.poll() is None:
        with suppress(ConnectionRefusedError), socket.create_connection((HOST, port)):
            progress.warn(f"Locust's page is at http://{HOST}:{port}. Press Ctrl-C to end and write the report.")
            # Without a desktop, Python would start a text browser in this terminal.
            if sys.platform == "darwin" or not os.environ.keys().isdisjoint(("BROWSER", "DISPLAY", "WAYLAND_DISPLAY")):
                webbrowser.open(f"http://{HOST}:{port}")
            break
        time.sleep(POLL_S)
    process.wait()


def _stop(process: subprocess.Popen[bytes], stop_signal: signal.Signals) -> None:
    """Stop the Locust master gracefully, then kill any Locust process that is left.

    Only the master gets the signal, because it needs its workers to write the report.
    """
    try:
        if process.poll() is None:
            process.send_signal(stop_signal)
            with suppress(subprocess.TimeoutExpired):
                process.wait(REPORT_TIMEOUT_S)
    finally:  # This also runs after a second Ctrl-C.
        _kill(process)


def _kill(process: subprocess.Popen[bytes]) -> None:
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
