"""The kinds of store. Each starts empty, and stops when its environment is closed."""

import asyncio
import os
import sqlite3
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from random import Random
from shutil import rmtree
from typing import Any, ClassVar, NamedTuple
from unittest.mock import patch

import kvstore
from kvstore.cluster.model.intents import visible_record
from kvstore.cluster.runtime.skewed_clock import TEST_CLOCK
from kvstore.server.config.node_config import NodeConfig, load_config
from kvstore.server.node import node
from kvstore.server.node.prerequisites import ListenAddresses
from kvstore.storage.ballot import version_text
from tests.specification.stores import decoys, sizes
from tests.specification.stores.environments import Environment
from tests.specification.stores.network import HOST, PEER_PORT
from tests.specification.stores.virtual import VirtualEnvironment
from tests.support.cluster_harness import ClusterHarness
from tests.support.etcd import EtcdCluster

ROOT_TOKEN = "the-root-token-of-the-specification-0123456789"
PARTITIONS = 4
"""With so few partitions, keys share them."""


class Stored(NamedTuple):
    """A value as the audit finds it. `expires_at` is a Unix time."""

    value: bytes
    content_type: str
    version: str
    expires_at: float | None


class Target:
    environment_class: ClassVar[type[Environment]] = VirtualEnvironment
    has_history = True
    is_cluster = False
    """Only a cluster has access tokens, and only a cluster can be restored into."""
    can_cut_off = False
    replicas = 1
    tolerance_s = 0.25
    """The longest duration of a step, and so the precision with which the model knows the store's times."""
    version_lag_s = 0.0
    """How much older than its write a version can be."""
    pause_s = 0.01
    """The time between two steps."""
    wait_s_max = 1_000.0
    """The longest wait that is cheap enough."""
    weak_quorum: int | None = None
    """The `r` and `w` of weak requests. In virtual time, all replicas have a write before the next step."""
    token: str | None = None
    namespace = ""
    """The prefix that clients add to every name. A rule has to add it for a command."""
    endpoints: list[str]

    def __init__(self, environment: Environment) -> None:
        self.environment = environment
        self._running = environment.enter_context(ExitStack())
        self._auditor: kvstore.AsyncClient | None = None

    @property
    def address(self) -> str:
        return ",".join(self.endpoints)

    def connect(self, token: str | None = None, *, is_sync: bool = False, node: int = 0, **options: Any) -> Any:
        """Return a new client, which tries the node with this number first."""
        first = node % len(self.endpoints)
        options.setdefault("endpoints", ",".join(self.endpoints[first:] + self.endpoints[:first]))
        if "token_file" not in options:
            options["token"] = token or self.token
        client = (kvstore.connect if is_sync else kvstore.connect_async)(**options)
        self._running.callback(client.close if is_sync else lambda: self.environment.run(client.close()))
        return client

    def stored(self, keys: Collection[str], expired: Collection[str]) -> dict[str, Stored]:
        """Return the values of these keys, without changing the store. A value that has expired may be among them.

        A store in another process is read through a client, which would remove an expired value.
        """
        self._auditor = self._auditor or Target.connect(self)
        found = self.environment.run(self._auditor.get_many(key for key in keys if key not in expired))
        now = self.environment.now()
        return {
            key: Stored(each.value, each.content_type, each.version, each.expires_in and now + each.expires_in)
            for key, each in found.items()
        }

    def rows(self, keys: Collection[bytes]) -> set[bytes]:
        """Return those of the keys, which may be internal, that take any space. Only stores in virtual time tell."""
        raise NotImplementedError

    def plant_decoys(self, area: str) -> None:
        """Create data outside the namespace, if there is a namespace."""

    def changed_decoys(self) -> list[str]:
        return []

    def restart(self) -> None:
        """Restart the servers, if there are any."""

    def close(self) -> None:
        self._running.close()

    def _token_file(self) -> str:
        (path := self.environment.new_path(".token")).write_text(ROOT_TOKEN)
        path.chmod(0o600)
        return str(path)


