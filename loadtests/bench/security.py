"""What tokens and TLS cost: the same strong puts and gets on clusters that differ in nothing else.

A machine's speed drifts by more than tokens cost, and of two clusters that are alike one is a little faster for life.
So rounds are short, each is held against the open cluster's next to it, and the clusters are made anew several times.
"""

from __future__ import annotations

import itertools
import json
import secrets
import ssl
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.request import Request, urlopen

from rich import box
from rich.console import Console
from rich.table import Table

from kvstore.api.paths import TOKENS
from kvstore.backends.credentials import Credentials
from kvstore.tls.authority import Authority
from kvstore.tools.local.cluster import HOST
from loadtests.bench import scripts
from loadtests.bench.load_generator import Script, Tally, patient
from loadtests.bench.scripts import Work
from loadtests.bench.systems import cores_of_members
from loadtests.fresh_cluster import LoadCluster, fresh_cluster

GROUP = "security"
OPEN = "open"
CLIENTS = 96
WORK = Work(keys=3_000, value_bytes=255, prefix="bench/")
ORDERS = tuple(itertools.permutations((OPEN, "tokens", "TLS")))
"""Nobody is always first, or always behind the same other."""
GENERATIONS_A_ROUND = 3


@dataclass(frozen=True)
class Price:
    """Of one kind of cluster in one case."""

    per_s: float
    ratio: float
    """To what the open cluster did."""
    failed: int
    error: float = 0.0
    """The standard error of the ratio, among the generations of clusters."""


@dataclass(frozen=True)
class _Side:
    cluster: LoadCluster
    work: Work = WORK
    tls: ssl.SSLContext | None = None

    def run(self, clients: list[Script], seconds: float | None) -> Tally:
        addresses = [(HOST, node.plan.http_port) for node in self.cluster.processes.values()]
        return patient(addresses, clients, seconds, self.tls)


def _with_tokens(stack: ExitStack, folder: Path) -> _Side:
    root = folder / "root.token"
    root.write_text(secrets.token_hex(32))
    cluster = stack.enter_context(fresh_cluster(settings=lambda name: {"root_token_file": root}))
    wish = json.dumps({"name": "bench", "allow": [f"read:{WORK.prefix}", f"write:{WORK.prefix}"], "expires": "1d"})
    headers = {"Content-Type": "application/json", **Credentials(token_file=str(root)).headers()}
    with urlopen(Request(cluster.urls["n1"] + TOKENS, wish.encode(), headers), timeout=10) as answer:
        return _Side(cluster, replace(WORK, headers=f"Authorization: Bearer {json.load(answer)['token']}\r\n"))


def _with_tls(stack: ExitStack, folder: Path) -> _Side:
    authority = Authority(folder)

    def settings(name: str) -> dict[str, Path]:
        own = authority.node(name)
        return {"tls_cert": own.cert, "tls_key": own.key, "peer_tls_ca": authority.cert}

    cluster = stack.enter_context(fresh_cluster(settings=settings))
    return _Side(cluster, tls=Credentials(ca=str(authority.cert)).context())


def _generation(seconds: float, is_apart: bool) -> Iterator[tuple[str, str, Price]]:
    """By case and side, on fresh clusters, of which each has so many seconds of each case."""
    with TemporaryDirectory(prefix="kvstore-bench-") as folder, ExitStack() as stack:
        with cores_of_members(is_apart):
            sides = {OPEN: _Side(stack.enter_context(fresh_cluster()))}
            sides |= {"tokens": _with_tokens(stack, Path(folder)), "TLS": _with_tls(stack, Path(folder))}
        for side in sides.values():
            side.run(scripts.fill(side.work, False, 4), None)
        for script in (scripts.put, scripts.get):
            rounds: dict[str, list[Tally]] = defaultdict(list)
            for name in itertools.chain(*ORDERS):
                clients = [script(sides[name].work, number) for number in range(CLIENTS)]
                rounds[name].append(sides[name].run(clients, seconds / len(ORDERS)))
            for name, tallies in rounds.items():
                ratios = [one.goodput / (other.goodput or 1) for one, other in zip(tallies, rounds[OPEN], strict=True)]
                per_s = statistics.median(one.goodput for one in tallies)
                price = Price(per_s, statistics.median(ratios), sum(one.failed for one in tallies))
                yield f"{GROUP}: strong {script.__name__}", name, price


def measure(
    generations: int, seconds: float, is_apart: bool, tell: Callable[[str], None]
) -> dict[str, dict[str, Price]]:
    """By case and side. tell: called before each generation."""
    found: dict[str, dict[str, list[Price]]] = defaultdict(lambda: defaultdict(list))
    for number in range(generations):
        tell(f"{GROUP}: clusters {number + 1} of {generations}")
        for case, side, price in _generation(seconds, is_apart):
            found[case][side].append(price)
    return {case: {side: _mean(prices) for side, prices in of.items()} for case, of in found.items()}


def _mean(prices: list[Price]) -> Price:
    ratios = [one.ratio for one in prices]
    error = statistics.stdev(ratios) / len(ratios) ** 0.5 if len(ratios) > 1 else 0.0
    per_s = statistics.mean(one.per_s for one in prices)
    return Price(per_s, statistics.mean(ratios), sum(one.failed for one in prices), error)


def show(results: dict[str, dict[str, Price]]) -> None:
    """One table, which Markdown understands."""
    table = Table("case", "cluster", "per s", "ratio", "standard error", "failed", box=box.MARKDOWN)
    for case, by_side in results.items():
        for side, one in by_side.items():
            error = f"{one.error:.3f}" if one.error else ""
            table.add_row(case, side, f"{one.per_s:,.0f}", f"{one.ratio:.3f}", error, str(one.failed))
    Console(width=240).print(table)
