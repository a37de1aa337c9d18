"""A simulated host, which runs the server's Node without its HTTP API on an in-memory data directory."""

import asyncio
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace

from kvstore.cluster.identity.membership_state import check_database
from kvstore.cluster.link.span_recorder import WaitRecorder
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.addresses import HostPort, MemberAddress
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.server.config.node_config import NodeConfig
from kvstore.server.member.identity_settings import identity_settings
from kvstore.server.node.node import Node
from kvstore.server.node.prerequisites import ListenAddresses
from kvstore.storage.engine import DataDirectoryUnusable
from kvstore.storage.group_commit import GroupCommit
from tests.simulation.founding.sockets import SocketLoop
from tests.simulation.loop import Lifetime
from tests.simulation.machine import SimulatedClock
from tests.simulation.network import ADDRESS, FIRST_PORT
from tests.support.memory_engine import MemoryDirectory, MemoryEngine

SECRET = b"the secret of the simulated cluster"
REPLICAS = 5
"""No cluster has more members, so every member stores every key."""
COMMIT_S_MAX = 0.02


def members(count: int, first_port: int = FIRST_PORT) -> tuple[MemberAddress, ...]:
    """Return the value of --members that lists the first `count` hosts."""
    return tuple(MemberAddress(f"n{number}", ADDRESS, first_port + number) for number in range(count))


class SimulatedNode(Node):
    """A Node with a simulated disk, clock and source of randomness. It connects its components as a real one does."""

    def __init__(self, host: Host, admitted_to: Topology | None) -> None:
        self._host = host
        self._config = host.config
        self._addresses = ListenAddresses((), (ADDRESS,))
        self._admitted_to = admitted_to
        self._clock = host.clock
        self._random = Random(host.random.getrandbits(64))
        self._tasks = Tasks()
        self._recorder = WaitRecorder()
        self._tls = {}
        self._is_draining = False
        engine = MemoryEngine(host.directory, commit_delay=lambda: asyncio.sleep(COMMIT_S_MAX * self._random.random()))
        commits = GroupCommit(engine, lambda error: host.loop.errors.append(f"A commit failed: {error!r}"))
        self.database = SimpleNamespace(engine=engine, commits=commits)
        self.lifetime = Lifetime(host.name, host.loop)
        self.is_started = False

    async def start(self) -> None:
        settings = replace(identity_settings(self._config), ask_over_http=None)
        identity = self._host.directory_identity
        check = partial(check_database, settings, None, lambda: identity)
        await self.database.engine.open(None if self._admitted_to else check)
        await self._create_member(settings, identity)
        await self._connect_to_peers(self._state.topology())
        self.is_started = True


class Host:
    """A machine with settings and a data directory, which a scenario may change while the node is stopped."""

    def __init__(self, loop: SocketLoop, random: Random, number: int, listed: int) -> None:
        """Create the host `number` with an empty data directory. Its --members has the first `listed` hosts."""
        self.loop = loop
        self.random = random
        self.name = f"n{number}"
        self.clock = SimulatedClock(loop, 0, 0, random.random() * 1e6)
        self.config = NodeConfig(
            name=self.name,
            data=Path("/nonexistent", self.name),
            http=HostPort(ADDRESS, FIRST_PORT - 1),
            peer=HostPort(ADDRESS, FIRST_PORT + number),
            members=members(listed),
            replicas=REPLICAS,
            partitions=1,
            cluster_secret=SECRET,
        )
        self.node: SimulatedNode | None = None
        self.refusal = ""
        """The error with which the last start has refused the data directory, if it has."""
        self.wipe()

    def configure(self, **settings: object) -> None:
        self.config = replace(self.config, **settings)

    def wipe(self) -> None:
        """Stop the node, and give it an empty data directory."""
        self.restore(MemoryDirectory(incarnation=f"{self.random.getrandbits(128):032x}"))

    def copy_directory(self) -> MemoryDirectory:
        return replace(deepcopy(self.directory), in_use=False)

    def restore(self, directory: MemoryDirectory, *, is_in_place: bool = False) -> None:
        """Stop the node, and replace its data directory. A snapshot that is restored in place keeps its identity."""
        self.kill()
        self.directory = directory
        if not is_in_place:
            self.directory_identity = str(next(self.loop.ids))

    def start(self, admitted_to: Topology | None = None) -> None:
        """Start the node, after killing it if it is running."""
        self.kill()
        self.refusal = ""
        node = self.node = SimulatedNode(self, admitted_to)
        self.loop.create_task(self._run(node), context=node.lifetime.context.copy())

    async def _run(self, node: SimulatedNode) -> None:
        try:
            await node.start()
        except DataDirectoryUnusable as error:
            self.refusal = str(error)
        except Exception as error:
            self.loop.errors.append(f"{self.name} failed to start: {error!r}")
        else:
            self.loop.call_soon(self.start, await node.admission)

    def kill(self) -> None:
        if self.node is not None:
            self.loop.kill(self.node.lifetime)
            self.node.database.engine.crash()
            self.node = None

    @property
    def cluster(self) -> ClusterNode:
        assert self.node is not None
        return self.node._cluster

    @property
    def is_running(self) -> bool:
        return self.node is not None and self.node.is_started

    @property
    def votes(self) -> bool:
        """True if the node accepts clients, and counts towards a quorum."""
        is_member = self.is_running and self.node._state.is_serving
        return is_member and not self.cluster.health.flags & (HealthFlag.UNVERIFIED | HealthFlag.RECOVERING)

    @property
    def is_recovering(self) -> bool:
        return self.is_running and bool(self.cluster.health.flags & HealthFlag.RECOVERING)

    @property
    def reports_second_cluster(self) -> bool:
        return self.is_running and bool(self.node._survey.separate_nodes())

    def stores(self, key: bytes) -> bool:
        state = self.directory.states.get(key)
        return state is not None and state.record is not None and state.record.value is not None