class File(Target):
    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self.path = environment.new_path(".db")
        self.endpoints = [f"file:{self.path}"]

    def stored(self, keys: Collection[str], expired: Collection[str]) -> dict[str, Stored]:
        if not (self.path.exists() and self.path.stat().st_size):
            return {}
        query = "SELECT key, value, content_type, version, expires_at_ms FROM entries WHERE value IS NOT NULL"
        with closing(sqlite3.connect(f"file:{self.path}?mode=ro", uri=True)) as database:
            rows = database.execute(query).fetchall()
        return {
            key.decode(): Stored(value, content_type.decode(), version_text(version), expires_at_ms / 1000 or None)
            for key, value, content_type, version, expires_at_ms in rows
            if key.decode() in keys
        }

    def rows(self, keys: Collection[bytes]) -> set[bytes]:
        with closing(sqlite3.connect(f"file:{self.path}?mode=ro", uri=True)) as database:
            found = database.execute("SELECT key FROM entries UNION SELECT key FROM registers")
            return {key for (key,) in found if key in keys}


class Cluster(Target):
    """The product's own nodes in this process, with their HTTP servers, peer connections and SQLite databases."""

    is_cluster = True
    can_cut_off = True
    size = replicas = 3
    sites: tuple[str, ...] = ()
    """The site of each node, if the cluster has sites."""
    partitions: int | None = PARTITIONS
    version_lag_s = sizes.VERSION_LAG_S
    wait_s_max = 10.0
    token = ROOT_TOKEN

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        sizes.set_constant(
            environment.replace, "cluster.protocol.prepared", "PREPARED_MS_MAX", 1000 * self.version_lag_s
        )
        base = next(environment.first_ports)
        zones = [f"@{site}/{index}" for index, site in enumerate(self.sites)] or [""] * self.size
        members = ",".join(f"n{index}={HOST}:{base + 50 + index}{zone}" for index, zone in enumerate(zones))
        self.endpoints = [f"http://{HOST}:{base + index}" for index in range(self.size)]
        self.site_endpoint = self.endpoints[-1]
        self._configs = []
        for index in range(self.size):
            flags = {"name": f"n{index}", "data": str(environment.new_path()), "members": members}
            flags |= {"http": f"{HOST}:{base + index}", "peer": f"{HOST}:{base + 50 + index}"}
            flags |= {"replicas": str(self.replicas)}
            if self.partitions is not None:
                flags["partitions"] = str(self.partitions)
            config = load_config(flags | {"root_token_file": self._token_file()}, {})
            self._configs.append(replace(config, drain_timeout_s=0.3))  # All nodes stop together.
        self._nodes: list[node.Node] = []
        self._running.callback(lambda: environment.run(self._stop()))
        environment.run(self._start())

    def stored(self, keys: Collection[str], expired: Collection[str]) -> dict[str, Stored]:
        """Return the newest record that the replicas in the majority have, from their caches or their databases."""

        async def read(each: node.Node, key: bytes) -> Any:
            return (each._cluster.replica.peek(key) or (await each.database.engine.load([key])).get(key)) or None

        async def read_all() -> dict[str, Stored]:
            found = {}
            for key in keys:
                states = [await read(each, key.encode()) for each in self._nodes[: len(self.endpoints)]]
                records = [state.record for state in states if state and state.record]
                record = visible_record(max(records, key=lambda each: each.ballot, default=None))
                if record is not None and record.value is not None:
                    expires_at = record.expires_at_ms / 1000 or None
                    found[key] = Stored(record.value, record.content_type, version_text(record.version), expires_at)
            return found

        return self.environment.run(read_all())

    def rows(self, keys: Collection[bytes]) -> set[bytes]:
        loaded = (self.environment.run(each.database.engine.load([*keys])) for each in self._nodes)
        return {key for states in loaded for key, state in states.items() if state.record}

    def evict(self, keys: Collection[str]) -> None:
        """Remove keys, whose writes must be on disk, from the record caches."""
        for each in self._nodes:
            for key in keys:
                each._cluster.replica.states.cache.remove(key.encode())

    def restart(self, *, loses_data: bool = False) -> None:
        self.environment.run(self._stop())
        for config in self._configs if loses_data else ():
            rmtree(config.data)
        self.environment.run(self._start())

    def cut_off_site(self) -> None:
        """Separate the last node from the others. New clients get only the addresses of the majority."""
        self.endpoints.remove(self.site_endpoint)
        self.environment.loop.cut_off(self._configs[-1].peer.port)

    def reconnect_site(self) -> None:
        """End the partition, and return as soon as the last node serves strong requests again."""
        self.endpoints.append(self.site_endpoint)
        self.environment.loop.cut_off(None)
        self.environment.run(self._until(lambda each: not each._view.not_ready_reasons(), 0.002))

    def wait_for_deliveries(self) -> None:
        self.environment.run(self._until(lambda each: self._is_ready(each) and not _has_undelivered_writes(each)))

    def metric(self, name: str) -> float:
        lines = (line for each in self._nodes for line in each._metrics.exposition().decode().splitlines())
        return sum(float(line.split()[-1]) for line in lines if line.startswith(f"{name} "))

    def stop_member(self, index: int) -> None:
        """Stop a node for good. New clients get only the addresses of the others."""
        self.endpoints.remove(f"http://{self._configs[index].http}")
        self.environment.run(self.stop_node(index))

    def replicas_up(self, key: str, stopped: Collection[int]) -> int:
        """Return how many replicas of a key are left without these nodes."""
        topology = self._nodes[0]._view.topology
        return len({*topology.names(topology.replicas_of(key.encode()))} - {f"n{index}" for index in stopped})

    async def stop_node(self, index: int) -> None:
        await self._nodes[index].stop()

    async def start_node(self, index: int, *, loses_data: bool = False) -> None:
        if loses_data:
            rmtree(self._configs[index].data)
        self._nodes[index] = _new_node(self._configs[index])
        await asyncio.create_task(_start_in_own_context(self._nodes[index]))
        await self._until(self._is_ready)

    async def start_distant_node(self, index: int, inbound_s: float, outbound_s: float, *, loses_data: bool) -> None:
        """Start a node whose peer requests are delayed, and return at the first moment at which it is ready."""
        if loses_data:
            rmtree(self._configs[index].data)
        for number, config in enumerate(self._configs):
            self.environment.loop.request_delays_s[config.peer.port] = inbound_s if number == index else outbound_s
        started = self._nodes[index] = _new_node(self._configs[index])
        await asyncio.create_task(_start_in_own_context(started))
        await self._until(lambda each: each is not started or not each._view.not_ready_reasons(), 0.002)

    @contextmanager
    def distant_members(self, delay_s: float) -> Iterator[None]:
        """Delay all requests between the members, and afterwards wait until the delayed ones have arrived."""
        delays_s = self.environment.loop.request_delays_s
        delays_s.update({config.peer.port: delay_s for config in self._configs})
        yield
        delays_s.update({config.peer.port: 0.0 for config in self._configs})
        self.environment.sleep(2 * delay_s)

    @contextmanager
    def lagging_member(self, index: int, delay_s: float) -> Iterator[None]:
        """Delay the peer requests to one member, and afterwards wait until the delayed ones have arrived."""
        delays_s, port = self.environment.loop.request_delays_s, self._configs[index].peer.port
        delays_s[port] = delay_s
        yield
        delays_s[port] = 0.0
        self.environment.sleep(2 * delay_s)

    @contextmanager
    def two_nodes_with_different_clocks(self, ahead_s: float) -> Iterator[None]:
        """Restart the cluster without its last node, and with the first node's clock ahead. End both afterwards."""
        (offset := self.environment.new_path()).write_text(str(round(1000 * ahead_s)))
        self.environment.run(self._stop())
        with patch.dict(os.environ, {TEST_CLOCK: str(offset)}):
            self._nodes = [_new_node(self._configs[0])]
        self._nodes.append(_new_node(self._configs[1]))
        for each in self._nodes:
            self.environment.run(_start_in_own_context(each))
        yield
        offset.unlink()
        self._nodes.append(_new_node(self._configs[2]))
        self.environment.run(_start_in_own_context(self._nodes[2]))
        self.environment.run(self._until(self._is_ready))

    async def _start(self) -> None:
        self._nodes = list(map(_new_node, self._configs))
        await asyncio.gather(*map(_start_in_own_context, self._nodes))
        await self._until(self._is_ready)

    async def _until(self, holds: Callable[[node.Node], bool], poll_s: float = 0.02) -> None:
        async with asyncio.timeout(60):
            while not all(map(holds, self._nodes)):  # noqa: ASYNC110 - a node has no event for this
                await asyncio.sleep(poll_s)

    def _is_ready(self, each: node.Node) -> bool:
        reaches_all = all(map(each._cluster.peer_health.is_writable, range(len(self._nodes))))
        return reaches_all and each._cluster.policies.is_loaded and not each._view.not_ready_reasons()

    async def _stop(self) -> None:
        await asyncio.gather(*(each.stop() for each in self._nodes))


