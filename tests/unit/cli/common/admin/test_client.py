"""Tests of how the admin client discovers the members of a cluster."""

import asyncio
from typing import Any

from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.cluster.transport.connections import Connections
from kvstore.cli.common.admin.client import AdminClient
from kvstore.errors import NoNodeReachable
from tests.unit.cli.overviews import overview_json


class FakeNodes:
    """A fake client whose nodes are reachable at other addresses than the ones that they advertise."""

    endpoint_at = Nodes.endpoint_at

    def __init__(self, endpoints: tuple[str, ...], nodes: dict[str, str]) -> None:
        self.endpoints = self._configured = endpoints
        self.connections = Connections(endpoints)
        self.nodes = nodes
        self.requested: list[str] = []

    async def get_json(self, path: str, *, only: str, timeout_s: float) -> Any:
        if path == "/v1/cluster":
            self.requested.append(only)
        if only not in self.nodes:
            raise NoNodeReachable(f"{only} does not answer")
        return overview_json(self.nodes[only])


def test_member_that_responded_is_not_queried_again_at_its_advertised_address() -> None:
    """The advertised host names of nodes in containers do not resolve outside the containers."""
    client = FakeNodes(
        ("http://127.0.0.1:1", "http://127.0.0.1:2"), {"http://127.0.0.1:1": "n1", "http://127.0.0.1:2": "n2"}
    )
    discovered = asyncio.run(AdminClient(client).discover())  # type: ignore[arg-type]

    assert client.requested == ["http://127.0.0.1:1", "http://127.0.0.1:2", "http://n3:7001"]
    assert [status.overview.node for status in discovered.statuses] == ["n1", "n2"]
    assert [failure.address for failure in discovered.failures] == ["http://n3:7001"]
