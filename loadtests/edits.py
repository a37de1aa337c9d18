"""Measures the Python client's rate of puts, increments and transactions, with and without idempotency keys.

Run it with `python -m loadtests edits`.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable

import click

import kvstore
from kvstore.loadtest.fresh_cluster import fresh_cluster

Call = Callable[[kvstore.AsyncClient], Awaitable[object]]
CALLERS = (1, 64)


def transfer(accounts: int) -> Call:
    """Return a call that moves one unit between two random accounts in a transaction."""

    def call(client: kvstore.AsyncClient) -> Awaitable[object]:
        payer, payee = random.sample(range(accounts), 2)
        return client.txn([kvstore.Incr(f"account/{payer}", -1), kvstore.Incr(f"account/{payee}", 1)])

    return call


CASES: dict[str, Call] = {
    "put, 1,000 keys": lambda client: client.put(f"key/{random.randrange(1_000)}", "value"),
    "incr of one key": lambda client: client.incr("counter"),
    "transfer among 1,000 accounts": transfer(1_000),
    "transfer among 10 accounts": transfer(10),
}


async def _rate(client: kvstore.AsyncClient, call: Call, callers: int, seconds: float) -> float:
    began_s = time.monotonic()
    count = 0

    async def keep_calling() -> None:
        nonlocal count
        while time.monotonic() < began_s + seconds:
            await call(client)
            count += 1

    await asyncio.gather(*(keep_calling() for _ in range(callers)))
    return count / (time.monotonic() - began_s)


async def _measure(urls: list[str], seconds: float) -> None:
    click.echo(f"{'calls per second, 1 and 64 callers':36}{'not idempotent':>16}{'idempotent':>16}")
    async with kvstore.connect_async(urls, idempotent=False) as plain, kvstore.connect_async(urls) as keyed:
        for name, call in CASES.items():
            rates = [await _rate(client, call, callers, seconds) for client in (plain, keyed) for callers in CALLERS]
            click.echo(f"{name:36}" + "".join(f"{rate:8,.0f}" for rate in rates))


@click.command(context_settings={"show_default": True})
@click.option("--seconds", type=click.FloatRange(0.1), default=3.0, help="The duration of each measurement.")
def main(seconds: float) -> None:
    """Measure puts, increments and transactions on a fresh three-node cluster. A failed call ends the run."""
    with fresh_cluster() as cluster:
        cluster.run(_measure(list(cluster.urls.values()), seconds))
