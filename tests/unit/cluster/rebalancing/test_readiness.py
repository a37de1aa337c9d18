"""Tests of the messages that say what a membership change is waiting for."""

from kvstore.cluster.membership import epochs
from kvstore.cluster.membership.steps import Join
from kvstore.cluster.rebalancing.readiness import blockers
from tests.unit.cluster.rebalancing.test_plans import WAITING_NODES, cluster


def test_missing_report_blocks_a_change_but_only_a_member_that_is_down_gets_advice_to_abort() -> None:
    topology = epochs.begin_change(cluster(3), [Join("new")], WAITING_NODES, ())
    *_, while_connecting = blockers(topology, {})
    assert while_connecting == "new: it has not reported its progress yet"
    *_, when_down = blockers(topology, {}, [topology.by_name["new"].node_id])
    assert "kvstore cluster abort" in when_down
