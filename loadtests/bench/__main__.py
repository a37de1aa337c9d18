"""`python -m loadtests.bench`: the cases of cases.py on fresh clusters, beside etcd or a bare route, in one table.

Everything runs on this machine: members and clients share its cores, and both sides get the same work from the same
clients, in rounds that alternate, so that a drift of the machine's speed meets both. What counts are the ratios.
"""

from __future__ import annotations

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
from loadtests.bench.cases import CASES, GROUPS, Case
from loadtests.bench.load_generator import Impatient, Tally, patient
from loadtests.bench.recovery import held_dead, quick_after_s
from loadtests.bench.scripts import Work
from loadtests.bench.systems import BARE, Side, cores_of_members, cpu_s, rss_mib, sides

PATIENCE_S = 5.0
"""Of clients at a fixed rate; with a member that dies, and under an overload, 1 s."""
CONNECTIONS = 3_000
"""Open before an overload begins; more are made when all of these wait for answers."""
FILLING_CLIENTS = 16
QUICK_KEYS = 3_000


@dataclass(frozen=True)
class Figures:
    """Of one side in one case: medians over the rounds."""

    per_s: float
    p50_ms: float
    p99_ms: float
    p999_ms: float
    failed: float
    """Requests a round that were answered otherwise than 2xx, or not at all."""
    silence_ms: float
    """The longest time in which nobody was answered."""
    cpu_us: float
    """Processor time of all members per request."""
    rss_mib: float
    """Of the member that has most."""
    of_peak: float = 0.0
    """Under an overload, as what follows: per_s by what clients got who waited for their answers, before and after."""
    refused_per_s: float = 0.0
    refused_p99_ms: float = 0.0
    silent_per_s: float = 0.0
    """Not answered within the clients' patience."""
    held_dead: float = 0.0
    """Members that another one held for dead at its end."""
    quick_after_s: float = 0.0
    """From its end until a put was quick again."""
    late_ms: float = 0.0
    """How late the clients themselves were (p99). Large, and the figures are theirs."""


def measure(side: Side, case: Case, seconds: float) -> Figures:
    """One round."""
    work = _work(case, secrets.token_hex(4))
    script = (scripts.ETCD if side.name == "etcd" else scripts.KVSTORE)[case.script]

    def closed() -> Tally:
        return patient(side.addresses, [script(work, number) for number in range(case.clients)], seconds)

    before = closed().goodput if case.times else 0.0
    pids = list(side.pids)
    had_s = cpu_s(side.pids)
    if rate := case.rate or before * case.times:
        tally = _at_fixed_rate(side, case, scripts.numbered(script(work, 0)), rate, seconds)
    else:
        tally = closed()
    done = max(len(tally.in_time), 1)
    figures = Figures(
        per_s=tally.goodput * case.counts,
        p50_ms=tally.in_time.percentile_ms(0.5),
        p99_ms=tally.in_time.percentile_ms(0.99),
        p999_ms=tally.in_time.percentile_ms(0.999),
        failed=tally.failed,
        silence_ms=1000 * tally.silence_s,
        cpu_us=0.0 if case.dies else 1e6 * (cpu_s(pids) - had_s) / done,
        rss_mib=rss_mib(side.pids),
    )
    if not case.times:
        return figures
    return replace(
        figures,
        held_dead=held_dead(side.addresses),
        quick_after_s=quick_after_s(side.addresses),
        of_peak=2 * tally.goodput / (before + closed().goodput or 1.0),
        refused_per_s=len(tally.refused) / tally.seconds,
        refused_p99_ms=tally.refused.percentile_ms(0.99),
        silent_per_s=(tally.silent + tally.unsent) / tally.seconds,
        late_ms=tally.behind.percentile_ms(0.99),
    )


def _at_fixed_rate(side: Side, case: Case, make: Callable[[int], bytes], rate: float, seconds: float) -> Tally:
    patience_s = 1.0 if case.dies or case.times else PATIENCE_S
    load = Impatient(list(side.addresses), make, rate=rate, seconds=seconds, patience_s=patience_s)

    async def run() -> Tally:
        await load.open(CONNECTIONS if case.times else case.clients)
        if case.dies and len(side.pids) > 1:  # a bare route is alone
            threading.Timer(seconds / 3, side.kill_one).start()
        return await load.run()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(run())


def _work(case: Case, run: str = "") -> Work:
    """Cases with the same kind of keys share them."""
    return Work(case.keys, case.value_bytes, f"{case.level}-{case.value_bytes}-", case.level, run)


