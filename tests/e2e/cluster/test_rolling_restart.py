"""SIGTERM drains: clients hear of it first, and a restart of each node in turn gives none of them an error."""

from __future__ import annotations

from tests.support.cluster_harness import ClusterHarness
from tests.support.steady_load import SteadyLoad


def test_a_restart_of_each_node_in_turn_gives_no_client_an_error(cluster3: ClusterHarness) -> None:
    load = SteadyLoad(cluster3)
    with load.running():
        for name in cluster3.names:
            assert cluster3.terminate(name) == 0
            load.wait_for_steps()
            cluster3.restart(name)
    assert load.errors == []
    load.assert_nothing_is_lost()
