"""A local cluster prepared for fault injection, with proxied peer links, adjustable clocks and erasable disks."""

import asyncio
import random
import shutil
import signal
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import orjson

from kvstore.api.paths import CLUSTER
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.errors import KvstoreError
from kvstore.storage.disk_faults import DiskControl
from kvstore.tools.local.cluster import ClusterFailed, LocalCluster, free_layout, plain_environment
from kvstore.tools.local.links import LinkProxies, ProxyAddresses, proxy_addresses
from kvstore.tools.local.node_process import NodePlan
from kvstore.tools.verify.faults.small_disk import SmallDisk

STOP_WITHIN_S = 15.0
"""How long a node may take to exit after SIGTERM."""
OBSERVE_TIMEOUT_S = 1.0
"""The timeout for reading a node's status or metrics. It is short, because the node may be paused or down."""
ADMIN_TIMEOUT_S = 20.0
"""The timeout of a membership request. It is longer than a node needs for any step of a membership change."""
SPARE_NODES = 2
"""The number of extra nodes for testing membership changes: one to be replaced, and one to replace it."""
TEST_CLOCK = "KVSTORE_TEST_CLOCK"
"""The environment variable that names the file from which a node reads an offset for its wall clock."""


class FaultyCluster(LocalCluster):
    """A local cluster into which faults can be injected. It stops all its processes on exit but keeps its files."""

    def __init__(
        self,
        directory: Path,
        nodes: int,
        *,
        rng: random.Random,
        small_disk: SmallDisk | None = None,
        root: Credentials = NO_CREDENTIALS,
        sites: Mapping[str, int] | None = None,
    ) -> None:
        """Reserve ports and prepare the nodes without starting them. Raise ClusterFailed if no ports are free.

        `rng` drives the random link faults. `small_disk`, if given, is the data directory of the last permanent node.
        If `root` has a token file, the nodes require access tokens and use that file as their root token.
        `sites` divides the permanent nodes. The extra nodes then belong to the first site.
        """
        layout, self._claim = free_layout(nodes + SPARE_NODES)
        layout = replace(layout, joiners=SPARE_NODES)
        if sites:
            founded = layout.with_sites(sites)
            layout = replace(founded, nodes=layout.nodes, zones=(*founded.zones, *founded.zones[:1] * SPARE_NODES))
        self.sites = layout.sites()
        self.spares = layout.names()[nodes:]
        """The names of the extra nodes that join and leave to test membership changes. They are started on demand."""
        self.joined: set[str] = set()
        """The extra nodes for testing membership changes that are currently members of the cluster."""
        self.epoch = 0
        """The highest epoch (version of the membership) that any node has reported during a test's membership changes.
        """
        self.on_disk_loss: Callable[[str], None] = lambda name: None
        """Called with the name of a stopped node whose data a fault is about to erase or abandon."""
        self._directory = directory
        self.small_disk = small_disk
        self.disks = {name: DiskControl(directory / f"{name}.disk") for name in layout.names()}
        addresses = proxy_addresses(layout)
        self.links = LinkProxies(addresses, rng)
        environment = plain_environment() | ({"KVSTORE_ROOT_TOKEN_FILE": root.token_file} if root.token_file else {})
        super().__init__(self._instrument(plan, addresses[plan.name]) for plan in layout.plans(directory, environment))
        self._http = Nodes(list(self.urls.values()), root, retry=False)

    @property
    def names(self) -> list[str]:
        """The names of the permanent members, without the extra nodes that join and leave during a test."""
        return [name for name in self.processes if name not in self.spares]

    @property
    def members(self) -> list[str]:
        """The names of all current members, including the extra nodes that have joined during a test."""
        return [*self.names, *sorted(self.joined)]

    def _instrument(self, plan: NodePlan, addresses: ProxyAddresses) -> NodePlan:
        """Return a node's start command and environment, changed so that faults can be injected into the node.

        The node listens behind a proxy, and its clock and the speed of its disk are adjustable. If its data directory
        is on the small file system that the disk-full fault fills, it also runs in that file system's namespace.
        """
        command = [*addresses.behind_proxy(plan).command]
        if self.small_disk is not None and self.small_disk.directory == plan.directory:
            command = self.small_disk.wrap_command(command)
        clock = {TEST_CLOCK: str(self._clock_file(plan.name))}
        return replace(
            plan, command=command, environment={**plan.environment, **clock, **self.disks[plan.name].environment}
        )

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start the proxies and nodes and wait until they are ready. On exit, kill the nodes and release the ports."""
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

    # -- Controlling nodes -----------------------------------------------------------------------------------------

    async def terminate(self, name: str) -> str:
        """Send SIGTERM to a node and return a description of its exit. Raise ClusterFailed if it keeps running."""
        process = self.processes[name]
        process.send_signal(signal.SIGTERM)
        try:
            async with asyncio.timeout(STOP_WITHIN_S):
                return await process.wait_for_exit()
        except TimeoutError:
            raise ClusterFailed(f"{name} did not stop within {STOP_WITHIN_S:.0f} s of SIGTERM") from None

    def set_clock_offset(self, name: str, offset_ms: int) -> None:
        """Set a node's wall clock `offset_ms` milliseconds ahead of real time, in one jump."""
        new = self._clock_file(name).with_suffix(".new")
        new.write_text(str(offset_ms))
        new.replace(self._clock_file(name))

    def wipe_data_directory(self, name: str) -> None:
        """Delete everything in a node's data directory except its log file. The node must be stopped."""
        self.on_disk_loss(name)
        directory = self.processes[name].plan.directory
        for entry in directory.iterdir():
            if entry.is_dir():
                shutil.rmtree(entry)
            elif entry.name != "node.log":
                entry.unlink()

    def is_on_small_disk(self, name: str) -> bool:
        """Return True if the node's data directory is on the small file system that the disk-full fault fills."""
        return self.small_disk is not None and self.small_disk.directory == self.processes[name].plan.directory

    async def heal(self) -> None:
        """Undo all link, clock and disk faults, and resume or restart the nodes. Do not wait for them to be ready."""
        self.links.heal()
        if self.small_disk is not None:
            self.small_disk.empty()
        for name in self.names:
            self.set_clock_offset(name, 0)
            self.disks[name].heal()
            self.processes[name].send_signal(signal.SIGCONT)
        await self.start()

    async def admin_request(self, name: str, path: str, body: Mapping[str, str] | None = None) -> Any:
        """Send a request for `path` under /v1/cluster to one node and return the JSON response.

        The request is a POST if `body` is given, and a GET otherwise. Raise KvstoreError if it fails.
        """
        path = CLUSTER + path
        url = self.urls[name]
        if body is None:
            return await self._http.get_json(path, only=url, timeout_s=2 * OBSERVE_TIMEOUT_S)
        headers = {"Content-Type": "application/json"}
        request = Request("POST", path, headers=headers, body=orjson.dumps(body), only=url, is_timed=False)
        return (await self._http.send(request, ADMIN_TIMEOUT_S)).json()

    # -- Observing nodes -------------------------------------------------------------------------------------------

    async def metric(self, name: str, series: str) -> float | None:
        """Return the value of one metric series on a node, or None if the node does not respond or lacks the series."""
        request = Request("GET", "/metrics", only=self.urls[name], is_timed=False)
        try:
            response = await self._http.send(request, OBSERVE_TIMEOUT_S)
        except KvstoreError:
            return None
        lines = response.body.decode().splitlines()
        return next((float(line.rpartition(" ")[2]) for line in lines if line.startswith(series + " ")), None)

    async def member(self, observer: str, name: str) -> dict[str, Any]:
        """Return the status that node `observer` reports for member `name`, or {} if the observer does not respond."""
        try:
            page = await self._http.get_json(CLUSTER, only=self.urls[observer], timeout_s=OBSERVE_TIMEOUT_S)
        except KvstoreError:
            return {}
        return next((member for member in page["members"] if member["name"] == name), {})

    def _clock_file(self, name: str) -> Path:
        return self._directory / f"{name}.clock"
