"""Runs a cluster of node processes on this machine: assigns the ports, starts the nodes, waits for them and stops them.

The node with index i uses these ports:

    HTTP     base port + i          for applications
    peer     base port + 100 + i    for the other nodes
    proxied  base port + 150 + i    the peer port behind a proxy (see kvstore/tools/local/links.py)
"""

import asyncio
import os
import random
import signal
import socket
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import cycle
from pathlib import Path

from kvstore.process.unpatched import monotonic
from kvstore.tools.errors import ToolFailed
from kvstore.tools.local.node_process import NodePlan, NodeProcess

HOST = "127.0.0.1"
PEER_PORT_OFFSET = 100
"""The distance from a node's HTTP port to its peer port, which leaves space for 100 nodes."""
PROXIED_PORT_OFFSET = 150
CLAIM_PORT_OFFSET = 50
"""The offset, from a local cluster's base port, of a port that is held open to reserve the cluster's port range.

Other processes that look for free ports then skip that range.
"""
BASE_PORTS = range(10_000, 13_800, 200)
"""The candidates for the first port of a local cluster.

They are above the well-known ports. They are also below the ephemeral range, so that no outgoing connection takes a
port while its node is being restarted.
"""
DRAIN_TIMEOUT_S = 3
"""How long a stopping node may take to finish its requests. This is short, because a person is usually waiting."""
GRACE_S = 6.0
"""The time from SIGTERM to SIGKILL, which is twice the nodes' drain timeout."""
READY_WITHIN_S = 120.0
"""How long to wait for readiness. An empty node needs a second or two, but checking millions of records is slow."""
POLL_EVERY_S = 0.03
"""The interval between readiness probes. It can be short, because probing a node that does not listen yet is cheap."""
REPORT_WAIT_EVERY_S = 10.0
"""How often wait_ready() reports which node it is still waiting for."""


class ClusterFailed(ToolFailed):
    """A local cluster did not start or did not recover. The message names the node and the reason."""


class NodeExited(ClusterFailed):
    """A node process exited before it became ready."""


def plain_environment() -> dict[str, str]:
    """Return this process's environment without the KVSTORE_* variables, so that child nodes use their defaults."""
    return {name: value for name, value in os.environ.items() if not name.startswith("KVSTORE_")}


@dataclass(frozen=True, slots=True)
class Layout:
    """The size, ports and zones of a local cluster."""

    nodes: int = 3
    base_port: int = 7001
    replicas: int = 3
    zones: tuple[str, ...] = ()
    """The zones, which are assigned to the nodes round-robin. If this is empty, the nodes have no zone."""
    joiners: int = 0
    """How many of the nodes start with --join and wait to be admitted as members.

    They are the last nodes in order.
    """

    def names(self) -> list[str]:
        """Return the node names: n1, n2, and so on."""
        return [f"n{number}" for number in range(1, self.nodes + 1)]

    def sites(self) -> dict[str, str]:
        """Return the site of each node, by node name. The result is empty unless every zone names a site."""
        sites = [zone.rpartition("/")[0] for zone in self.zones]
        return dict(zip(self.names(), cycle(sites), strict=False)) if all(sites) else {}

    def with_sites(self, counts: Mapping[str, int]) -> Layout:
        """Return a layout with this many nodes at each site, which all store every key."""
        zones = tuple(f"{site}/{number + 1}" for site, count in counts.items() for number in range(count))
        return replace(self, nodes=len(zones), replicas=len(zones), zones=zones)

    def http_port(self, index: int) -> int:
        """Return the HTTP port of the node at this index in names()."""
        return self.base_port + index

    def peer_port(self, index: int) -> int:
        """Return the peer port of the node at this index in names()."""
        return self.base_port + PEER_PORT_OFFSET + index

    def ports(self) -> list[int]:
        """Return the HTTP and peer ports of all nodes."""
        return [port(index) for port in (self.http_port, self.peer_port) for index in range(self.nodes)]

    def plans(self, directory: Path, environment: Mapping[str, str], *flags: str) -> list[NodePlan]:
        """Return each node's command line and environment, with its files under `directory` and with `flags` added."""
        zones = [self.zones[index % len(self.zones)] if self.zones else "" for index in range(self.nodes)]
        peers = [f"{HOST}:{self.peer_port(index)}" for index in range(self.nodes)]
        members = [
            f"{name}={peer}{zone and f'@{zone}'}" for name, peer, zone in zip(self.names(), peers, zones, strict=True)
        ]
        plans = []
        founders = self.nodes - self.joiners
        for index, name in enumerate(self.names()):
            is_joiner = index >= founders
            options = {
                "--name": name,
                "--data": str(directory / name),
                "--http": f"{HOST}:{self.http_port(index)}",
                "--peer": peers[index],
                "--members": "" if is_joiner else ",".join(members[:founders]),
                "--join": peers[0] if is_joiner else "",
                "--replicas": str(self.replicas),
                "--zone": zones[index],
                "--drain-timeout-s": str(DRAIN_TIMEOUT_S),
            }
            arguments = [part for option, value in options.items() if value for part in (option, value)]
            # -P keeps the working directory off sys.path, where a directory such as `cli` could shadow a package.
            command = [sys.executable, "-P", "-m", "kvstore", "serve", *arguments, *flags]
            plans.append(NodePlan(name, HOST, self.http_port(index), directory / name, command, environment))
        return plans


