"""A cluster for faults to act on: a proxy before each peer address, clocks to bend, disks to fill and to lose."""

from __future__ import annotations

import asyncio
import random
import shutil
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import orjson

from kvstore.api.addresses import HostPort
from kvstore.api.paths import CLUSTER
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.errors import KvstoreError
from kvstore.tools.local.cluster import (
    HOST,
    PROXIED_PORT_OFFSET,
    ClusterFailed,
    LocalCluster,
    free_layout,
    plain_environment,
)
from kvstore.tools.local.node_process import NodePlan
from kvstore.tools.verify.faults.links import LinkProxies, ProxyAddresses
from kvstore.tools.verify.faults.small_disk import SmallDisk

STOP_WITHIN_S = 15.0
OBSERVE_TIMEOUT_S = 1.0
ADMIN_TIMEOUT_S = 20.0
"""Longer than a node takes for any step of a change of members."""
SPARE_NODES = 2
"""One to be replaced, and one to replace it."""
TEST_CLOCK = "KVSTORE_TEST_CLOCK"


class FaultyCluster(LocalCluster):
    """Leaves no process behind; the folder stays."""

    def __init__(self, directory: Path, nodes: int, *, rng: random.Random, small_disk: SmallDisk | None = None) -> None:
        """dice: for what happens on the links. small_disk: of the last node. Raises ClusterFailed."""
        layout, self._claim = free_layout(nodes + SPARE_NODES)
        layout = replace(layout, joiners=SPARE_NODES)
        self.spares = layout.names()[nodes:]
        """Nodes that come and go (members.py); they are started when they are needed."""
        self.joined: set[str] = set()
        """The guests that are members."""
        self.epoch = 0
        """The highest that a change of members has seen."""
        self._directory = directory
        self.small_disk = small_disk
        addresses = {
            name: ProxyAddresses(
                HostPort(HOST, layout.peer_port(index)), HostPort(HOST, layout.base_port + PROXIED_PORT_OFFSET + index)
            )
            for index, name in enumerate(layout.names())
        }
        self.links = LinkProxies(addresses, rng)
        super().__init__(self._instrument(plan, addresses) for plan in layout.plans(directory, plain_environment()))
        self._http = Nodes(list(self.urls.values()), retry=False)

    @property
    def names(self) -> list[str]:
        """Those that are members all the time."""
        return [name for name in self.processes if name not in self.spares]

    @property
    def members(self) -> list[str]:
        """As the last change has left them."""
        return [*self.names, *sorted(self.joined)]

    def _instrument(self, plan: NodePlan, addresses: Mapping[str, ProxyAddresses]) -> NodePlan:
        """The node behind its proxy, with the clock and the disk that we give it."""
        command = [*plan.command, "--peer-listen", str(addresses[plan.name].listen)]
        if self.small_disk is not None and self.small_disk.directory == plan.directory:
            command = self.small_disk.wrap_command(command)
        clock = {TEST_CLOCK: str(self._clock_file(plan.name))}
        return replace(plan, command=command, environment={**plan.environment, **clock})

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Its nodes are ready; afterwards they are killed, and the ports are given back."""
        try:
            self._http.open()
            await self.links.start()
            await self.start()
            await self.wait_ready()
            yield
        finally:
            for name in self.processes:
                await self.kill(name)
            await self.links.close()
            await self._http.close()
            if self.small_disk is not None:
                await self.small_disk.close()
            self._claim.close()

    # -- what happens to nodes -------------------------------------------------------------------------------------

    async def terminate(self, name: str) -> str:
        """SIGTERM, and how it ended. Raises ClusterFailed when it does not."""
        process = self.processes[name]
        process.send_signal(signal.SIGTERM)
        try:
            async with asyncio.timeout(STOP_WITHIN_S):
                return await process.wait_for_exit()
        except TimeoutError:
            raise ClusterFailed(f"{name} did not stop within {STOP_WITHIN_S:.0f} s of SIGTERM") from None

    def set_clock_offset(self, name: str, offset_ms: int) -> None:
        """Sets the node's wall clock that far ahead, from one moment to the next."""
        new = self._clock_file(name).with_suffix(".new")
        new.write_text(str(offset_ms))
        new.replace(self._clock_file(name))

    def wipe_data_directory(self, name: str) -> None:
        """All that the node had on disk is gone, but for its log. It must not run."""
        directory = self.processes[name].plan.directory
        for entry in directory.iterdir():
            if entry.is_dir():
                shutil.rmtree(entry)
            elif entry.name != "node.log":
                entry.unlink()

    def is_on_small_disk(self, name: str) -> bool:
        """Whether its folder is a disk of its own."""
        return self.small_disk is not None and self.small_disk.directory == self.processes[name].plan.directory

    async def heal(self) -> None:
        """Everything as it should be: links, clocks, disks, and every process running. Does not wait."""
        self.links.heal()
        if self.small_disk is not None:
            self.small_disk.empty()
        for name in self.names:
            self.set_clock_offset(name, 0)
            self.processes[name].send_signal(signal.SIGCONT)
        await self.start()

    async def admin_request(self, name: str, path: str, body: Mapping[str, str] | None = None) -> Any:
        """What that node answers below /v1/cluster: to a GET, or to a POST of the body. Raises KvstoreError."""
        path = CLUSTER + path
        url = self.urls[name]
        if body is None:
            return await self._http.get_json(path, only=url, timeout_s=2 * OBSERVE_TIMEOUT_S)
        headers = {"Content-Type": "application/json"}
        request = Request("POST", path, headers=headers, body=orjson.dumps(body), only=url, is_timed=False)
        return (await self._http.send(request, ADMIN_TIMEOUT_S)).json()

    # -- what is seen of nodes -------------------------------------------------------------------------------------

    async def metric(self, name: str, series: str) -> float | None:
        """The value of one series; None when the node does not answer."""
        request = Request("GET", "/metrics", only=self.urls[name], is_timed=False)
        try:
            response = await self._http.send(request, OBSERVE_TIMEOUT_S)
        except KvstoreError:
            return None
        lines = response.body.decode().splitlines()
        return next((float(line.rpartition(" ")[2]) for line in lines if line.startswith(series + " ")), None)

    async def member(self, observer: str, name: str) -> dict[str, Any]:
        """What a node says of one, itself or another: state, incarnation, ...; nothing when it does not answer."""
        try:
            page = await self._http.get_json(CLUSTER, only=self.urls[observer], timeout_s=OBSERVE_TIMEOUT_S)
        except KvstoreError:
            return {}
        return next((member for member in page["members"] if member["name"] == name), {})

    def _clock_file(self, name: str) -> Path:
        return self._directory / f"{name}.clock"
