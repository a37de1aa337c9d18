"""Benchmarks the Python client with its default options: `python -m loadtests calls` and `cpu`.

`calls` compares call rates with those of etcd through the gRPC client aetcd. Both clusters have three members on this
machine and sync every write to disk. Their rounds alternate, so that a change in the machine's speed affects both.
`cpu` compares the client's processor time per get with that of a bare aiohttp request.
"""

import asyncio
import importlib.util
import itertools
import random
import shutil
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any

import aiohttp
import click

import kvstore
from loadtests.bench.systems import MeasuredSystem, start_systems
from loadtests.bench.tables import print_markdown

CALLS = {
    "put": "put",
    "get": "get",
    "cas": "get, then compare-and-set",
    "txn": "transaction of two keys",
    "lock": "lock and unlock",
}
"""The title of each call, by the name of its method in KvstoreCalls and EtcdCalls."""
WEAK_CALLS = {"weak_put": "weak put", "weak_incr": "weak increment of one counter"}
"""The calls that etcd does not offer."""
TITLES = CALLS | WEAK_CALLS
CALLERS = (1, 64)
VALUE = b"v" * 255
FILL_BATCH = 100
"""etcd accepts at most 128 operations in a transaction."""
LOCK_TTL_S = 10
ETCD_LEASE_S = 3_600
WARM_UP_S = 0.2

Call = Callable[[int], Awaitable[object]]
"""A function that makes one measured call. Its argument is the number of the caller."""


class KvstoreCalls:
    """The measured calls on kvstore."""

    def __init__(self, client: kvstore.AsyncClient, keys: Sequence[str]) -> None:
        self._client = client
        self._key = partial(random.choice, keys)

    async def fill(self, keys: Sequence[str]) -> None:
        for result in await self._client.batch([kvstore.Put(key, VALUE) for key in keys]):
            if isinstance(result, Exception):
                raise result

    async def put(self, caller: int) -> None:
        await self._client.put(self._key(), VALUE)

    async def get(self, caller: int) -> None:
        require(await self._client.get(self._key()), "a key is missing in kvstore")

    async def cas(self, caller: int) -> None:
        key = self._key()
        with suppress(kvstore.ConditionFailed):  # Another caller came first. That counts as a call on both sides.
            await self._client.put(key, VALUE, if_match=await self._client.get(key))

    async def txn(self, caller: int) -> None:
        await self._client.txn([kvstore.Put(self._key(), VALUE), kvstore.Put(f"caller/{caller}", VALUE)])

    async def lock(self, caller: int) -> None:
        async with self._client.lock(f"lock/{caller}", ttl=LOCK_TTL_S):
            pass

    async def weak_put(self, caller: int) -> None:
        await self._client.put(f"weak/{self._key()}", VALUE, consistency="weak")  # These keys have no strong writes.

    async def weak_incr(self, caller: int) -> None:
        await self._client.incr("counter", consistency="weak")


class EtcdCalls:
    """The measured calls on etcd. The callers are spread over one client per member."""

    def __init__(self, clients: Sequence[Any], keys: Sequence[str]) -> None:
        self._clients = clients
        self._key = partial(random.choice, [key.encode() for key in keys])
        self._leases: dict[int, Any] = {}

    def _client_of(self, caller: int) -> Any:
        return self._clients[caller % len(self._clients)]

    async def fill(self, keys: Sequence[str]) -> None:
        client = self._clients[0]
        await client.transaction([], [client.transactions.put(key.encode(), VALUE) for key in keys], [])

    async def put(self, caller: int) -> None:
        await self._client_of(caller).put(self._key(), VALUE)

    async def get(self, caller: int) -> None:
        require(await self._client_of(caller).get(self._key()), "a key is missing in etcd")

    async def cas(self, caller: int) -> None:
        client = self._client_of(caller)
        key = self._key()
        is_unchanged = client.transactions.mod(key) == (await client.get(key)).mod_revision
        await client.transaction([is_unchanged], [client.transactions.put(key, VALUE)], [])

    async def txn(self, caller: int) -> None:
        client = self._client_of(caller)
        puts = [client.transactions.put(key, VALUE) for key in (self._key(), b"caller/%d" % caller)]
        await client.transaction([], puts, [])

    async def lock(self, caller: int) -> None:
        """Use etcd's cheapest lock: create a key under a lease that the caller keeps, and delete it."""
        client = self._client_of(caller)
        key = b"lock/%d" % caller
        if caller not in self._leases:  # This happens during the warm-up.
            self._leases[caller] = await client.lease(ETCD_LEASE_S)
        is_free = client.transactions.create(key) == 0
        take = client.transactions.put(key, b"", self._leases[caller])
        is_taken, _ = await client.transaction([is_free], [take], [])
        require(is_taken, "a free lock was refused by etcd")
        await client.delete(key)


def require(result: object, problem: str) -> None:
    """Stop the benchmark with a message about the problem if the result is false."""
    if not result:
        raise click.ClickException(f"The measurement is invalid: {problem}.")


def urls_of(system: MeasuredSystem) -> list[str]:
    """Return the HTTP URL of each member of the system."""
    return [f"http://{host}:{port}" for host, port in system.addresses]


async def call_rate(call: Call, callers: int, seconds: float) -> float:
    """Return the calls per second of callers that each wait for one call before they make the next."""
    began_s = time.perf_counter()

    async def repeat(caller: int) -> int:
        done = 0
        while not done or time.perf_counter() < began_s + seconds:
            await call(caller)
            done += 1
        return done

    return sum(await asyncio.gather(*map(repeat, range(callers)))) / (time.perf_counter() - began_s)


