"""Tests that a rolling restart causes no client errors, because a node announces its shutdown and then drains."""

import pytest

from tests.support.cluster_harness import ClusterHarness
from tests.support.steady_load import SteadyLoad


@pytest.mark.extended
@pytest.mark.alone
def test_rolling_restart_causes_no_client_errors(cluster3: ClusterHarness) -> None:
    load = SteadyLoad(cluster3)
    with load.running():
        for name in cluster3.names:
            assert cluster3.terminate(name) == 0
            load.wait_for_steps()
            cluster3.restart(name)
    assert load.errors == []
    load.assert_nothing_is_lost()
