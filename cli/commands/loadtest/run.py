"""Prepares the target of a load test, runs the test, removes its keys and prints the result."""

import asyncio
import os
import secrets
import shlex
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import click

from kvstore.api.parsers.addresses import HostPort, backend_kind
from kvstore.backends.credentials import NO_CREDENTIALS
from kvstore.cli.commands.loadtest.levels import policy_arguments, run_levels
from kvstore.cli.commands.loadtest.preload import check_workload_applies, load_default_mix, load_workload
from kvstore.cli.common.errors import CommandFailed, ExitCode, advice_for
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.terminal.output import note
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.errors import KvstoreError, NeedsStrong
from kvstore.loadtest.fresh_cluster import LoadCluster, fresh_cluster
from kvstore.loadtest.levels.settings import USERS, Settings
from kvstore.loadtest.locust_arguments import Need, check_arguments, unused_settings
from kvstore.loadtest.locust_run import InvalidScenario, LocustFailed, LocustPlan, run_locust, run_worker
from kvstore.loadtest.own_keys import Target, check_access, remove_keys
from kvstore.loadtest.profiles import CAPACITY, DEFAULT_USERS, LEVELS
from kvstore.loadtest.scenario import Scenario
from kvstore.loadtest.thresholds import DEFAULT_FILE, load_scenario_thresholds, load_thresholds
from kvstore.loadtest.verdict import LoadTestVerdict, print_verdict
from kvstore.loadtest.workload import Workload
from kvstore.tools.errors import describe_error
from kvstore.tools.local.cluster import ClusterFailed
from kvstore.values import Count


def run_load_test(
    options: CliOptions,
    *,
    profile: str | None,
    seconds: float,
    users: int | None,
    rate: int | None,
    p99: float | None,
    local: bool,
    prefix: str,
    processes: int,
    web: bool,
    web_port: int,
    listen: HostPort | None,
    workers: int,
    join: HostPort | None,
    report: Path | None,
    thresholds: Path | None,
    base_port: int | None,
    locust: Sequence[str],
    workload: Workload | None,
    quorums: tuple[tuple[Count, Count], ...],
    scenario: Scenario | None,
) -> int:
    _raise_interrupts()
    if unused := unused_settings(os.environ):
        note(f"Not used: {', '.join(unused)}. Pass settings for Locust as arguments after --.")
    if join is not None:
        note(f"joining the load test at {join}; waiting up to five minutes for it to listen")
        return run_worker(join, processes, options.credentials, scenario)
    profile = profile or ("" if web else "soak" if rate else "steps")
    thresholds = thresholds or DEFAULT_FILE
    _check_thresholds(thresholds, profile, scenario)
    if profile == CAPACITY and workload is None and scenario is None:
        workload = Workload()  # The default mix would measure how long its users wait for each other's locks.
    is_cluster = local or (not options.chosen_file() and backend_kind(options.members) == "cluster")
    if workload is not None:
        check_workload_applies(workload, is_cluster=is_cluster)
    properties = {
        Need.WEB: web,
        Need.HEADLESS: not web,
        Need.LOCAL: local,
        Need.WORKERS: listen is not None or processes > 1,
        Need.ONE_MACHINE: listen is None,
        Need.CLUSTER: is_cluster,
        Need.SCENARIO: scenario is not None,
        Need.BUILT_IN: scenario is None,
        Need.DEFAULT_MIX: scenario is None and workload is None,
        Need.USERS: rate is None and profile != CAPACITY,
    }
    _check_locust_arguments(locust, {need for need, is_met in properties.items() if is_met})
    if profile == LEVELS and not is_cluster:
        raise click.UsageError(
            "Not supported: --profile levels needs a kvstore cluster, because a local file and etcd have no R and W "
            "to choose. Give the addresses of nodes, or use --local."
        )
    if not local and not options.chosen_file() and "@" in "".join(options.members):
        _check_password_stays_private(listen, scenario)
    parent_prefix, prefix = prefix, f"{prefix}{secrets.token_hex(4)}/"
    with _local_target(prefix, base_port) if local else _own_target(options, prefix, profile) as (target, cluster):
        report_dir = _create_report_directory(report, profile or "web")
        if profile == LEVELS:
            arguments = policy_arguments(options, parent_prefix, is_local=local)
            settings = Settings(seconds, users or USERS, workload, arguments, quorums)
            return run_levels(target, settings, report_dir, options.output)
        _prepare_keys(target, workload, scenario, locust, is_local=local)
        plan = LocustPlan(
            target, profile, seconds, users or DEFAULT_USERS, report_dir, thresholds.absolute(),
            processes, web_port if web else None, listen, workers, locust, workload, scenario=scenario,
            rate=rate, p99_s=p99,
        )  # fmt: skip
        verdict = _run_plan(plan, cluster)
    _print_result(verdict, report_dir, options.output)
    return verdict.exit_code


