"""Runs the cases of cases.py on fresh clusters and prints one table: `python -m loadtests cases`.

kvstore is compared with etcd or with a bare HTTP route. Servers and clients share the cores of this machine. Both
systems get the same requests from the same clients in alternating rounds, so a change in the machine's speed affects
both. The ratios are therefore more reliable than the absolute figures.
"""

import asyncio
import json
import secrets
import shutil
import signal
import statistics
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path

import click
import uvloop
from rich import box
from rich.console import Console
from rich.table import Table

from loadtests.bench import scripts, security
from loadtests.bench.cases import CASES, GROUPS, BenchCase
from loadtests.bench.load_generator import LoadStats, OpenLoopLoad, run_closed_loop
from loadtests.bench.recovery import count_suspected_members, recovery_time_s
from loadtests.bench.scripts import BenchWorkload
from loadtests.bench.systems import BARE, MeasuredSystem, cpu_s, rss_mib, server_cpu_affinity, start_systems

REQUEST_TIMEOUT_S = 5.0
"""The request timeout in fixed-rate cases. Cases that kill a member or cause an overload use 1 s instead."""
OVERLOAD_CONNECTIONS = 3_000
"""The number of connections opened before an overload starts. More are opened when all of them are busy."""
FILLING_CLIENTS = 16
QUICK_KEYS = 3_000


@dataclass(frozen=True)
class CaseResult:
    """The measurements of one system in one benchmark case. The field names are the keys of the --json file."""

    per_s: float
    p50_ms: float
    p99_ms: float
    p999_ms: float
    failed: float
    """The number of requests per round that got no response or a status other than 2xx."""
    silence_ms: float
    """The longest time between two successful responses."""
    cpu_us: float
    """The CPU time of all members per successful request."""
    rss_mib: float
    """The resident memory of the member that uses the most."""
    of_peak: float = 0.0
    """The throughput under overload, divided by the mean closed-loop throughput before and after the overload.

    This field and the following fields are measured only in overload cases.
    """
    refused_per_s: float = 0.0
    refused_p99_ms: float = 0.0
    silent_per_s: float = 0.0
    """The number of requests per second that timed out or could not be sent."""
    held_dead: float = 0.0
    """The number of times that one member considered another member down at the end of the overload."""
    quick_after_s: float = 0.0
    """The time from the end of the overload until puts were fast again."""
    late_ms: float = 0.0
    """How far the load generator fell behind its schedule (p99). If this is large, the clients were the bottleneck."""


def measure(system: MeasuredSystem, case: BenchCase, seconds: float) -> CaseResult:
    """Run one round of a case against one system, and return the measurements."""
    workload = _workload(case, secrets.token_hex(4))
    script = (scripts.ETCD if system.name == "etcd" else scripts.KVSTORE)[case.script]

    def closed() -> LoadStats:
        return run_closed_loop(system.addresses, [script(workload, number) for number in range(case.clients)], seconds)

    before = closed().goodput if case.overload_factor else 0.0
    pids = list(system.pids)
    cpu_before_s = cpu_s(system.pids)
    if rate := case.rate or before * case.overload_factor:
        stats = _at_fixed_rate(system, case, scripts.request_factory(script(workload, 0)), rate, seconds)
    else:
        stats = closed()
    done = max(len(stats.succeeded), 1)
    figures = CaseResult(
        per_s=stats.goodput * case.units_per_request,
        p50_ms=stats.succeeded.percentile_ms(0.5),
        p99_ms=stats.succeeded.percentile_ms(0.99),
        p999_ms=stats.succeeded.percentile_ms(0.999),
        failed=stats.failed,
        silence_ms=1000 * stats.longest_gap_s,
        cpu_us=0.0 if case.kills_member else 1e6 * (cpu_s(pids) - cpu_before_s) / done,
        rss_mib=rss_mib(system.pids),
    )
    if not case.overload_factor:
        return figures
    return replace(
        figures,
        held_dead=count_suspected_members(system.addresses),
        quick_after_s=recovery_time_s(system.addresses),
        of_peak=2 * stats.goodput / (before + closed().goodput or 1.0),
        refused_per_s=len(stats.rejected) / stats.seconds,
        refused_p99_ms=stats.rejected.percentile_ms(0.99),
        silent_per_s=(stats.unanswered + stats.unsent) / stats.seconds,
        late_ms=stats.send_lag.percentile_ms(0.99),
    )


def _at_fixed_rate(
    system: MeasuredSystem, case: BenchCase, make: Callable[[int], bytes], rate: float, seconds: float
) -> LoadStats:
    timeout_s = 1.0 if case.kills_member or case.overload_factor else REQUEST_TIMEOUT_S
    load = OpenLoopLoad(list(system.addresses), make, rate=rate, seconds=seconds, timeout_s=timeout_s)

    async def run() -> LoadStats:
        await load.open(OVERLOAD_CONNECTIONS if case.overload_factor else case.clients)
        if case.kills_member and len(system.pids) > 1:  # The bare route has only one process.
            threading.Timer(seconds / 3, system.kill_leader).start()
        return await load.run()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(run())


def _workload(case: BenchCase, run: str = "") -> BenchWorkload:
    """Return the workload of a case. Cases with the same consistency level and value size share their keys."""
    return BenchWorkload(case.keys, case.value_bytes, f"{case.level}-{case.value_bytes}-", case.level, run)


def _fill(system: MeasuredSystem, cases: list[BenchCase]) -> None:
    """Write all the keys that the cases use."""
    largest: dict[str, BenchWorkload] = {}
    for case in cases:
        workload = _workload(case)
        if case.script != "lock" and workload.keys > largest.get(workload.prefix, replace(workload, keys=0)).keys:
            largest[workload.prefix] = workload
    for workload in largest.values():
        run_closed_loop(system.addresses, scripts.fill(workload, system.name == "etcd", FILLING_CLIENTS), None)


