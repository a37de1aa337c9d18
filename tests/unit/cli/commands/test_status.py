"""Tests of the warnings that `kvstore status` prints."""

from __future__ import annotations

from typing import Any

from kvstore.cli.commands.status import mixed_version_warnings, purge_warnings
from kvstore.cli.common.admin_client import NodeStatus
from kvstore.cli.common.cluster_overview import ClusterOverview, MemberOverview
from tests.unit.cli.overviews import overview_json


def status(name: str, **fields: Any) -> NodeStatus:
    return NodeStatus(f"http://{name}", ClusterOverview.from_json(overview_json(name, **fields)))


def test_purge_warning_names_the_members_that_block_the_purge() -> None:
    held_back = status("n1", convergence={"purge_held_back_by": ["n3 is away", "n4 differs"]})
    assert purge_warnings([held_back, status("n2", convergence={"purge_held_back_by": []})]) == [
        "n1 cannot purge old tombstones: n3 is away; n4 differs"
    ]


def test_node_without_convergence_data_causes_no_warning() -> None:
    assert purge_warnings([status("n2")]) == []


def test_mixed_version_warning_names_the_members_to_upgrade() -> None:
    members = [MemberOverview(f"n{i}", i, "alive", protocol=protocol) for i, protocol in enumerate((5, None, 4), 1)]
    assert "but not n3 (4);" in mixed_version_warnings(members)[0]
    assert mixed_version_warnings(members[:2]) == []