def _new_node(config: NodeConfig) -> node.Node:
    with patch.object(node, "SystemRandom", Random):
        return node.Node(config, ListenAddresses((HOST,), (HOST,)))


async def _start_in_own_context(each: node.Node) -> None:
    PEER_PORT.set(each._config.peer.port)
    await each.start()


def _has_undelivered_writes(each: node.Node) -> bool:
    return bool(each._cluster.undelivered_writes().waiting)


class Node(Cluster):
    """A cluster of one node, on which a step costs far less."""

    can_cut_off = False
    size = replicas = 1


class TwoSites(Cluster):
    size = replicas = 5
    sites = ("east", "east", "east", "west", "west")


class LargeCluster(Cluster):
    """A cluster in which a request's coordinator need not be a replica of its key."""

    can_cut_off = False
    size = 4


class RealCluster(Target):
    environment_class = Environment
    is_cluster = True
    replicas = weak_quorum = 3
    tolerance_s = 0.6
    version_lag_s = 60.0
    pause_s = 0.05
    wait_s_max = 10.0
    token = ROOT_TOKEN

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        (directory := environment.new_path()).mkdir()
        self._cluster = ClusterHarness(directory, flags=["--root-token-file", self._token_file()])
        self._running.enter_context(self._cluster)
        self.endpoints = list(self._cluster.endpoints)

    def restart(self) -> None:
        self._cluster.kill(*self._cluster.names)
        for name in self._cluster.names:
            self._cluster.spawn(name)
        self._cluster.wait_ready(*self._cluster.names)


