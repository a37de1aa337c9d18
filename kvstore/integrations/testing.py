"""A temporary file store and a temporary local cluster for the tests of an application.

The fixtures in pytest_plugin.py yield these objects. The classes do not need pytest, so they also work with unittest
and in fixtures of a wider scope. They ignore all KVSTORE_* environment variables.
"""

import os
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from kvstore.client.async_client import AsyncClient
from kvstore.client.stores import store_for_address
from kvstore.client.sync.background_loop import BackgroundLoop
from kvstore.client.sync.client import Client
from kvstore.integrations.fork_server import restart_on_changed_variables
from kvstore.process.platforms import IS_POSIX
from kvstore.scheduling.shutdown import ShutdownGuard
from kvstore.storage.file_modes import make_private_directory
from kvstore.tools.local.cluster import CLAIM_PORT_OFFSET, ClusterFailed, LocalCluster, free_layout, plain_environment

NODES_MAX = 10
"""The most nodes in a temporary cluster. Small port ranges let 95 clusters run at once, one for each test process."""


class TemporaryStore:
    """The base class of TemporaryFileStore and TemporaryCluster. Use it to annotate code that accepts both."""

    address: str
    """The address for `kvstore.connect()`, for `--endpoints` and for KVSTORE_ENDPOINTS."""
    client: Client
    """A synchronous client, which is closed at the end of the `with` block."""
    _shutdown = ShutdownGuard()

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        """Prepare a store that keeps its files in `directory`. The `with` block creates the store."""
        self.directory = Path(directory).absolute()
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        restart_on_changed_variables()  # The caller may put the address into KVSTORE_ENDPOINTS.
        make_private_directory(self.directory)
        with ExitStack() as cleanup:
            self.address = self._create(cleanup)
            self.client = cleanup.enter_context(Client(store_for_address(self.address)))
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        if not self._shutdown.closes_at_shutdown(self._cleanup.close):
            self._cleanup.close()

    def connect_async(self) -> AsyncClient:
        """Return a new asynchronous client. Use it in an `async with` block, which closes it."""
        return AsyncClient(store_for_address(self.address))

    def _create(self, cleanup: ExitStack) -> str:
        """Create the store, register its cleanup, and return its address."""
        raise NotImplementedError


class TemporaryFileStore(TemporaryStore):
    """A context manager for a file store in a directory. Other processes can use the store through its address."""

    @property
    def path(self) -> Path:
        """The path of the database file, for `kvstore.open()`."""
        return self.directory / "store.db"

    def _create(self, cleanup: ExitStack) -> str:
        address = f"file:{self.path}"
        with Client(store_for_address(address)) as client:
            client.count("")  # The first call creates the file, which commands that only read require.
        return address


class TemporaryCluster(TemporaryStore):
    """A context manager that runs a cluster of node processes on free local ports, and kills the nodes at the end.

    The methods block until they are done, and can be called from any thread and from asynchronous tests. They raise
    ValueError for an unknown node name. The log of each node is `NAME/node.log` in `directory`.
    """

    def __init__(self, directory: str | os.PathLike[str], nodes: int = 3) -> None:
        """Prepare a cluster of 1 to 10 nodes, with up to three replicas of each key. The `with` block starts it."""
        if not 1 <= nodes <= NODES_MAX:
            raise ValueError(f"Invalid number of nodes: {nodes}. A temporary cluster has 1 to {NODES_MAX} nodes.")
        super().__init__(directory)
        self._size = nodes
        self._cluster = LocalCluster([])
        # Linux kills a node when the thread that started it ends, so a thread that outlives the cluster starts them.
        self._loop = BackgroundLoop(lambda: self._cluster.kill(*self.nodes))

    @property
    def nodes(self) -> dict[str, str]:
        """The HTTP URL of each node, by node name. The names are "n1", "n2" and so on."""
        return self._cluster.urls

    def stop(self, name: str, *others: str) -> None:
        """Shut the named nodes down gracefully with SIGTERM, and wait until they have exited."""
        names = self._known([name, *others])
        self._loop.run(lambda: self._cluster.stop(*names))

    def kill(self, name: str, *others: str) -> None:
        """Kill the named nodes with SIGKILL, as in a crash, and wait until they have exited."""
        names = self._known([name, *others])
        self._loop.run(lambda: self._cluster.kill(*names))

    def start(self, *names: str) -> None:
        """Start the named nodes, or all stopped nodes, with their previous data and addresses.

        The method waits until all running nodes are ready. Without a majority no node can become ready, so the method
        then waits only until the nodes respond. Raises ClusterFailed if a node exits or does not respond.
        """
        self._known(names)
        self._loop.run(lambda: self._start(names))

    def _create(self, cleanup: ExitStack) -> str:
        if not IS_POSIX:
            raise ClusterFailed("Unsupported platform: kvstore nodes need Linux or macOS")
        layout, port_claim = free_layout(self._size, offsets=range(0, CLAIM_PORT_OFFSET, NODES_MAX))
        cleanup.enter_context(port_claim)
        self._cluster = LocalCluster(layout.plans(self.directory, plain_environment()))
        cleanup.callback(self._loop.close)
        self.start()
        return ",".join(self.nodes.values())

    def _known(self, names: Sequence[str]) -> Sequence[str]:
        if not self.nodes:
            raise RuntimeError("The cluster has not been started. Use it in a `with` block.")
        for name in names:
            if name not in self._cluster.names:
                raise ValueError(f"Unknown node {name!r}. The nodes are {', '.join(map(repr, self.nodes))}.")
        return names

    async def _start(self, names: Sequence[str]) -> None:
        await self._cluster.start(*names)
        processes = self._cluster.processes
        running = [name for name in processes if not names or name in names or processes[name].pid is not None]
        await self._cluster.wait_ready(running, only_live=2 * len(running) <= self._size)
