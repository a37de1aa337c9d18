"""Mixes the gateway with gateways and nodes of the last release that has no snapshot listings."""

from __future__ import annotations

import os
import subprocess
import sys
from math import inf

import pytest

import kvstore
from kvstore.tools.local.node_process import die_with_parent_hook
from tests.e2e.cluster.mixed_cluster import MixedCluster, unpack_release
from tests.support.cluster_harness import ClusterHarness
from tests.support.consul_gateway import GatewayProcess
from tests.support.relay import Relay

pytestmark = pytest.mark.extended
BEFORE_SNAPSHOTS = "c600f83"


class OldGateway(GatewayProcess):
    """Runs the source that PYTHONPATH names."""

    def _start(self, arguments, environment, stdin, log):
        command = [sys.executable, "-P", "-m", "kvstore", *arguments]
        hook = die_with_parent_hook(os.getpid())
        return subprocess.Popen(command, env=environment, stdin=stdin, stdout=log, stderr=log, preexec_fn=hook)  # noqa: PLW1509


def move(gateway, old, new):
    gateway.put("txn", [{"KV": {"Verb": "delete", "Key": old}}, {"KV": {"Verb": "set", "Key": new}}])


def test_an_old_gateway_notices_transactions_that_hide_a_key_from_both_of_its_listings(tmp_path):
    source = str(unpack_release(BEFORE_SNAPSHOTS, tmp_path))
    moves = [("app/a", "app/z"), ("app/z", "app/a")] * 2

    def move_to_the_other_page(request: bytes) -> bool:
        if moves and request.startswith(b"GET /v1/kv?") and b"prefix=app" in request:
            assert (b"after=" in request) == (moves[0][0] == "app/z")
            move(new, *moves.pop(0))
        return False

    with (
        ClusterHarness(tmp_path / "cluster", 1, replicas=1) as cluster,
        Relay(cluster.url("n1")) as relay,
        GatewayProcess(cluster.endpoints) as new,
        OldGateway([relay.address], PYTHONPATH=source) as old,
        kvstore.connect(cluster.endpoints, timeout=60) as client,
    ):
        relay.fail_after(move_to_the_other_page, times=inf)
        keys = ["app/a", *(f"app/m{number:03}" for number in range(120))]
        client.put_many(dict.fromkeys(keys, ""))
        assert old.get("kv/app/?keys").json() == keys
        assert not moves

        client.put("_consul/pauses/of-an-old-gateway", "app/")
        assert new.put("kv/app/a", b"not paused") is True
        assert new.get("kv/?keys").json() == keys


def test_listings_work_at_every_step_of_an_upgrade_of_the_nodes(tmp_path):
    with (
        MixedCluster(tmp_path, unpack_release(BEFORE_SNAPSHOTS, tmp_path), "kvstore") as cluster,
        GatewayProcess(cluster.endpoints) as gateway,
    ):
        gateway.put("kv/app/start")
        assert gateway.get("kv/app/?keys").json() == ["app/start"]
        for previous, name in zip(["start", *cluster.names], cluster.names, strict=False):
            cluster.switch_release(name)
            move(gateway, f"app/{previous}", f"app/{name}")
            assert [entry["Key"] for entry in gateway.get("kv/app/?recurse").json()] == [f"app/{name}"]
