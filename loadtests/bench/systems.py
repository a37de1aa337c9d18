"""What kvstore is measured beside, each fresh and in processes of its own: a cluster of etcd, and a bare route.

The bare route is one aiohttp handler that answers every request at once and keeps nothing: what a request costs before
any key-value store has done anything. It can be run by itself: `python -m loadtests.bench.systems PORT`.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import psutil
import uvloop
from aiohttp import web

from kvstore.tools.local.cluster import HOST, ClusterFailed
from loadtests.bench.load_generator import Addresses
from loadtests.fresh_cluster import fresh_cluster, start_process

BARE = "bare route"
READY_S_MAX = 30.0
ETCD_OFFSET = 20
ETCD_PEER_OFFSET = 40
BARE_OFFSET = 60
"""Above the base port, where kvstore's nodes are; their peers are a hundred above it."""
ETCD_QUOTA_BYTES = 8 << 30
"""The default, 2 GiB, would end runs with large values."""
MIB = 1 << 20
CORES = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_setaffinity") else []
"""That this process had to choose among when it began."""


def cpu_s(pids: Sequence[int]) -> float:
    """Processor seconds that these processes have had so far; those that have ended count nothing."""
    return sum(sum(process.cpu_times()[:2]) for process in _running_processes(pids))


def rss_mib(pids: Sequence[int]) -> float:
    """Resident memory of the one that has most."""
    return max((process.memory_info().rss for process in _running_processes(pids)), default=0) / MIB


def _running_processes(pids: Sequence[int]) -> Iterator[psutil.Process]:
    return (psutil.Process(pid) for pid in pids if psutil.pid_exists(pid))


@contextmanager
def server_cpu_affinity(separate_cores: bool) -> Iterator[None]:
    """What is started in the body has all cores but the last, which this process keeps afterwards; or all share all.

    Left to themselves clients take more of the cores the more they send: under twice the load there is less left for
    the members than at the peak that they are held against.
    """
    if not separate_cores:
        yield
        return
    if len(CORES) < 2:
        sys.exit("--apart takes two cores that this process may choose among, and there are not; nothing was measured")
    os.sched_setaffinity(0, CORES[:-1])
    yield
    os.sched_setaffinity(0, CORES[-1:])


@dataclass
class MeasuredSystem:
    """Processes that are measured."""

    name: str
    addresses: Addresses
    pids: list[int]
    """Of those at the addresses."""
    leader: Callable[[Addresses], int] = lambda addresses: 0
    """Whose death hurts most, by its place. Of kvstore none is more than the others."""

    def kill_leader(self) -> None:
        """The leader, for good."""
        index = self.leader(self.addresses)
        os.kill(self.pids.pop(index), signal.SIGKILL)
        del self.addresses[index]


@contextmanager
def etcd(members: int, base_port: int) -> Iterator[MeasuredSystem]:
    """Members with etcd's default durability, reached over the JSON gateway of each."""
    addresses = [(HOST, base_port + ETCD_OFFSET + number) for number in range(members)]
    peers = [f"http://{HOST}:{base_port + ETCD_PEER_OFFSET + number}" for number in range(members)]
    shared = ["--logger", "zap", "--log-level", "error",
              "--initial-cluster", ",".join(f"m{number}={peer}" for number, peer in enumerate(peers)),
              "--initial-cluster-state", "new", "--quota-backend-bytes", str(ETCD_QUOTA_BYTES)]  # fmt: skip
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-etcd-") as directory, ExitStack() as stack:
        pids = []
        for number, (host, port) in enumerate(addresses):
            own = f"http://{host}:{port}"
            command = ["etcd", "--name", f"m{number}", "--data-dir", f"{directory}/m{number}",
                       "--listen-client-urls", own, "--advertise-client-urls", own,
                       "--listen-peer-urls", peers[number], "--initial-advertise-peer-urls", peers[number]]  # fmt: skip
            pids.append(_start_in(stack, [*command, *shared]))
        for address in addresses:
            _wait_until(lambda address=address: _fetch_json(address, "/health")["health"] == "true", "etcd")
        yield MeasuredSystem("etcd", addresses, pids, _leader)


def _leader(addresses: Addresses) -> int:
    for index, address in enumerate(addresses):
        status = _fetch_json(address, "/v3/maintenance/status", b"{}")
        if status["header"]["member_id"] == status.get("leader"):
            return index
    raise RuntimeError("no member of etcd says that it leads")


@contextmanager
def bare_route(base_port: int) -> Iterator[MeasuredSystem]:
    """The yardstick."""
    address = (HOST, base_port + BARE_OFFSET)
    with ExitStack() as stack:
        pid = _start_in(stack, [sys.executable, "-m", "loadtests.bench.systems", str(address[1])])
        _wait_until(lambda: bool(_fetch_json(address, "/")), BARE)
        yield MeasuredSystem(BARE, [address], [pid])


@contextmanager
def start_systems(beside: str, members: int) -> Iterator[list[MeasuredSystem]]:
    """A fresh cluster of kvstore, and what it is measured beside: etcd, bare, or none."""
    with fresh_cluster(members) as cluster, ExitStack() as stack:
        nodes = cluster.processes.values()
        pids = [node.pid for node in nodes if node.pid is not None]
        if len(pids) < members:
            raise ClusterFailed("a node has ended right after it was ready")
        found = [MeasuredSystem("kvstore", [(HOST, node.plan.http_port) for node in nodes], pids)]
        if beside == "etcd":
            found.append(stack.enter_context(etcd(members, cluster.base_port)))
        elif beside == "bare":
            found.append(stack.enter_context(bare_route(cluster.base_port)))
        yield found


def _start_in(stack: ExitStack, command: list[str]) -> int:
    """The id of a process that goes with the stack; nothing of it is kept."""
    process = start_process(command)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process.pid


def _fetch_json(address: tuple[str, int], path: str, body: bytes | None = None) -> Any:
    with urllib.request.urlopen(f"http://{address[0]}:{address[1]}{path}", body, timeout=5) as response:
        return json.load(response)


def _wait_until(is_ready: Callable[[], bool], name: str) -> None:
    until_s = time.monotonic() + READY_S_MAX
    while True:
        with suppress(OSError):
            if is_ready():
                return
        if time.monotonic() > until_s:
            raise RuntimeError(f"{name} was not ready within {READY_S_MAX:g} s; is its port taken?")
        time.sleep(0.1)


async def _respond(request: web.BaseRequest) -> web.Response:
    """Reads the body, as a store must, and answers as many bytes as a value has."""
    await request.read()
    return web.Response(body=b'"%s"' % (b"x" * 253))


async def _serve(port: int) -> None:
    await asyncio.get_running_loop().create_server(web.Server(_respond), HOST, port)
    await asyncio.Event().wait()


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:  # as the nodes
        runner.run(_serve(int(sys.argv[1])))