def is_free(host: str, port: int) -> bool:
    """Return True if a node could listen on the port. Closed connections in TIME_WAIT do not make a port busy."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError, OverflowError:
            return False
    return True


def free_layout(nodes: int = 3, offsets: Sequence[int] = (0,)) -> tuple[Layout, socket.socket]:
    """Return a layout with free ports, and a socket that reserves those ports until it is closed.

    The base port is one of BASE_PORTS plus one of `offsets`. More offsets leave room for more small clusters at once.
    Raises ClusterFailed if no range of ports is free.
    """
    candidates = [base + offset for base in BASE_PORTS for offset in offsets]
    for base in random.SystemRandom().sample(candidates, len(candidates)):
        layout = Layout(nodes, base)
        try:
            claim = socket.create_server((HOST, base + CLAIM_PORT_OFFSET))
        except OSError:
            continue
        proxied = range(base + PROXIED_PORT_OFFSET, base + PROXIED_PORT_OFFSET + nodes)
        if all(is_free(HOST, port) for port in (*layout.ports(), *proxied)):
            return layout, claim
        claim.close()
    raise ClusterFailed(f"there are no free ports for a local cluster between {BASE_PORTS.start} and {BASE_PORTS.stop}")


class LocalCluster:
    """A group of node processes on this machine that are started and stopped together."""

    def __init__(self, plans: Iterable[NodePlan], on_waiting: Callable[[str], None] = lambda text: None) -> None:
        """Create the cluster without starting it. `on_waiting` receives a message when a node is slow to get ready."""
        self.processes = {plan.name: NodeProcess(plan) for plan in plans}
        self._on_waiting = on_waiting

    @property
    def names(self) -> list[str]:
        """The node names: n1, n2, and so on."""
        return list(self.processes)

    @property
    def urls(self) -> dict[str, str]:
        """The HTTP URL of each node, by node name."""
        return {name: node.url for name, node in self.processes.items()}

    def others(self, *names: str) -> list[str]:
        """Return the names of all nodes except the given ones."""
        return [name for name in self.names if name not in names]

    async def start(self, *names: str) -> None:
        """Start the named nodes, or all nodes, on their existing data directories, without waiting for readiness.

        Nodes that are already running are skipped. Raises ClusterFailed if a process cannot be started.
        """
        for name in names or self.names:
            if self.processes[name].pid is None:
                try:
                    await self.processes[name].start()
                except OSError as error:
                    raise ClusterFailed(f"Cannot start node {name}: {error}") from error

    async def wait_ready(
        self, names: Sequence[str] = (), within_s: float = READY_WITHIN_S, *, only_live: bool = False
    ) -> None:
        """Wait until the named nodes, or all nodes, are ready. With `only_live`, they only have to respond.

        Raises:
            NodeExited: A node exited before it became ready.
            ClusterFailed: A node was not ready within `within_s` seconds.
        """
        waiting = list(names or self.names)
        end_s = monotonic() + within_s
        reported_s = monotonic()
        while waiting:
            for node in map(self.processes.__getitem__, waiting):
                if node.pid is None:
                    details = f"{await node.wait_for_exit()}{node.log_tail()}"
                    raise NodeExited(f"{node.plan.name} exited before it was ready: {details}")
            name = waiting[0]
            now_s = monotonic()
            if (reason := await self.processes[name].unready_reason(only_live=only_live)) is None:
                waiting.remove(name)
                continue
            if now_s > end_s:
                raise ClusterFailed(f"Timeout: {name} was not ready within {within_s:g} s: {reason}")
            if now_s - reported_s > REPORT_WAIT_EVERY_S:
                reported_s = now_s
                self._on_waiting(f"waiting for {name}: {reason}")
            await asyncio.sleep(POLL_EVERY_S)

    async def kill(self, *names: str) -> None:
        """Kill those of the named nodes that are running with SIGKILL, and wait for each to exit."""
        for name in names:
            if (node := self.processes[name]).pid is not None:
                node.send_signal(signal.SIGKILL)
                await node.wait_for_exit()

    async def stop(self, *names: str) -> None:
        """Send SIGTERM to the named nodes, or to all nodes, and SIGKILL after GRACE_S seconds.

        Cancelling the call kills the nodes immediately.
        """
        running = [node for name in names or self.processes if (node := self.processes[name]).pid is not None]
        for node in running:
            node.send_signal(signal.SIGTERM)
        try:
            async with asyncio.timeout(GRACE_S):
                for node in running:
                    await node.wait_for_exit()
        except TimeoutError, asyncio.CancelledError:
            for node in running:
                node.send_signal(signal.SIGKILL)
            for node in running:
                await node.wait_for_exit()