class Etcd(Target):
    environment_class = Environment
    has_history = False
    tolerance_s = 1.5  # The client reads etcd's clock from a header that has whole seconds.
    pause_s = 0.0
    wait_s_max = 4.0

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        (directory := environment.new_path()).mkdir()
        self._etcd = self._running.enter_context(EtcdCluster(directory, size=1))
        self.endpoints = [self._etcd.address]

    def restart(self) -> None:
        self._etcd.restart(0)


class Namespaced(Target):
    """Makes every client of a store a nested namespace, and surrounds that namespace with decoys."""

    namespace = decoys.NAMESPACE

    def connect(self, token: str | None = None, **options: Any) -> Any:
        return super().connect(token, **options).namespace(self.namespace[:3]).namespace(self.namespace[3:])

    def stored(self, keys: Collection[str], expired: Collection[str]) -> dict[str, Stored]:
        found = super().stored([self.namespace + key for key in keys], [self.namespace + key for key in expired])
        return {key.removeprefix(self.namespace): each for key, each in found.items()}

    def plant_decoys(self, area: str) -> None:
        self._decoys = decoys.Decoys(super().connect(), area, self.has_history)
        self.environment.run(self._decoys.plant())

    def changed_decoys(self) -> list[str]:
        return self.environment.run(self._decoys.changed(super().connect()))


TARGETS = {"file": File, "node": Node, "cluster": Cluster, "large": LargeCluster, "nodes": RealCluster, "etcd": Etcd}
TARGETS |= {f"namespaced-{name}": type(kind.__name__, (Namespaced, kind), {}) for name, kind in TARGETS.items()}
