"""Floods a cluster that has tokens and TLS, and reports the goodput and what bystanders have lost.

The nodes share all cores but the last, and the flood comes from the last. A flood behaves like many independent
applications: each request takes an idle connection or opens one, and closes it after a second without a response.
"""

import asyncio
import multiprocessing
import secrets
import ssl
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click
import uvloop

import kvstore
from kvstore.backends.credentials import Credentials
from kvstore.loadtest.fresh_cluster import fresh_cluster
from kvstore.tls.authority import Authority
from kvstore.tools.local.cluster import HOST
from loadtests.bench import scripts
from loadtests.bench.bystanders import Access, Harm, consul_gateway, stand_by
from loadtests.bench.load_generator import Addresses, LoadStats, OpenLoopLoad, Script, run_closed_loop
from loadtests.bench.scripts import BenchWorkload
from loadtests.bench.security import tls_settings
from loadtests.bench.systems import server_cpu_affinity
from loadtests.bench.tables import start_markdown

CALLERS = 96
"""The capacity is the rate of this many callers that each wait for their response."""
CAPACITY_S = 3.0
PATIENCE_S = 1.0
KEYS = 10_000
VALUE = b"x" * 255
POOLED = 1_500
"""The TLS connections that are opened before a flood. One core cannot open them as fast as the flood needs them."""
CLOSE = b"\r\nConnection: close\r\n\r\n"
GATEWAY_OFFSET = 60
NEW_CONNECTIONS = "connections"
CONNECTIONS_SHARE = 0.25
"""A flood of new connections is sized by this share of the capacity for gets, which is about what a node accepts."""
PYTHON_CALLERS = "callers"
"""A flood of tasks that share one Python client. Each makes its next put as soon as the last one has ended."""
FLOODING_CALLERS = 20_000
HEADINGS = ("Flood", "Offered/s", "Goodput", "Lock", "Registration", "Failed session renewals", "Failed health checks")


def _listings(workload: BenchWorkload, number: int) -> Script:
    while True:
        yield scripts.request("GET", f"/v1/kv?prefix={workload.prefix}", headers=workload.headers)


FLOODS: dict[str, Callable[[BenchWorkload, int], Script]] = {
    "puts": scripts.put,
    "gets": scripts.get,
    "listings": _listings,
    NEW_CONNECTIONS: scripts.get,
}
KINDS = (*FLOODS, PYTHON_CALLERS)


class PreparedFlood(NamedTuple):
    offered: str
    """The rate of requests, if it is fixed."""
    run: Callable[[], float]
    """Sends the flood, and returns the goodput as a share of the capacity."""


def _flood(
    addresses: Addresses, tls: ssl.SSLContext | None, requests: list[bytes], rate: float, seconds: float
) -> LoadStats:
    async def run() -> LoadStats:
        def request(number: int) -> bytes:
            return requests[number % len(requests)]

        load = OpenLoopLoad(addresses, request, rate=rate, seconds=seconds, timeout_s=PATIENCE_S, tls=tls)
        await load.open(POOLED if tls and CLOSE not in requests[0] else 0)
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)  # uvloop logs each aborted TLS connection.
        return await load.run()

    return uvloop.run(run())


async def _call(access: Access, callers: int, seconds: float) -> float:
    """Return how many puts succeed per second when this many tasks share a client."""
    succeeded = 0

    async def keep_calling(number: int) -> None:
        nonlocal succeeded
        while True:
            with suppress(kvstore.KvstoreError):
                await client.put(f"bench/{number % KEYS}", VALUE)
                succeeded += 1

    async with kvstore.connect(access.urls, token_file=access.token_file, ca=access.ca) as client:
        tasks = [asyncio.create_task(keep_calling(number)) for number in range(callers)]
        began_s = time.monotonic()
        await asyncio.sleep(seconds)
        rate = succeeded / (time.monotonic() - began_s)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    return rate


def _prepare_callers(access: Access, seconds: float) -> PreparedFlood:
    capacity = uvloop.run(_call(access, CALLERS, CAPACITY_S))
    return PreparedFlood("", lambda: uvloop.run(_call(access, FLOODING_CALLERS, seconds)) / capacity)


