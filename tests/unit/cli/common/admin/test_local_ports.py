"""Tests of the limits on the size and the base port of a local cluster."""

from kvstore.cli.common.admin.local_ports import BASE_PORT_MAX
from kvstore.tools.local.cluster import Layout


def test_largest_cluster_at_the_highest_base_port_has_valid_distinct_ports() -> None:
    layout = Layout(nodes=16, base_port=BASE_PORT_MAX)
    assert len(set(layout.ports())) == 2 * 16
    assert max(layout.ports()) <= 65_535
