"""Tests of the warnings and summaries that `kvstore status` prints."""

from __future__ import annotations

from typing import Any

from kvstore.cli.commands.status import describe_sync, mixed_version_warnings, purge_warnings
from kvstore.cli.common.admin.client import NodeStatus
from kvstore.cli.common.admin.overview import ClusterOverview, ConvergenceOverview, MemberOverview
from tests.unit.cli.overviews import overview_json


def status(name: str, **fields: Any) -> NodeStatus:
    return NodeStatus(f"http://{name}", ClusterOverview.from_json(overview_json(name, **fields)))


def test_purge_warning_names_the_members_that_block_the_purge() -> None:
    held_back = status("n1", convergence={"purge_held_back_by": ["n3 is away", "n4 differs"]})
    assert list(purge_warnings([held_back, status("n2", convergence={"purge_held_back_by": []})])) == [
        "n1 cannot purge old tombstones: n3 is away; n4 differs"
    ]


def test_node_without_convergence_data_causes_no_warning() -> None:
    assert list(purge_warnings([status("n2")])) == []


def test_mixed_version_warning_names_the_members_to_upgrade() -> None:
    members = [MemberOverview(f"n{i}", i, "alive", protocol=protocol) for i, protocol in enumerate((5, None, 4), 1)]
    assert "but not n3 (4);" in next(mixed_version_warnings(members))
    assert list(mixed_version_warnings(members[:2])) == []


def test_partitions_that_were_never_compared_are_not_shown_as_out_of_sync() -> None:
    assert describe_sync(ConvergenceOverview(partitions_unchecked=64)) == "not compared yet"
    partly = ConvergenceOverview(partitions_in_sync=60, partitions_differing=1, partitions_unchecked=3)
    assert describe_sync(partly) == "60 of 64, 1 differ, 3 not compared yet"
    assert describe_sync(ConvergenceOverview(partitions_in_sync=64)) == "64 of 64"