def _prepare_requests(kind: str, access: Access, addresses: Addresses, times: float, seconds: float) -> PreparedFlood:
    tls = Credentials(ca=access.ca).context() if access.ca else None
    headers = f"Authorization: Bearer {Path(access.token_file).read_text()}\r\n"
    workload = BenchWorkload(KEYS, len(VALUE), "bench/", headers=headers)
    run_closed_loop(addresses, scripts.fill(workload, False, 4), None, tls)
    callers = [FLOODS[kind](workload, number) for number in range(CALLERS)]
    capacity = run_closed_loop(addresses, callers, CAPACITY_S, tls).goodput
    requests = list(islice(FLOODS[kind](workload, CALLERS), KEYS))
    if kind == NEW_CONNECTIONS:
        capacity *= CONNECTIONS_SHARE
        requests = [request.replace(b"\r\n\r\n", CLOSE) for request in requests]
    rate = times * capacity
    return PreparedFlood(f"{rate:,.0f}", lambda: _flood(addresses, tls, requests, rate, seconds).goodput / capacity)


def _measure(flood: PreparedFlood, access: Access) -> tuple[list[str], Harm]:
    spawning = multiprocessing.get_context("spawn")
    with spawning.Manager() as manager, ProcessPoolExecutor(1, spawning) as pool:
        ready, is_over = manager.Event(), manager.Event()
        standing = pool.submit(stand_by, access, ready, is_over)
        while not (ready.wait(0.1) or standing.done()):
            pass
        goodput = flood.run()
        is_over.set()
        harm = standing.result()
    kept = ["kept" if is_kept else "lost" for is_kept in (harm.is_lock_kept, harm.is_registration_kept)]
    failures = [str(harm.failed_session_renewals), f"{harm.failed_checks} of {harm.checks}"]
    return [flood.offered, f"{goodput:.2f}", *kept, *failures], harm


@click.command()
@click.argument("floods", nargs=-1, type=click.Choice(KINDS))
@click.option("--times", default=4.0, help="The offered load, as a multiple of the capacity.")
@click.option("--seconds", default=15.0, help="The length of each flood.")
@click.option("--plaintext", is_flag=True, help="Use no TLS.")
def main(floods: tuple[str, ...], times: float, seconds: float, plaintext: bool) -> None:
    """Flood a cluster beside a lock holder and other bystanders. Fail if one of them loses its lease."""
    print_row = start_markdown(f"Floods of {times:g} times the capacity", HEADINGS, [[NEW_CONNECTIONS]])
    is_lease_lost = False
    for kind in floods or KINDS:
        with TemporaryDirectory(prefix="kvstore-bench-") as directory, ExitStack() as stack:
            (root := Path(directory, "root.token")).write_text(secrets.token_hex(32))
            authority = Authority(Path(directory))
            with server_cpu_affinity(separate_cores=True):
                settings = partial(_settings, root, None if plaintext else authority)
                cluster = stack.enter_context(fresh_cluster(offsets=[GATEWAY_OFFSET], settings=settings))
            addresses = [(HOST, node.plan.http_port) for node in cluster.processes.values()]
            urls = [f"{'http' if plaintext else 'https'}://{host}:{port}" for host, port in addresses]
            ca = None if plaintext else str(authority.cert)
            access = Access(urls, str(root), ca, addresses[0][1] + GATEWAY_OFFSET)
            stack.enter_context(consul_gateway(access))
            if kind == PYTHON_CALLERS:
                flood = _prepare_callers(access, seconds)
            else:
                flood = _prepare_requests(kind, access, addresses, times, seconds)
            row, harm = _measure(flood, access)
        print_row([kind, *row])
        is_lease_lost |= not (harm.is_lock_kept and harm.is_registration_kept) or harm.failed_session_renewals > 0
    if is_lease_lost:
        sys.exit("A bystander could not renew its lease.")


def _settings(root: Path, authority: Authority | None, node: str) -> dict[str, Path]:
    return {"root_token_file": root, **({} if authority is None else tls_settings(authority, node))}