def _median(rounds: list[CaseResult]) -> CaseResult:
    return CaseResult(
        *(statistics.median(values) for values in zip(*(asdict(result).values() for result in rounds), strict=True))
    )


def measure_group(
    cases: list[BenchCase],
    beside: str,
    rounds: int,
    seconds: float,
    separate_cores: bool,
    show_status: Callable[[str], None],
) -> dict[str, dict[str, CaseResult]]:
    """Run a group of cases on fresh clusters, and return the median results by case name and system name.

    `show_status` is called with a progress message before each round.
    """
    found: dict[str, dict[str, list[CaseResult]]] = {}
    with ExitStack() as stack:
        with server_cpu_affinity(separate_cores):
            ours, *others = stack.enter_context(start_systems(beside, cases[0].members))
        for system in (ours, *others):
            show_status(f"{cases[0].group}: filling {system.name}")
            if system.name != BARE:
                _fill(system, cases)
        for case in cases:
            comparable = [
                system for system in others if case.is_compared and case.script in _SUPPORTED_SCRIPTS[system.name]
            ]
            for _ in range(1 if case.kills_member else rounds):
                for system in (ours, *comparable):
                    show_status(f"{case.name}: {system.name}")
                    figures = measure(system, case, 3 * seconds if case.kills_member else seconds)
                    found.setdefault(case.name, {}).setdefault(system.name, []).append(figures)
    return {
        name: {system: _median(results) for system, results in by_system.items()} for name, by_system in found.items()
    }


_SUPPORTED_SCRIPTS = {"etcd": scripts.ETCD, BARE: ("get", "put")}
_HEADINGS = {
    "silence_ms": "longest gap ms",
    "of_peak": "fraction of peak",
    "silent_per_s": "unanswered per s",
    "held_dead": "suspected down",
    "quick_after_s": "recovery s",
    "late_ms": "client lag ms",
}
"""The column headings of the CaseResult fields whose names do not explain themselves."""


def print_table(results: dict[str, dict[str, CaseResult]], beside: str) -> None:
    """Print the results as one Markdown table, without the columns in which every value is zero."""
    names = "kvstore" if beside == "none" else f"kvstore : {beside}"
    table = Table(box=box.MARKDOWN)
    table.add_column(f"case ({names})")
    every = [figures for by_system in results.values() for figures in by_system.values()]
    columns = [field.name for field in fields(CaseResult) if any(getattr(figures, field.name) for figures in every)]
    for column in ("ratio", *columns):
        table.add_column(_HEADINGS.get(column, column.replace("_", " ")), justify="right")
    for name, by_system in results.items():
        rates = [figures.per_s for figures in by_system.values()]
        ratio = f"{rates[0] / rates[1]:.2f}" if len(rates) > 1 and rates[1] else ""
        cells = (
            " : ".join(_format_number(getattr(figures, field)) for figures in by_system.values()) for field in columns
        )
        table.add_row(name, ratio, *cells)
    Console(width=240).print(table)


def _format_number(value: float) -> str:
    if value >= 100 or value == round(value):
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 1 else f"{value:.2f}"


@click.command(context_settings={"show_default": True})
@click.argument("groups", nargs=-1, type=click.Choice([*GROUPS, security.GROUP]), metavar="[GROUP]...")
@click.option(
    "--beside",
    type=click.Choice(["etcd", "bare", "none"]),
    help="The system to compare kvstore with. [default: etcd if it is installed]",
)
@click.option("--rounds", type=click.IntRange(1), default=3, help="Rounds per case and system. The medians are shown.")
@click.option("--seconds", type=click.FloatRange(0.1), default=3.0, help="The duration of a round.")
@click.option("--quick", is_flag=True, help="Run one round of at most one second, with fewer keys.")
@click.option("--apart", is_flag=True, help="Pin the clients to one core and the servers to the other cores.")
@click.option(
    "--json", "file", type=click.Path(path_type=Path, dir_okay=False), help="Also write the results to this JSON file."
)
def main(
    *,
    groups: tuple[str, ...],
    beside: str | None,
    rounds: int,
    seconds: float,
    quick: bool,
    apart: bool,
    file: Path | None,
) -> None:
    """Benchmark kvstore against etcd, or against a bare HTTP route that stores nothing, and print a table.

    If no group is named, all groups run except `security`, which compares clusters with tokens, and with TLS too, to a
    cluster that uses neither.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # This lets the clusters be stopped.
    beside = beside or ("etcd" if shutil.which("etcd") else "none")
    cases = [case for case in CASES if not groups or case.group in groups]
    if quick:
        rounds = 1
        seconds = min(seconds, 1.0)
        cases = [replace(case, keys=min(case.keys, QUICK_KEYS)) for case in cases]
    results: dict[str, dict[str, CaseResult]] = {}
    with Console(stderr=True).status("") as status:
        for group in dict.fromkeys(case.group for case in cases):
            group_cases = [case for case in cases if case.group == group]
            results |= measure_group(group_cases, beside, rounds, seconds, apart, status.update)
        security_costs = {}
        if security.GROUP in groups:
            generations = 1 if quick else rounds * security.GENERATIONS_A_ROUND
            security_costs = security.measure(generations, seconds, apart, status.update)
    if results:
        print_table(results, beside)
    if security_costs:
        security.print_table(security_costs)
    if file:
        plain = {
            name: {system: asdict(figures) for system, figures in by_system.items()}
            for name, by_system in (results | security_costs).items()
        }
        file.write_text(json.dumps(plain, indent=2) + "\n")