def _fill(side: Side, cases: list[Case]) -> None:
    """Writes all keys that these cases ask for."""
    most: dict[str, Work] = {}
    for case in cases:
        work = _work(case)
        if case.script != "lock" and work.keys > most.get(work.prefix, replace(work, keys=0)).keys:
            most[work.prefix] = work
    for work in most.values():
        patient(side.addresses, scripts.fill(work, side.name == "etcd", FILLING_CLIENTS), None)


def _median(rounds: list[Figures]) -> Figures:
    return Figures(
        *(statistics.median(values) for values in zip(*(asdict(one).values() for one in rounds), strict=True))
    )


def measure_group(
    cases: list[Case], beside: str, rounds: int, seconds: float, is_apart: bool, tell: Callable[[str], None]
) -> dict[str, dict[str, Figures]]:
    """By case and side. tell: called before each round with what comes."""
    found: dict[str, dict[str, list[Figures]]] = {}
    with ExitStack() as stack:
        with cores_of_members(is_apart):
            ours, *others = stack.enter_context(sides(beside, cases[0].members))
        for side in (ours, *others):
            tell(f"{cases[0].group}: filling {side.name}")
            if side.name != BARE:
                _fill(side, cases)
        for case in cases:
            known = [side for side in others if case.is_beside and case.script in _KNOWN[side.name]]
            for _ in range(1 if case.dies else rounds):
                for side in (ours, *known):
                    tell(f"{case.name}: {side.name}")
                    figures = measure(side, case, 3 * seconds if case.dies else seconds)
                    found.setdefault(case.name, {}).setdefault(side.name, []).append(figures)
    return {name: {side: _median(of) for side, of in by_side.items()} for name, by_side in found.items()}


_KNOWN = {"etcd": scripts.ETCD, BARE: ("get", "put")}


def show(results: dict[str, dict[str, Figures]], beside: str) -> None:
    """One table, which Markdown understands."""
    names = "kvstore" if beside == "none" else f"kvstore : {beside}"
    table = Table(box=box.MARKDOWN)
    table.add_column(f"case ({names})")
    every = [figures for by_side in results.values() for figures in by_side.values()]
    columns = [field.name for field in fields(Figures) if any(getattr(figures, field.name) for figures in every)]
    for column in ("ratio", *columns):
        table.add_column(column.replace("_", " "), justify="right")
    for name, by_side in results.items():
        rates = [figures.per_s for figures in by_side.values()]
        ratio = f"{rates[0] / rates[1]:.2f}" if len(rates) > 1 and rates[1] else ""
        cells = (" : ".join(_text(getattr(figures, field)) for figures in by_side.values()) for field in columns)
        table.add_row(name, ratio, *cells)
    Console(width=240).print(table)


def _text(value: float) -> str:
    if value >= 100 or value == round(value):
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 1 else f"{value:.2f}"


@click.command(context_settings={"show_default": True})
@click.argument("groups", nargs=-1, type=click.Choice([*GROUPS, security.GROUP]), metavar="[GROUP]...")
@click.option("--beside", type=click.Choice(["etcd", "bare", "none"]), help="[default: etcd, where it is installed]")
@click.option("--rounds", type=click.IntRange(1), default=3, help="Of each case and side; the medians are shown.")
@click.option("--seconds", type=click.FloatRange(0.1), default=3.0, help="Of a round.")
@click.option("--quick", is_flag=True, help="One round of a second at most, on few keys.")
@click.option("--apart", is_flag=True, help="The clients have a core of their own, the members the others.")
@click.option("--json", "file", type=click.Path(path_type=Path, dir_okay=False), help="Keep the figures there.")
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
    """Measure cases of kvstore beside etcd, or beside a bare route that keeps nothing, and print a table.

    All groups when none is named, but for `security`, which holds clusters with tokens and with TLS against open ones.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that all is ended in order
    beside = beside or ("etcd" if shutil.which("etcd") else "none")
    cases = [case for case in CASES if not groups or case.group in groups]
    if quick:
        rounds = 1
        seconds = min(seconds, 1.0)
        cases = [replace(case, keys=min(case.keys, QUICK_KEYS)) for case in cases]
    results: dict[str, dict[str, Figures]] = {}
    with Console(stderr=True).status("") as status:
        for group in dict.fromkeys(case.group for case in cases):
            of_group = [case for case in cases if case.group == group]
            results |= measure_group(of_group, beside, rounds, seconds, apart, status.update)
        prices = {}
        if security.GROUP in groups:
            generations = 1 if quick else rounds * security.GENERATIONS_A_ROUND
            prices = security.measure(generations, seconds, apart, status.update)
    if results:
        show(results, beside)
    if prices:
        security.show(prices)
    if file:
        plain = {
            name: {side: asdict(figures) for side, figures in of.items()} for name, of in (results | prices).items()
        }
        file.write_text(json.dumps(plain, indent=2) + "\n")


if __name__ == "__main__":
    main()
