"""Measures calls that compete for the same keys: `python -m loadtests contention`."""

import random
from collections.abc import Awaitable, Callable, Sequence

import click

import kvstore
from kvstore.loadtest.fresh_cluster import fresh_cluster
from loadtests.bench.client import VALUE, call_rate
from loadtests.bench.tables import start_markdown

CALLERS = (1, 16, 64)
HISTORY_PREFIX = "history/"
KEEP_VERSIONS = 20
Call = Callable[[kvstore.AsyncClient], Awaitable[object]]


def transfer(accounts: int) -> Call:
    """Return a call that moves one unit between two random accounts in a transaction."""

    def call(client: kvstore.AsyncClient) -> Awaitable[object]:
        payer, payee = random.sample(range(accounts), 2)
        return client.txn([kvstore.Incr(f"account/{payer}", -1), kvstore.Incr(f"account/{payee}", 1)])

    return call


CALLS: dict[str, Call] = {
    "put of one key with history": lambda client: client.put(f"{HISTORY_PREFIX}key", VALUE),
    "transfer between 2 accounts": transfer(2),
    "transfer among 10 accounts": transfer(10),
}


async def _measure(urls: Sequence[str], seconds: float) -> None:
    headings = ["Call", *(f"{callers} caller{'s' * (callers > 1)}" for callers in CALLERS)]
    print_row = start_markdown("Calls per second on shared keys.", headings, [[title] for title in CALLS])
    async with kvstore.connect_async(urls) as client:
        await client.set_policy(HISTORY_PREFIX, keep_versions=KEEP_VERSIONS)
        for title, call in CALLS.items():
            rates = [await call_rate(lambda _, call=call: call(client), callers, seconds) for callers in CALLERS]
            print_row([title, *(f"{rate:,.0f}" for rate in rates)])


@click.command()
@click.option(
    "--seconds", type=click.FloatRange(0, min_open=True), default=5.0, help="The duration of each measurement."
)
def main(seconds: float) -> None:
    """Measure 1, 16 and 64 callers that write the same keys on a fresh cluster. A failed call ends the run."""
    with fresh_cluster() as cluster:
        cluster.run(_measure(list(cluster.urls.values()), seconds))
