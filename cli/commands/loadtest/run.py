"""Prepares the target of a load test, runs the test, removes its keys and prints the result."""

from __future__ import annotations

import asyncio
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
from kvstore.cli.commands.loadtest.levels import run_levels
from kvstore.cli.commands.loadtest.preload import check_workload_applies, load_default_mix, load_workload
from kvstore.cli.common.errors import CommandFailed, advice_for
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.terminal.output import note
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.errors import KvstoreError
from kvstore.loadtest.fresh_cluster import LoadCluster, fresh_cluster
from kvstore.loadtest.locust_run import LocustFailed, LocustPlan, run_locust, run_worker
from kvstore.loadtest.own_keys import Target, check_access, remove_keys
from kvstore.loadtest.profiles import DEFAULT_USERS, LEVELS
from kvstore.loadtest.thresholds import DEFAULT_FILE, load_thresholds
from kvstore.loadtest.verdict import print_verdict
from kvstore.loadtest.workload import Workload
from kvstore.tools.errors import describe_error
from kvstore.tools.local.cluster import ClusterFailed


def run_load_test(
    options: CliOptions,
    *,
    profile: str | None,
    seconds: float,
    users: int | None,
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
) -> int:
    _raise_interrupts()
    if join is not None:
        note(f"joining the load test at {join}; waiting up to five minutes for it to listen")
        return run_worker(join, processes, options.credentials)
    profile = profile or ("" if web else "steps")
    try:
        load_thresholds(thresholds := thresholds or DEFAULT_FILE, "" if profile == LEVELS else profile)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--thresholds") from error
    is_cluster = local or (not options.chosen_file() and backend_kind(options.members) == "cluster")
    if workload is not None:
        check_workload_applies(workload, locust, is_cluster=is_cluster)
    if profile == LEVELS and not is_cluster:
        raise click.UsageError(
            "Not supported: --profile levels needs a kvstore cluster, because a local file and etcd have no R and W "
            "to choose. Give the addresses of nodes, or use --local."
        )
    if listen and not listen.is_loopback and not options.chosen_file() and "@" in "".join(options.members):
        raise click.UsageError(
            "Password in the address: --listen sends the address to the workers in plain text. Remove the login, "
            "and give each machine its own token or ETCDCTL_USER."
        )
    prefix += f"{secrets.token_hex(4)}/"
    with _local_target(prefix, base_port) if local else _own_target(options, prefix, profile) as (target, cluster):
        report_dir = _create_report_directory(report, profile or "web")
        if profile == LEVELS:
            return asyncio.run(
                run_levels(target, seconds=seconds, users=users, report_dir=report_dir, output=options.output)
            )
        if workload is None:
            load_default_mix(target, locust)
        else:
            load_workload(target, workload)
        plan = LocustPlan(
            target, profile, seconds, users or DEFAULT_USERS, report_dir, thresholds.absolute(),
            processes, web_port if web else None, listen, workers, locust, workload,
        )  # fmt: skip
        try:
            with ProgressDisplay(every_s=15.0) as progress:
                verdict = run_locust(plan, progress, cluster)
        except LocustFailed as error:
            raise CommandFailed(str(error)) from None
    if options.output == "json":
        print((report_dir / "verdict.json").read_text(), end="")
    else:
        print_verdict(verdict)
    note(f"report: {report_dir / 'report.html'}")
    return verdict.exit_code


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
