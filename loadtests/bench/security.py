"""Measures the cost of tokens and TLS, with the same strong puts and gets on clusters that are otherwise identical.

A machine's speed drifts by more than tokens cost, and one of two identical clusters is often slightly faster for as
long as it runs. So the rounds are short, each round is compared with the adjacent round of the unsecured ("open")
cluster, and the clusters are recreated several times. Each set of fresh clusters is called a generation.
"""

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
from kvstore.loadtest.fresh_cluster import LoadCluster, fresh_cluster
from kvstore.tls.authority import Authority
from kvstore.tools.local.cluster import HOST
from loadtests.bench import scripts
from loadtests.bench.load_generator import LoadStats, Script, run_closed_loop
from loadtests.bench.scripts import BenchWorkload
from loadtests.bench.systems import server_cpu_affinity

GROUP = "security"
OPEN = "open"
WITH_TOKENS = "tokens"
WITH_TLS = "TLS and tokens"
CLIENTS = 96
WORKLOAD = BenchWorkload(keys=3_000, value_bytes=255, prefix="bench/")
ORDERS = tuple(itertools.permutations((OPEN, WITH_TOKENS, WITH_TLS)))
"""All orders of the three clusters, so that no cluster always runs first or always follows the same cluster."""
GENERATIONS_A_ROUND = 3


@dataclass(frozen=True)
class SecurityCost:
    """The throughput of one cluster variant in one benchmark case."""

    per_s: float
    ratio: float
    """The throughput divided by that of the cluster without tokens or TLS."""
    failed: int
    error: float = 0.0
    """The standard error of the ratio across the generations of clusters."""


@dataclass(frozen=True)
class _ClusterVariant:
    cluster: LoadCluster
    workload: BenchWorkload = WORKLOAD
    tls: ssl.SSLContext | None = None

    def run(self, clients: list[Script], seconds: float | None) -> LoadStats:
        addresses = [(HOST, node.plan.http_port) for node in self.cluster.processes.values()]
        return run_closed_loop(addresses, clients, seconds, self.tls)


def tls_settings(authority: Authority, node: str) -> dict[str, Path]:
    """Return the settings with which a node uses TLS for its clients and its peers."""
    own = authority.node(node)
    return {"tls_cert": own.cert, "tls_key": own.key, "peer_tls_ca": authority.cert}


def _with_tokens(stack: ExitStack, directory: Path, authority: Authority | None = None) -> _ClusterVariant:
    """Start a cluster with tokens, which also has TLS if an authority is given."""
    root = directory / "root.token"
    tls = Credentials(ca=str(authority.cert)).context() if authority else None

    def settings(node: str) -> dict[str, Path]:
        return {"root_token_file": root} | (tls_settings(authority, node) if authority else {})

    cluster = stack.enter_context(fresh_cluster(settings=settings))
    body = json.dumps(
        {"name": "bench", "allow": [f"read:{WORKLOAD.prefix}", f"write:{WORKLOAD.prefix}"], "expires": "1d"}
    )
    headers = {"Content-Type": "application/json", **Credentials(token_file=str(root)).headers()}
    with urlopen(Request(cluster.urls["n1"] + TOKENS, body.encode(), headers), timeout=10, context=tls) as response:
        token = json.load(response)["token"]
    return _ClusterVariant(cluster, replace(WORKLOAD, headers=f"Authorization: Bearer {token}\r\n"), tls)


def _generation(seconds: float, separate_cores: bool) -> Iterator[tuple[str, str, SecurityCost]]:
    """Measure each case for `seconds` on each of three fresh clusters, and yield (case, variant, cost)."""
    with TemporaryDirectory(prefix="kvstore-bench-") as directory, ExitStack() as stack:
        Path(directory, "root.token").write_text(secrets.token_hex(32))
        with server_cpu_affinity(separate_cores):
            variants = {OPEN: _ClusterVariant(stack.enter_context(fresh_cluster()))}
            variants[WITH_TOKENS] = _with_tokens(stack, Path(directory))
            variants[WITH_TLS] = _with_tokens(stack, Path(directory), Authority(Path(directory)))
        for variant in variants.values():
            variant.run(scripts.fill(variant.workload, False, 4), None)
        for script in (scripts.put, scripts.retry_safe_put, scripts.get):
            rounds: dict[str, list[LoadStats]] = defaultdict(list)
            for name in itertools.chain(*ORDERS):
                clients = [script(variants[name].workload, number) for number in range(CLIENTS)]
                rounds[name].append(variants[name].run(clients, seconds / len(ORDERS)))
            for name, results in rounds.items():
                ratios = [
                    stats.goodput / (other.goodput or 1) for stats, other in zip(results, rounds[OPEN], strict=True)
                ]
                per_s = statistics.median(stats.goodput for stats in results)
                cost = SecurityCost(per_s, statistics.median(ratios), sum(stats.failed for stats in results))
                yield f"{GROUP}: strong {script.__name__.replace('retry_safe_', 'retry-safe ')}", name, cost


def measure(
    generations: int, seconds: float, separate_cores: bool, show_status: Callable[[str], None]
) -> dict[str, dict[str, SecurityCost]]:
    """Return the mean cost by case and cluster variant. `show_status` gets a message before each generation."""
    found: dict[str, dict[str, list[SecurityCost]]] = defaultdict(lambda: defaultdict(list))
    for number in range(generations):
        show_status(f"{GROUP}: clusters {number + 1} of {generations}")
        for case, variant, cost in _generation(seconds, separate_cores):
            found[case][variant].append(cost)
    return {
        case: {variant: _mean(costs) for variant, costs in by_variant.items()} for case, by_variant in found.items()
    }


def _mean(costs: list[SecurityCost]) -> SecurityCost:
    ratios = [cost.ratio for cost in costs]
    error = statistics.stdev(ratios) / len(ratios) ** 0.5 if len(ratios) > 1 else 0.0
    per_s = statistics.mean(cost.per_s for cost in costs)
    return SecurityCost(per_s, statistics.mean(ratios), sum(cost.failed for cost in costs), error)


def print_table(results: dict[str, dict[str, SecurityCost]]) -> None:
    """Print the results as one Markdown table."""
    table = Table("case", "cluster", "per s", "ratio", "standard error", "failed", box=box.MARKDOWN)
    for case, by_variant in results.items():
        for variant, cost in by_variant.items():
            error = f"{cost.error:.3f}" if cost.error else ""
            table.add_row(case, variant, f"{cost.per_s:,.0f}", f"{cost.ratio:.3f}", error, str(cost.failed))
    Console(width=240).print(table)
