"""A cluster of node processes on this machine: where they stand, and how they start, become ready and end together.

HTTP     base port + i          applications
peer     base port + 100 + i    the other nodes
proxied  base port + 150 + i    the same, for nodes that have a proxy before them (kvstore/tools/verify/faults/links.py)
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from kvstore.tools.local.node_process import NodePlan, NodeProcess

HOST = "127.0.0.1"
PEER_PORT_OFFSET = 100
"""Peers talk this far above HTTP, which leaves room for as many nodes."""
PROXIED_PORT_OFFSET = 150
CLAIM_PORT_OFFSET = 50
"""A socket there keeps others from choosing the same ports."""
BASE_PORTS = range(10_000, 13_800, 200)
"""Below those that systems deal out, for a killed node must find its own again; above well-known ones."""
DRAIN_TIMEOUT_S = 3
"""On one machine, nobody waits longer for a stop."""
GRACE_S = 6.0
"""From SIGTERM to SIGKILL: twice the time that nodes are given to finish what they have begun."""
READY_WITHIN_S = 120.0
"""An empty node is ready in a second or two; one with millions of records to check may need much longer."""
POLL_EVERY_S = 0.03
"""A node that became ready is noticed at once; a probe of one that has not is a refused connection."""
REPORT_WAIT_EVERY_S = 10.0
"""A person who waits is told for whom."""


class ClusterFailed(Exception):
    """The cluster does not come about, or does not come back; says who and why."""


class NodeExited(ClusterFailed):
    """A node that should become ready has ended by itself."""


def plain_environment() -> dict[str, str]:
    """Ours without settings that a node would read: whatever is set here, it is as it comes."""
    return {name: value for name, value in os.environ.items() if not name.startswith("KVSTORE_")}


@dataclass(frozen=True, slots=True)
class Layout:
    """A cluster's shape."""

    nodes: int = 3
    base_port: int = 7001
    replicas: int = 3
    zones: tuple[str, ...] = ()
    """Dealt out to the nodes in turn; none when empty."""
    joiners: int = 0
    """So many of the nodes, the last ones, are no members until they are admitted."""

    def names(self) -> list[str]:
        """n1, n2, and so on."""
        return [f"n{number}" for number in range(1, self.nodes + 1)]

    def http_port(self, index: int) -> int:
        """Where applications reach the node at that place in names()."""
        return self.base_port + index

    def peer_port(self, index: int) -> int:
        """Where other nodes reach it."""
        return self.base_port + PEER_PORT_OFFSET + index

    def ports(self) -> list[int]:
        """All ports that the cluster listens on."""
        return [port(index) for port in (self.http_port, self.peer_port) for index in range(self.nodes)]

    def plans(self, directory: Path, environment: Mapping[str, str], *flags: str) -> list[NodePlan]:
        """How to start each node, with its data and its log below `folder` and with these flags besides."""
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
            # -P: a folder called `cli` where the person stands must not be taken for ours.
            command = [sys.executable, "-P", "-m", "kvstore", "serve", *arguments, *flags]
            plans.append(NodePlan(name, HOST, self.http_port(index), directory / name, command, environment))
        return plans


def is_free(host: str, port: int) -> bool:
    """Whether nobody listens there now. What is left of connections that were closed does not count, as for nodes."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


def free_layout(nodes: int = 3) -> tuple[Layout, socket.socket]:
    """Any ports that are free, and the socket that claims them until it is closed. Raises ClusterFailed."""
    for base in random.SystemRandom().sample(BASE_PORTS, len(BASE_PORTS)):
        layout = Layout(nodes, base)
        try:
            claim = socket.create_server((HOST, base + CLAIM_PORT_OFFSET))
        except OSError:
            continue
        proxied = range(base + PROXIED_PORT_OFFSET, base + PROXIED_PORT_OFFSET + nodes)
        if all(is_free(HOST, port) for port in (*layout.ports(), *proxied)):
            return layout, claim
        claim.close()
    raise ClusterFailed(f"no free ports were found from {BASE_PORTS.start} to {BASE_PORTS.stop}")


class LocalCluster:
    """Nodes that live and end together."""

    def __init__(self, plans: Iterable[NodePlan], on_waiting: Callable[[str], None] = lambda text: None) -> None:
        """say: told whom it waits for, where that takes long."""
        self.processes = {plan.name: NodeProcess(plan) for plan in plans}
        self._on_waiting = on_waiting

    @property
    def names(self) -> list[str]:
        """n1, n2, and so on."""
        return list(self.processes)

    @property
    def urls(self) -> dict[str, str]:
        """Where applications reach each node."""
        return {name: node.url for name, node in self.processes.items()}

    def others(self, *names: str) -> list[str]:
        """All nodes but these."""
        return [name for name in self.names if name not in names]

    async def start(self, *names: str) -> None:
        """Starts these, or all, on what they have left; not those that run. Does not wait for them.

        Raises ClusterFailed.
        """
        for name in names or self.names:
            if self.processes[name].pid is None:
                try:
                    await self.processes[name].start()
                except OSError as error:
                    raise ClusterFailed(f"{name} can't be started: {error}") from error

    async def wait_ready(self, names: Sequence[str] = (), within_s: float = READY_WITHIN_S) -> None:
        """Waits until these, or all, are ready. Raises ClusterFailed, saying who is not, and why; NodeExited."""
        waiting = list(names or self.names)
        end_s = time.monotonic() + within_s
        reported_s = time.monotonic()
        while waiting:
            for node in map(self.processes.__getitem__, waiting):
                if node.pid is None:
                    details = f"{await node.wait_for_exit()}{node.log_tail()}"
                    raise NodeExited(f"{node.plan.name} ended before it was ready: {details}")
            name = waiting[0]
            now_s = time.monotonic()
            if (reason := await self.processes[name].unready_reason()) is None:
                waiting.remove(name)
                continue
            if now_s > end_s:
                raise ClusterFailed(f"{name} was not ready within {within_s:g} s: {reason}")
            if now_s - reported_s > REPORT_WAIT_EVERY_S:
                reported_s = now_s
                self._on_waiting(f"waiting for {name}: {reason}")
            await asyncio.sleep(POLL_EVERY_S)

    async def kill(self, name: str) -> None:
        """SIGKILL, if it runs: what a power cut is to a process."""
        node = self.processes[name]
        if node.pid is not None:
            node.send_signal(signal.SIGKILL)
            await node.wait_for_exit()

    async def stop(self) -> None:
        """Ends all nodes: asks, waits GRACE_S, then kills. Cancelling it kills at once."""
        running = [node for node in self.processes.values() if node.pid is not None]
        for node in running:
            node.send_signal(signal.SIGTERM)
        try:
            async with asyncio.timeout(GRACE_S):
                for node in running:
                    await node.wait_for_exit()
        except (TimeoutError, asyncio.CancelledError):
            for node in running:
                node.send_signal(signal.SIGKILL)
            for node in running:
                await node.wait_for_exit()
