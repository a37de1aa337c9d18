"""Starts the systems that the benchmark measures: a kvstore cluster, an etcd cluster and a bare HTTP route.

The bare route is one aiohttp handler that responds immediately and stores nothing. It shows the cost of an HTTP request
without any key-value store. To run it alone, use `python -m loadtests.bench.systems PORT`.
"""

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

from kvstore.loadtest.fresh_cluster import fresh_cluster, start_process
from kvstore.tools.local.cluster import HOST, ClusterFailed, LocalCluster
from loadtests.bench.load_generator import Addresses

BARE = "bare route"
READY_S_MAX = 30.0
ETCD_OFFSET = 20
"""The first etcd client port, relative to kvstore's base port. kvstore's peer ports start at an offset of 100."""
ETCD_PEER_OFFSET = 40
"""The first etcd peer port, relative to kvstore's base port."""
BARE_OFFSET = 60
"""The port of the bare route, relative to kvstore's base port."""
ETCD_QUOTA_BYTES = 8 << 30
"""The storage quota of etcd. Runs with large values would exceed its default of 2 GiB."""
MIB = 1 << 20
CORES = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_setaffinity") else []
"""The CPU cores that this process was allowed to use when it started."""


def cpu_s(pids: Sequence[int]) -> float:
    """Return the total CPU seconds that the processes have used so far. Processes that have exited are ignored."""
    return sum(sum(process.cpu_times()[:2]) for process in _running_processes(pids))


def rss_mib(pids: Sequence[int]) -> float:
    """Return the largest resident memory of any of the processes, in MiB."""
    return max((process.memory_info().rss for process in _running_processes(pids)), default=0) / MIB


def _running_processes(pids: Sequence[int]) -> Iterator[psutil.Process]:
    return (psutil.Process(pid) for pid in pids if psutil.pid_exists(pid))


@contextmanager
def server_cpu_affinity(separate_cores: bool) -> Iterator[None]:
    """Pin processes started in the `with` block to all cores but the last, then pin this process to the last core.

    Nothing is pinned if `separate_cores` is False. Without pinning, the clients use more CPU as the rate rises, so the
    servers have less CPU during an overload than during the peak measurement with which it is compared.
    """
    if not separate_cores:
        yield
        return
    if len(CORES) < 2:
        sys.exit("--apart requires at least two CPU cores and support for CPU affinity. Nothing was measured.")
    os.sched_setaffinity(0, CORES[:-1])
    yield
    os.sched_setaffinity(0, CORES[-1:])


@dataclass
class MeasuredSystem:
    """The running server processes of one system under test."""

    name: str
    addresses: Addresses
    pids: list[int]
    """The process id of the server at each address."""
    leader: Callable[[Addresses], int] = lambda addresses: 0
    """Returns the index of the leader, whose failure is the worst case. kvstore has no leader, so it uses index 0."""

    def kill_leader(self) -> None:
        """Kill the leader, and remove it from the addresses. The leader is not restarted."""
        index = self.leader(self.addresses)
        os.kill(self.pids.pop(index), signal.SIGKILL)
        del self.addresses[index]


def kvstore_system(cluster: LocalCluster) -> MeasuredSystem:
    """Describe a cluster that is ready. Raise ClusterFailed if one of its nodes has exited."""
    nodes = cluster.processes.values()
    pids = [node.pid for node in nodes if node.pid is not None]
    if len(pids) < len(nodes):
        raise ClusterFailed("A node exited immediately after it became ready.")
    return MeasuredSystem("kvstore", [(HOST, node.plan.http_port) for node in nodes], pids)


@contextmanager
def etcd(members: int, base_port: int, listen_offset: int = ETCD_PEER_OFFSET) -> Iterator[MeasuredSystem]:
    """Start an etcd cluster with default durability. The benchmark uses the JSON gateway of each member.

    With another `listen_offset`, the members listen for their peers there, and proxies must serve the peer ports.
    """
    addresses = [(HOST, base_port + ETCD_OFFSET + number) for number in range(members)]
    peers = [f"http://{HOST}:{base_port + ETCD_PEER_OFFSET + number}" for number in range(members)]
    shared = ["--logger", "zap", "--log-level", "error",
              "--initial-cluster", ",".join(f"m{number}={peer}" for number, peer in enumerate(peers)),
              "--initial-cluster-state", "new", "--quota-backend-bytes", str(ETCD_QUOTA_BYTES)]  # fmt: skip
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-etcd-") as directory, ExitStack() as stack:
        pids = []
        for number, (host, port) in enumerate(addresses):
            own = f"http://{host}:{port}"
            listen = f"http://{host}:{base_port + listen_offset + number}"
            command = ["etcd", "--name", f"m{number}", "--data-dir", f"{directory}/m{number}",
                       "--listen-client-urls", own, "--advertise-client-urls", own,
                       "--listen-peer-urls", listen, "--initial-advertise-peer-urls", peers[number]]  # fmt: skip
            pids.append(_start_in(stack, [*command, *shared]))
        for address in addresses:
            _wait_until(lambda address=address: _fetch_json(address, "/health")["health"] == "true", "etcd")
        yield MeasuredSystem("etcd", addresses, pids, _leader)


def _leader(addresses: Addresses) -> int:
    for index, address in enumerate(addresses):
        status = _fetch_json(address, "/v3/maintenance/status", b"{}")
        if status["header"]["member_id"] == status.get("leader"):
            return index
    raise RuntimeError("No etcd member reports that it is the leader.")


@contextmanager
def bare_route(base_port: int) -> Iterator[MeasuredSystem]:
    """Start an HTTP server that stores nothing, as a baseline."""
    address = (HOST, base_port + BARE_OFFSET)
    with ExitStack() as stack:
        pid = _start_in(stack, [sys.executable, "-m", "loadtests.bench.systems", str(address[1])])
        _wait_until(lambda: bool(_fetch_json(address, "/")), BARE)
        yield MeasuredSystem(BARE, [address], [pid])


@contextmanager
def start_systems(beside: str, members: int) -> Iterator[list[MeasuredSystem]]:
    """Start a fresh kvstore cluster and the system to compare it with. `beside` is "etcd", "bare" or "none"."""
    with fresh_cluster(members) as cluster, ExitStack() as stack:
        found = [kvstore_system(cluster)]
        if beside == "etcd":
            found.append(stack.enter_context(etcd(members, cluster.base_port)))
        elif beside == "bare":
            found.append(stack.enter_context(bare_route(cluster.base_port)))
        yield found


def _start_in(stack: ExitStack, command: list[str]) -> int:
    """Start a process that is killed when the stack closes, and return its process id. Its output is discarded."""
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
            raise RuntimeError(f"Timeout: {name} was not ready within {READY_S_MAX:g} s. Its port may be in use.")
        time.sleep(0.1)


async def _respond(request: web.BaseRequest) -> web.Response:
    """Read the request body, as a store would, and respond with a body of 255 bytes, the size of a value."""
    await request.read()
    return web.Response(body=b'"%s"' % (b"x" * 253))


async def _serve(port: int) -> None:
    await asyncio.get_running_loop().create_server(web.Server(_respond), HOST, port)
    await asyncio.Event().wait()


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:  # The nodes use uvloop too.
        runner.run(_serve(int(sys.argv[1])))