def _run_plan(plan: LocustPlan, cluster: LoadCluster | None) -> LoadTestVerdict:
    try:
        with ProgressDisplay(every_s=15.0) as progress:
            return run_locust(plan, progress, cluster)
    except InvalidScenario as error:
        raise CommandFailed(str(error), ExitCode.USAGE) from None
    except LocustFailed as error:
        raise CommandFailed(str(error)) from None


def _print_result(verdict: LoadTestVerdict, report_dir: Path, output: str | None) -> None:
    if output == "json":
        print((report_dir / "verdict.json").read_text(), end="")
    else:
        print_verdict(verdict)
    note(f"report: {report_dir / 'report.html'}")


def _check_thresholds(file: Path, profile: str, scenario: Scenario | None) -> None:
    load_limits = load_thresholds if scenario is None else load_scenario_thresholds
    try:
        load_limits(file, "" if profile == LEVELS else profile)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--thresholds") from error


def _check_locust_arguments(arguments: Sequence[str], run: set[Need]) -> None:
    try:
        check_arguments(arguments, run)
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _check_password_stays_private(listen: HostPort | None, scenario: Scenario | None) -> None:
    if listen and not listen.is_loopback:
        raise click.UsageError(
            "Password in the address: --listen sends the address to the workers in plain text. Remove the login, "
            "and give each machine its own token or ETCDCTL_USER."
        )
    if scenario is not None:
        raise click.UsageError(
            "Password in the address: a scenario gets the address from Locust, whose report shows it. Remove the "
            "login, and use a token or ETCDCTL_USER."
        )


def _prepare_keys(
    target: Target, workload: Workload | None, scenario: Scenario | None, arguments: Sequence[str], *, is_local: bool
) -> None:
    """Load the keys that the test reads, or say what happens to those of a scenario."""
    if workload is not None:
        load_workload(target, workload)
    elif scenario is None:
        load_default_mix(target, arguments)
    elif is_local:
        note("The scenario's keys are deleted with the temporary cluster.")
    else:
        note(f"The scenario's keys stay in the store. Only the check's keys under {target.prefix} are removed.")


def _raise_interrupts() -> None:
    """Make each signal that stops a command raise KeyboardInterrupt, so that the test can clean up."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda *_: signal.raise_signal(signal.SIGINT))


@contextmanager
def _local_target(prefix: str, base_port: int | None) -> Iterator[tuple[Target, LoadCluster | None]]:
    try:
        with fresh_cluster(base_port=base_port) as cluster:
            yield Target(tuple(cluster.urls.values()), NO_CREDENTIALS, prefix), cluster
    except ClusterFailed as error:
        raise CommandFailed(f"Cannot start the local cluster: {error}") from None


@contextmanager
def _own_target(options: CliOptions, prefix: str, profile: str) -> Iterator[tuple[Target, LoadCluster | None]]:
    """Check that the user's store can be tested, and remove the test's keys afterwards."""
    file = options.chosen_file()
    target = Target((f"file:{Path(file).absolute()}",) if file else options.members, options.credentials, prefix)
    try:
        asyncio.run(check_access(target, needs_locks=profile != LEVELS))
    except NeedsStrong:
        raise CommandFailed(
            f"Cannot run the load test under {prefix!r}. Its policy has writes_need=strong, but the consistency check "
            "also sends weak writes. Choose another --prefix."
        ) from None
    except KvstoreError as error:
        reason = "; ".join(filter(None, (describe_error(error).rstrip("."), advice_for(error))))
        raise CommandFailed(f"Cannot run the load test under {prefix!r}. {reason}") from None
    try:
        yield target, None
    finally:
        command = f"kvstore delete --prefix {shlex.quote(prefix)}"
        try:
            with ProgressDisplay(quiet_s=2.0) as progress:
                count = asyncio.run(remove_keys(target, lambda n: progress.show(f"removing: {n:,} keys", n, None)))
        except (KvstoreError, KeyboardInterrupt) as error:
            note(f"kvstore: Some keys of the load test may remain ({error or 'interrupted'}). Run: {command}")
        else:
            note(f"removed {count:,} keys under {prefix}")


def _create_report_directory(report: Path | None, name: str) -> Path:
    directory = (report or Path("loadtest-report", f"{time.strftime('%Y-%m-%dT%H-%M-%S')}-{name}")).absolute()
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise CommandFailed(f"Cannot create {directory}: {error.strerror}. Choose another --report") from None
    return directory
