"""The temporary three-node cluster on which `kvstore demo` runs."""

import shutil
import socket
import tempfile
from dataclasses import replace
from pathlib import Path

from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.cluster.store import HttpStore
from kvstore.cli.common.admin.local_ports import refuse_busy_ports
from kvstore.cli.common.terminal.output import note
from kvstore.client.async_client import AsyncClient
from kvstore.tools.local.cluster import PROXIED_PORT_OFFSET, Layout, LocalCluster, free_layout, plain_environment
from kvstore.tools.local.links import LinkProxies, proxy_addresses
from kvstore.values import Consistency


class DemoCluster(LocalCluster):
    """Three local nodes and their clients. As an async context manager, it stops the nodes and deletes their data."""

    def __init__(self, keep_data: bool, base_port: int | None = None) -> None:
        """Choose ports and create a temporary directory, without starting the nodes.

        Args:
            keep_data: Whether to keep the directory at the end and print its path.
            base_port: The HTTP port of the first node, or None to use any free ports.

        Raises:
            CommandFailed: A port derived from `base_port` is in use.
            ClusterFailed: No free ports were found.
        """
        chosen = None if base_port is None else Layout(base_port=base_port)
        if chosen is not None:
            refuse_busy_ports(chosen, "stop that process, choose another --base-port, or omit it to use free ports")
        reserved, self._port_reservation = _reserve_ports(chosen)
        self.layout = chosen or reserved
        self._addresses = proxy_addresses(self.layout, reserved)
        self._keep_data = keep_data
        self.directory = Path(tempfile.mkdtemp(prefix="kvstore-demo-"))
        plans = [
            replace(plan, command=[*plan.command, "--peer-listen", str(self._addresses[plan.name].listen)])
            for plan in self.layout.plans(self.directory, plain_environment())
        ]
        super().__init__(plans, note)

    async def __aenter__(self) -> DemoCluster:
        self.links = LinkProxies(self._addresses)
        """The proxies through which the nodes reach each other, so that the demo can cut the network."""
        self.clients = {name: AsyncClient(HttpStore([url])) for name, url in self.urls.items()}
        """For each node name, a client that contacts only that node."""
        self.failover_client = AsyncClient(HttpStore(list(self.urls.values())))
        """A client that knows all nodes and fails over between them, as an application's client would."""
        self.nodes = Nodes(list(self.urls.values()), retry=False)
        """A low-level HTTP client for the cluster's status endpoints."""
        self.nodes.open()
        return self

    async def read(self, node: str, key: str, consistency: Consistency) -> str | None:
        """Return the text of a key as one node reads it, or None if the key does not exist."""
        found = await self.clients[node].get(key, consistency=consistency)
        return None if found is None else found.text

    async def read_on_all_nodes(self, key: str) -> set[str | None]:
        """Return the different results of a weak read through each node."""
        return {await self.read(name, key, "weak") for name in self.names}

    async def __aexit__(self, *_: object) -> None:
        try:
            for client in (*self.clients.values(), self.failover_client):
                await client.close()
            await self.nodes.close()
        finally:
            await self.stop()
            await self.links.close()
            self._port_reservation.close()
            if self._keep_data:
                note(f"the nodes' data directories and logs are in {self.directory}")
            else:
                shutil.rmtree(self.directory, ignore_errors=True)


def _reserve_ports(chosen: Layout | None) -> tuple[Layout, socket.socket]:
    """Reserve a range of free ports that does not overlap the ports that the user has chosen."""
    while True:
        layout, reservation = free_layout()
        used = range(layout.base_port, layout.base_port + PROXIED_PORT_OFFSET + layout.nodes)
        if chosen is None or not any(port in used for port in chosen.ports()):
            return layout, reservation
        reservation.close()
