"""Measures the calls of a client while one member fails, and while the client's site is cut off from both others."""

import asyncio
import math
import os
import signal
import statistics
from collections.abc import Sequence

from loadtests.bench.sites.calls import EVENTUAL_PUT, PUT, SECOND_KEY, WEAK_GET, WEAK_PUT
from loadtests.bench.sites.deployment import SITES, STORES, Deployment, kvstore_sites
from loadtests.bench.sites.fixed_rate import Times, at_fixed_rate
from loadtests.bench.tables import print_markdown

FAULTS = {"a member dies": signal.SIGKILL, "a member hangs": signal.SIGSTOP}
FAILOVER_S = 8.0
FAILOVER_PER_S = 50
WARM_UP_FRACTION = 1 / 4
"""The length of the warm-up as a fraction of a failover run. The run then repeats the keys of the warm-up."""
FAULT_FRACTION = 1 / 8
"""The fraction of a failover run that passes before the member fails."""
CUT_OFF_S = 20.0
CUT_OFF_PER_S = 5
SLOW_S = 0.5
HEADINGS = ("calls", "failed", f"slower than {SLOW_S:g} s", "median ms", "slowest ms")


def print_failover(stores: Sequence[str], rtt_ms: float, seconds: float) -> None:
    rows = []
    for title, fault in FAULTS.items():
        for store in stores:
            with STORES[store](rtt_ms) as deployment:
                victim = deployment.system.leader(deployment.system.addresses)
                rows.append([f"{title}: {store}", *_cells(asyncio.run(_fail_over(deployment, victim, fault, seconds)))])
    caption = (
        f"One member fails, which is the leader in the case of etcd. A client at another site, {rtt_ms:g} ms away, "
        f"starts {FAILOVER_PER_S} strong puts per second for {seconds:g} s."
    )
    print_markdown(caption, ["fault", *HEADINGS], rows)


def print_cut_off(rtt_ms: float, seconds: float) -> None:
    with kvstore_sites(rtt_ms) as deployment:
        results = asyncio.run(_cut_off(deployment, seconds))
    caption = f"Two of three sites hang for {seconds:g} s. A client with an offline token calls the remaining node."
    print_markdown(caption, ["call", *HEADINGS], [[title, *_cells(times)] for title, times in results.items()])


async def _fail_over(deployment: Deployment, victim: int, fault: signal.Signals, seconds: float) -> Times:
    keys = _keys("key", seconds * FAILOVER_PER_S)
    used_keys = keys[: math.ceil(len(keys) * WARM_UP_FRACTION)]
    async with deployment.connect((victim + 1) % len(SITES), False) as calls:
        await at_fixed_rate(calls[PUT], used_keys, FAILOVER_PER_S)
        asyncio.get_running_loop().call_later(seconds * FAULT_FRACTION, os.kill, deployment.system.pids[victim], fault)
        repeated = [used_keys[number % len(used_keys)] for number in range(len(keys))]
        return await at_fixed_rate(calls[PUT], repeated, FAILOVER_PER_S)


async def _cut_off(deployment: Deployment, seconds: float) -> dict[str, Times]:
    keys = _keys("old", seconds * CUT_OFF_PER_S)
    async with deployment.connect(0, False) as calls:
        await asyncio.gather(*(calls[PUT](key + suffix) for key in keys for suffix in ("", SECOND_KEY)))
        for pid in deployment.system.pids[1:]:
            os.kill(pid, signal.SIGSTOP)
        runs = {title: (calls[title], keys) for title in (WEAK_GET, WEAK_PUT, EVENTUAL_PUT)}
        runs["eventual put of a new key"] = (calls[EVENTUAL_PUT], _keys("new", len(keys)))
        times = await asyncio.gather(*(at_fixed_rate(*run, CUT_OFF_PER_S) for run in runs.values()))
    return dict(zip(runs, times, strict=True))


def _keys(prefix: str, count: float) -> list[str]:
    return [f"{prefix}/{number}" for number in range(math.ceil(count))]


def _cells(times: Times) -> list[str]:
    done = [seconds for seconds in times if seconds is not None]
    counts = (len(times), len(times) - len(done), sum(seconds > SLOW_S for seconds in done))
    latencies = (f"{pick(done) * 1000:,.0f}" if done else "" for pick in (statistics.median, max))
    return [*map(str, counts), *latencies]