async def _compare(
    running: Sequence[MeasuredSystem], names: Sequence[str], key_count: int, rounds: int, seconds: float
) -> list[list[str]]:
    """Return one table row for each call and number of callers."""
    keys = [f"bench/{number:010}" for number in random.Random(0).sample(range(10**10), key_count)]
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(kvstore.connect(urls_of(running[0])))
        stores: list[KvstoreCalls | EtcdCalls] = [KvstoreCalls(client, keys)]
        for system in running[1:]:
            import aetcd  # noqa: PLC0415 - it is optional

            stores.append(
                EtcdCalls([await stack.enter_async_context(aetcd.Client(*at)) for at in system.addresses], keys)
            )
        for store, first in itertools.product(stores, range(0, key_count, FILL_BATCH)):
            await store.fill(keys[first : first + FILL_BATCH])
        rows = []
        for name, callers in itertools.product(names, CALLERS):
            click.echo(f"Measuring {TITLES[name]}, {callers} at once.", err=True)
            calls = [getattr(store, name) for store in stores if hasattr(store, name)]
            for call in calls:
                await call_rate(call, callers, min(seconds, WARM_UP_S))
            rates = [[await call_rate(call, callers, seconds) for call in calls] for _ in range(rounds)]
            row = [
                TITLES[name],
                str(callers),
                *(f"{statistics.median(column):,.0f}" for column in zip(*rates, strict=True)),
            ]
            if len(calls) > 1:
                row.append(f"{statistics.median(ours / theirs for ours, theirs in rates):.2f}")
            elif len(stores) > 1:
                row += ["", ""]
            rows.append(row)
        return rows


def etcd_unavailable_reason() -> str | None:
    """Return the reason why etcd cannot be measured, or None if it can."""
    if shutil.which("etcd") is None:
        return "etcd is not installed (there is no `etcd` on PATH)"
    if importlib.util.find_spec("aetcd") is None:
        return "The gRPC client for etcd is not installed (pip install aetcd)"
    return None


async def _awaited_cpu_us(get: Callable[[], Awaitable[object]], count: int) -> float:
    await get()  # This opens the connection.
    began_s = time.process_time()
    for _ in range(count):
        await get()
    return 1e6 * (time.process_time() - began_s) / count


async def _bare_cpu_us(urls: Sequence[str], key: str, count: int) -> float:
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        url = f"{urls[0]}/v1/kv/{key}"

        async def get() -> bytes:
            async with session.get(url) as response:
                return await response.read()

        return await _awaited_cpu_us(get, count)


async def _async_cpu_us(urls: Sequence[str], key: str, count: int) -> float:
    async with kvstore.connect(urls) as client:
        return await _awaited_cpu_us(partial(client.get, key), count)


def _sync_cpu_us(urls: Sequence[str], key: str, count: int) -> float:
    with kvstore.connect(urls) as client:
        client.get(key)
        began_s = time.process_time()  # It counts all threads, including the client's background thread.
        for _ in range(count):
            client.get(key)
        return 1e6 * (time.process_time() - began_s) / count


@click.command("calls")
@click.argument("names", nargs=-1, type=click.Choice(list(TITLES)))
@click.option("--rounds", type=click.IntRange(1), default=3, help="Rounds per call and store. The medians are shown.")
@click.option("--seconds", type=click.FloatRange(0, min_open=True), default=2.0, help="The length of a round.")
@click.option("--keys", type=click.IntRange(1), default=10_000, help="The number of keys that the calls choose from.")
def calls_command(names: tuple[str, ...], rounds: int, seconds: float, keys: int) -> None:
    """Compare call rates with etcd's, for 1 and 64 callers. All calls are measured unless some are named."""
    headings = ["call", "callers", "kvstore/s"]
    caption = "Calls per second of the Python client with its defaults."
    if missing := etcd_unavailable_reason():
        caption += f" {missing}, so only kvstore was measured."
    else:
        headings += ["etcd/s", "ratio"]
        caption += " etcd is reached through gRPC. A ratio above 1 means that kvstore is faster."
    with start_systems("none" if missing else "etcd", 3) as running:
        rows = asyncio.run(_compare(running, names or list(TITLES), keys, rounds, seconds))
    print_markdown(caption, headings, rows)


@click.command("cpu")
@click.option("--rounds", type=click.IntRange(1), default=5, help="Rounds per client. The medians are shown.")
@click.option("--gets", type=click.IntRange(1), default=3_000, help="The number of gets in a round.")
def cpu_command(rounds: int, gets: int) -> None:
    """Compare the client's processor time per get with that of a bare aiohttp request.

    There is only one caller, so the client cannot combine gets into batches.
    """
    with start_systems("none", 3) as (nodes,):
        urls = urls_of(nodes)
        key = "bench"
        with kvstore.connect(urls) as client:
            client.put(key, VALUE)
        clients = {
            "bare aiohttp request": lambda: asyncio.run(_bare_cpu_us(urls, key, gets)),
            "`await client.get(key)`": lambda: asyncio.run(_async_cpu_us(urls, key, gets)),
            "`client.get(key)`": lambda: _sync_cpu_us(urls, key, gets),
        }
        times = [[measure() for measure in clients.values()] for _ in range(rounds)]
    medians = [statistics.median(column) for column in zip(*times, strict=True)]
    rows = [(name, f"{us:.0f}", f"{us / medians[0]:.2f}") for name, us in zip(clients, medians, strict=True)]
    print_markdown("The client's processor time per strong get. Lower is better.", ("client", "µs", "ratio"), rows)
