"""Fixtures that run real nodes in the test's event loop. See in_process_node.py."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import structlog
import uvloop

from kvstore.server.config.node_config import HostPort, MemberAddress, NodeConfig
from kvstore.server.http.server import BODY_TIMEOUT_S
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.probes import wait_until
from tests.support.ports import PortBlock

LOOPBACK = "127.0.0.1"


def pytest_asyncio_loop_factories(item: pytest.Item) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Also run a module on uvloop if it sets BOTH_LOOPS. The two loops pause and close transports differently."""
    both = getattr(getattr(item, "module", None), "BOTH_LOOPS", False)
    return {"asyncio": asyncio.new_event_loop} | ({"uvloop": uvloop.new_event_loop} if both else {})


@pytest.fixture(autouse=True)
def json_logs() -> Iterator[None]:
    """Log tracebacks as plain text, as a node does. structlog's default format is slow and prints local variables."""
    previous = structlog.get_config()
    structlog.configure([structlog.processors.format_exc_info, structlog.processors.JSONRenderer()])
    yield
    structlog.configure(**previous)


@pytest.fixture(scope="session")
def data_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory that all nodes can share, because they keep their databases in memory."""
    return tmp_path_factory.mktemp("data")


@pytest.fixture
async def start_node(data_directory: Path) -> AsyncIterator[StartNode]:
    """Return a function that starts a new cluster and returns its first node, n1. All nodes stop when the test ends.

    The cluster has `members` members, of which the first `running` run (by default, all of them). If those are a
    majority, the others have helped to found the cluster, and have stopped. Other keyword arguments are node settings.
    """
    async with AsyncExitStack() as stack:

        async def start(
            *, members: int = 1, running: int | None = None, body_timeout_s: float = BODY_TIMEOUT_S, **settings: Any
        ) -> HttpNode:
            first_port = 0  # No peer connects to a one-node cluster, so any port will do.
            if members > 1:
                ports = PortBlock()
                stack.callback(ports.release)
                first_port = ports.base
            addresses = tuple(MemberAddress(f"n{index + 1}", LOOPBACK, first_port + index) for index in range(members))
            settings.setdefault("drain_timeout_s", 0.2)  # Do not wait long for a peer that has already stopped.
            running = running or members
            has_quorum = 2 * running > members
            stopping = await stack.enter_async_context(AsyncExitStack())
            nodes = []
            for member in addresses if has_quorum else addresses[:running]:
                http = HostPort(LOOPBACK, 0)
                config = NodeConfig(
                    name=member.name, data=data_directory, http=http, peer=member.peer, members=addresses, **settings
                )
                owner = stack if len(nodes) < running else stopping
                nodes.append(await owner.enter_async_context(HttpNode(config, body_timeout_s)))
            if has_quorum:
                await wait_until(lambda: all(node.can_write_to(members) for node in nodes))
                await stopping.aclose()
                links = [
                    (node.cluster.transport, stopped) for node in nodes[:running] for stopped in range(running, members)
                ]
                await wait_until(lambda: not any(transport.is_alive(stopped) for transport, stopped in links))
            return nodes[0]

        yield start


@pytest.fixture
async def node(start_node: StartNode) -> HttpNode:
    """Return the only member of a one-node cluster."""
    return await start_node()


@pytest.fixture
async def node_of_three(start_node: StartNode) -> HttpNode:
    """Return n1 of a three-member cluster whose members are all running."""
    return await start_node(members=3)


@pytest.fixture
async def node_with_one_peer_down(start_node: StartNode) -> HttpNode:
    """Return n1 of a three-member cluster in which n2 is running and n3 is not."""
    return await start_node(members=3, running=2)


@pytest.fixture
async def node_without_quorum(start_node: StartNode) -> HttpNode:
    """Return n1 of a three-member cluster whose other members are not running."""
    return await start_node(members=3, running=1)
