"""What `status` says beside its table."""

from __future__ import annotations

import asyncio
from typing import Any

from kvstore.backends.cluster.nodes import Nodes
from kvstore.cli.commands.status import mixed_version_warnings, purge_warnings
from kvstore.cli.common.admin_client import AdminClient, NodeStatus
from kvstore.cli.common.cluster_overview import ClusterOverview, MemberOverview
from kvstore.errors import NoNodeReachable


def overview_json(node: str, **fields: Any) -> dict[str, Any]:
    members = [{"name": f"n{i}", "slot": i, "state": "alive", "http": f"n{i}:7001"} for i in (1, 2, 3)]
    return {"node": node, "cluster_id": "c", "epoch": 1, "n": 3, "members": members, **fields}


def status(name: str, **fields: Any) -> NodeStatus:
    return NodeStatus(f"http://{name}", ClusterOverview.from_json(overview_json(name, **fields)))


def test_it_names_those_for_whom_deletions_wait() -> None:
    held_back = status("n1", convergence={"purge_held_back_by": ["n3 is away", "n4 differs"]})
    assert purge_warnings([held_back, status("n2", convergence={"purge_held_back_by": []})]) == [
        "n1 cannot purge old tombstones: n3 is away; n4 differs"
    ]


def test_a_node_that_reports_no_convergence_causes_no_warning() -> None:
    assert purge_warnings([status("n2")]) == []


def test_an_overview_keeps_fields_of_newer_releases() -> None:
    assert status("n1", added_later=7).overview.raw == overview_json("n1", added_later=7)


def test_it_names_those_who_have_still_to_be_upgraded() -> None:
    members = [MemberOverview(f"n{i}", i, "alive", protocol=protocol) for i, protocol in enumerate((5, None, 4), 1)]
    assert "but not n3 (4);" in mixed_version_warnings(members)[0]
    assert mixed_version_warnings(members[:2]) == []


class Reached:
    """A client that reaches nodes at some addresses, all of which call themselves by the same, useless one."""

    endpoint_at = Nodes.endpoint_at

    def __init__(self, endpoints: tuple[str, ...], nodes: dict[str, str]) -> None:
        self.endpoints = endpoints
        self.nodes = nodes
        self.asked: list[str] = []

    async def get_json(self, path: str, *, only: str, timeout_s: float) -> Any:
        if path == "/v1/cluster":
            self.asked.append(only)
        if only not in self.nodes:
            raise NoNodeReachable(f"{only} does not answer")
        return overview_json(self.nodes[only])


def test_a_member_that_has_answered_is_not_asked_under_its_own_address_too() -> None:
    """As from outside of the containers that the nodes run in: their names mean nothing there."""
    client = Reached(
        ("http://127.0.0.1:1", "http://127.0.0.1:2"), {"http://127.0.0.1:1": "n1", "http://127.0.0.1:2": "n2"}
    )
    discovered = asyncio.run(AdminClient(client).discover())  # type: ignore[arg-type]

    assert client.asked == ["http://127.0.0.1:1", "http://127.0.0.1:2", "http://n3:7001"]
    assert [status.overview.node for status in discovered.statuses] == ["n1", "n2"]
    assert [failure.address for failure in discovered.failures] == ["http://n3:7001"]
