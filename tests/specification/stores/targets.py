"""The four kinds of store. Each starts empty, and stops when its environment is closed."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from dataclasses import replace
from random import Random
from typing import Any, ClassVar
from unittest.mock import patch

import kvstore
from kvstore.server.config.node_config import load_config
from kvstore.server.node import database, node
from kvstore.server.node.prerequisites import ListenAddresses
from tests.specification.stores.environments import Environment
from tests.specification.stores.virtual import HOST, VirtualEnvironment
from tests.support.cluster_harness import ClusterHarness
from tests.support.etcd import EtcdCluster
from tests.support.memory_engine import MemoryDirectory, MemoryEngine

ROOT_TOKEN = "the-root-token-of-the-specification-0123456789"
COMMIT_S = 0.001
"""The duration of a virtual node's commit, without which concurrent requests would not overlap."""


class Target:
    environment_class: ClassVar[type[Environment]] = VirtualEnvironment
    has_history = True
    is_cluster = False
    """Only a cluster has access tokens, and only a cluster can be restored into."""
    tolerance_s = 0.25
    """The longest duration of a step, and so the precision with which the model knows the store's times."""
    pause_s = 0.01
    """The time between two steps."""
    wait_s_max = 1_000.0
    """The longest wait that is cheap enough."""
    weak_quorum: int | None = None
    """The `r` and `w` of weak requests. In virtual time, all replicas have a write before the next step."""
    token: str | None = None
    address: str

    def __init__(self, environment: Environment) -> None:
        self.environment = environment
        self._running = environment.enter_context(ExitStack())

    def connect(self, token: str | None = None, rotation: int = 0) -> kvstore.AsyncClient:
        """Return a new client. With a `rotation`, it prefers another node."""
        endpoints = self.address.split(",")
        first = rotation % len(endpoints)
        client = kvstore.connect_async(",".join(endpoints[first:] + endpoints[:first]), token=token or self.token)
        self._running.callback(lambda: self.environment.run(client.close()))
        return client

    def restart(self) -> None:
        """Restart the servers, if there are any. The machine opens a new client afterwards."""

    def close(self) -> None:
        self._running.close()

    def _token_file(self) -> str:
        (path := self.environment.new_path(".token")).write_text(ROOT_TOKEN)
        path.chmod(0o600)
        return str(path)


class File(Target):
    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self.address = f"file:{environment.new_path('.db')}"


class VirtualCluster(Target):
    """The product's own nodes with their HTTP servers and peer connections, which keep their data in memory."""

    is_cluster = True
    wait_s_max = 10.0
    token = ROOT_TOKEN

    def __init__(self, environment: Environment, size: int = 3) -> None:
        super().__init__(environment)
        base = 100 * next(environment.numbers)
        members = ",".join(f"n{index}={HOST}:{base + 50 + index}" for index in range(size))
        self.address = ",".join(f"http://{HOST}:{base + index}" for index in range(size))
        self._disks = {}
        for index in range(size):
            (data := environment.new_path()).mkdir()
            flags = {"name": f"n{index}", "data": str(data), "members": members, "replicas": str(size)}
            flags |= {"http": f"{HOST}:{base + index}", "peer": f"{HOST}:{base + 50 + index}"}
            config = load_config(flags | {"root_token_file": self._token_file()}, {})
            config = replace(config, drain_timeout_s=0.3)  # All nodes stop together, so none can take over.
            self._disks[config.data] = config, MemoryDirectory(f"{base + index:032x}")
        self._nodes: list[node.Node] = []
        self._running.callback(lambda: environment.run(self._stop()))
        environment.run(self._start())

    def restart(self) -> None:
        self.environment.run(self._stop())
        self.environment.run(self._start())

    async def _start(self) -> None:
        def create_engine(data: Any, *_: Any, **__: Any) -> MemoryEngine:
            return MemoryEngine(self._disks[data][1], commit_delay=lambda: asyncio.sleep(COMMIT_S))

        with patch.object(database, "TimedEngine", create_engine), patch.object(node, "SystemRandom", Random):
            self._nodes = [node.Node(config, ListenAddresses((HOST,), (HOST,))) for config, _ in self._disks.values()]
        await asyncio.gather(*(each.start() for each in self._nodes))
        async with asyncio.timeout(30):
            while not all(map(self._is_ready, self._nodes)):  # noqa: ASYNC110 - a node has no event for this
                await asyncio.sleep(0.02)

    def _is_ready(self, each: node.Node) -> bool:
        reaches_all = all(map(each._cluster.peer_health.is_writable, range(len(self._nodes))))
        return reaches_all and each._cluster.policies.is_loaded and not each._view.not_ready_reasons()

    async def _stop(self) -> None:
        await asyncio.gather(*(each.stop() for each in self._nodes))


class RealCluster(Target):
    environment_class = Environment
    is_cluster = True
    tolerance_s = 0.6
    pause_s = 0.05
    wait_s_max = 10.0
    weak_quorum = 3
    token = ROOT_TOKEN

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        (directory := environment.new_path()).mkdir()
        self._cluster = ClusterHarness(directory, flags=["--root-token-file", self._token_file()])
        self._running.enter_context(self._cluster)
        self.address = ",".join(self._cluster.endpoints)

    def restart(self) -> None:
        self._cluster.kill(*self._cluster.names)
        for name in self._cluster.names:
            self._cluster.spawn(name)
        self._cluster.wait_ready(*self._cluster.names)


class Etcd(Target):
    environment_class = Environment
    has_history = False
    tolerance_s = 1.5  # The client reads etcd's clock from a header that has whole seconds.
    wait_s_max = 10.0

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        (directory := environment.new_path()).mkdir()
        self._etcd = self._running.enter_context(EtcdCluster(directory, size=1))
        self.address = self._etcd.address

    def restart(self) -> None:
        self._etcd.restart(0)


TARGETS = {"file": File, "cluster": VirtualCluster, "nodes": RealCluster, "etcd": Etcd}
