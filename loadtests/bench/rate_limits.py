"""Measures how much a token that sends ten times its rate limit raises the p99 latency of another token.

Both tokens send strong puts and gets to one node of three. In the baseline, the limited token sends exactly its rate,
so the ratio shows the cost of the excess. The cases alternate, because a machine's speed drifts. The limited token's
clients run in a process of their own and ignore Retry-After.
"""

import asyncio
import json
import secrets
import statistics
import sys
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.request import Request, urlopen

import click
import uvloop

from kvstore.api.paths import TOKENS
from kvstore.loadtest.fresh_cluster import fresh_cluster
from kvstore.tools.local.cluster import HOST
from loadtests.bench import scripts
from loadtests.bench.load_generator import Addresses, Latencies, LoadStats, OpenLoopLoad, run_closed_loop
from loadtests.bench.scripts import BenchWorkload

ROUNDS = 4
"""The p99 is taken over all rounds of a case. In one round, it only shows whether the disk happened to stall."""
WARM_UP_S = 1.5
"""The time before a measurement in which the limited token uses up its burst, and the node starts to delay it."""
MEASURED_S = 2.5
OTHER_PER_S = 400
CONNECTIONS = 64
RATIO_MAX = 2.0
BASELINE = "at its limit"
CASES = {BASELINE: 1, "ten times its limit": 10, f"{CONNECTIONS} connections without a pause": None}
"""What the limited token sends, as a multiple of its rate, or None for as much as the node responds to."""


def _workload(url: str, root: str, name: str, rate: str | None) -> BenchWorkload:
    """Create a token, and return a workload that uses it."""
    body = json.dumps({"name": name, "allow": ["read", "write"], "rate": rate}).encode()
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {root}"}
    with urlopen(Request(url + TOKENS, body, headers), timeout=10) as response:
        token = json.load(response)["token"]
    return BenchWorkload(keys=200, value_bytes=255, prefix=f"{name}/", headers=f"Authorization: Bearer {token}\r\n")


def _send(addresses: Addresses, workload: BenchWorkload, per_s: int | None, seconds: float) -> LoadStats:
    """Send requests at a fixed rate, or without a pause if `per_s` is None."""
    if per_s is None:
        return run_closed_loop(addresses, [scripts.mixed(workload, number) for number in range(CONNECTIONS)], seconds)
    script = scripts.mixed(workload, 0)

    async def run() -> LoadStats:
        return await OpenLoopLoad(addresses, lambda _: next(script), rate=per_s, seconds=seconds, timeout_s=2).run()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(run())


@click.command(help=__doc__)
@click.option("--rate", default=500, show_default=True, help="The rate limit, in requests per second.")
def main(rate: int) -> None:
    root = secrets.token_hex(32)
    results: dict[str, list[tuple[LoadStats, LoadStats]]] = {case: [] for case in CASES}
    with TemporaryDirectory(prefix="kvstore-bench-") as directory, ProcessPoolExecutor(1, get_context("spawn")) as pool:
        root_file = Path(directory, "root.token")
        root_file.write_text(root)
        with fresh_cluster(settings=lambda name: {"root_token_file": root_file}) as cluster:
            node = [(HOST, cluster.processes["n1"].plan.http_port)]
            limited = _workload(cluster.urls["n1"], root, "limited", f"{rate}/s")
            other = _workload(cluster.urls["n1"], root, "other", None)
            for workload in (limited, other):
                pool.submit(_fill, node, workload).result()
            _send(node, other, OTHER_PER_S, WARM_UP_S)
            for case, factor in [*CASES.items()] * ROUNDS:
                flood = pool.submit(_send, node, limited, factor and factor * rate, WARM_UP_S + MEASURED_S + 0.2)
                _send(node, other, OTHER_PER_S, WARM_UP_S)
                results[case].append((_send(node, other, OTHER_PER_S, MEASURED_S), flood.result()))
    latencies = {case: Latencies(seconds for run, _ in results[case] for seconds in run.succeeded) for case in CASES}
    p99_ms = {case: latencies[case].percentile_ms(0.99) for case in CASES}
    print("| limited token | served per s | rejected per s | other token's p99 | ratio | other token's failures |")
    print("|---|---|---|---|---|---|")
    for case, runs in results.items():
        served = statistics.mean(stats.goodput for _, stats in runs)
        rejected = statistics.mean(len(stats.rejected) / stats.seconds for _, stats in runs)
        figures = f"{served:,.0f} | {rejected:,.0f} | {p99_ms[case]:.1f} ms | {p99_ms[case] / p99_ms[BASELINE]:.2f}"
        print(f"| {case} | {figures} | {sum(stats.failed for stats, _ in runs)} |")
    if any(stats.failed for runs in results.values() for stats, _ in runs):
        sys.exit("Requests of the other token failed. If they did in the baseline too, the machine is too busy.")
    if max(p99_ms.values()) > RATIO_MAX * p99_ms[BASELINE]:
        sys.exit(f"The p99 latency rose by more than a factor of {RATIO_MAX:g}.")


def _fill(addresses: Addresses, workload: BenchWorkload) -> None:
    run_closed_loop(addresses, scripts.fill(workload, False, 1), None)
