"""Tests early replies with seven replicas, where the primary and three near witnesses are a majority."""

import pytest

from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.messages.replication import Accept, AcceptMany
from tests.support.in_process_cluster import Delivery, form_cluster

NEAR = (0, 1, 2)


@pytest.mark.parametrize("missing", [None, *NEAR])
async def test_write_succeeds_early_only_if_every_witness_has_it(monkeypatch, missing):
    cluster = await form_cluster(7, replicas=7)
    key = b"key"
    primary = cluster.primary_of(key)
    near = [node_id for node_id in range(7) if node_id != primary][: len(NEAR)]
    coordinator = near[0]
    assert isinstance(await cluster.put(coordinator, key, b"old", needed=7), WriteOk)
    distances = cluster.nodes[coordinator].peer_health.distances
    monkeypatch.setattr(distances, "record", lambda *_: None)
    distances.far.update({node_id: 0.08 for node_id in range(7) if node_id not in near})
    for node_id in set(range(7)) - {primary}:  # The primary never learns the outcome.
        is_reached = node_id in near and (missing is None or node_id != near[missing])
        delivery = Delivery.REPLY_LOST if is_reached else Delivery.SILENT
        cluster.network.add_rule(delivery, Accept, AcceptMany, source=primary, target=node_id, reply_delay_s=60.0)
    outcome = await cluster.put(coordinator, key, b"new", timeout_s=1.0)
    assert isinstance(outcome, WriteOk) is (missing is None)
