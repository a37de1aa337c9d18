"""Tests of hinted handoff on real nodes. No client reads a key before its hint is delivered."""

from pathlib import Path

import pytest

from tests.e2e.cluster.convergence import read_records
from tests.e2e.cluster.node_status import metric
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import JSON, Client, until_ok

KEYS = [f"hinted/{number}" for number in range(50)]


def versions(cluster: ClusterHarness, name: str) -> dict[str, str]:
    """Return the version of each key in the node's database."""
    return {key.decode(): f"{version:016x}" for key, version, _ in read_records(cluster.data(name))}


def wait_down(client: Client, *names: str) -> None:
    wait_until(lambda: {client.states()[name] for name in names} == {"down"}, f"{names} to be seen as down")


@pytest.mark.extended
def test_hints_survive_a_crash_of_their_node_and_are_delivered(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster:
        clients = {name: Client(cluster.http_address(name)) for name in cluster.names}
        for level in ("strong", "weak", "eventual"):
            receipt = clients["n1"].put(f"well/{level}", b"x", consistency=level).receipt
            assert "hinted" not in receipt
        cluster.kill("n3")
        wait_down(clients["n1"], "n3")
        written: dict[str, str] = {}
        for number, key in enumerate(KEYS):
            level = ("weak", "eventual")[number % 2]
            response = clients["n1"].put(key, b"value", consistency=level)
            assert (response.status, response.receipt["hinted"]) == (200, "1"), response
            assert "n3" not in response.replicas
            written[key] = response.version
        body = b'{"operations": [{"op": "put", "key": "hinted/batch", "value": "value"}]}'
        result = clients["n1"].call("POST", "/v1/batch?consistency=weak", body, JSON).json()["results"][0]
        assert (result["status"], result["hinted"]) == (200, 1)
        written["hinted/batch"] = result["version"]
        assert metric(clients["n1"], "kvstore_hints") == len(written)
        cluster.kill("n1")
        clients["n1"].close()
        cluster.restart("n1")
        assert metric(clients["n1"], "kvstore_hints") == len(written)
        assert metric(clients["n1"], 'kvstore_hints_waiting{peer="n3"}') == len(written)
        cluster.restart("n3")
        wait_until(lambda: written.items() <= versions(cluster, "n3").items(), "n3 to store the writes that it missed")
        wait_until(lambda: metric(clients["n1"], "kvstore_hints") == 0, "no hints left")
        assert metric(clients["n1"], "kvstore_hints_bytes") == 0
        assert metric(clients["n1"], "kvstore_hints_delivered_total") == len(written)


@pytest.mark.extended
@pytest.mark.parametrize("shutdown", ["killed", "stopped"])
def test_eventual_write_with_all_replicas_down_is_stored_as_a_hint_and_delivered(tmp_path: Path, shutdown: str) -> None:
    with ClusterHarness(tmp_path, 5) as cluster:
        clients = {name: Client(cluster.http_address(name)) for name in cluster.names}
        key = KEYS[0]
        replicas = clients["n1"].replicas(key)
        coordinator, other = cluster.others(*replicas)
        cluster.kill(*replicas)
        wait_down(clients[coordinator], *replicas)
        response = clients[coordinator].put(key, b"sole", consistency="eventual")
        assert (response.status, response.receipt["hinted"]) == (200, "1"), response
        assert (response.receipt["acks"], response.replicas) == ("1", [coordinator])
        for level, count in (("weak", 1), ("eventual", 2)):
            rejected = clients[coordinator].put(key, b"refused", consistency=level, w=count)
            assert (rejected.status, rejected.code) == (503, "quorum-unavailable"), rejected
        assert metric(clients[coordinator], "kvstore_hints_sole") == 1
        if shutdown == "killed":
            cluster.kill(coordinator)
        else:
            cluster.terminate(coordinator)
        clients[coordinator].close()
        cluster.spawn(coordinator)
        wait_until(lambda: metric(clients[coordinator], "kvstore_hints_sole") == 1, "the hint to be loaded again")
        for name in replicas:
            cluster.spawn(name)
        cluster.wait_ready()
        wait_until(lambda: metric(clients[coordinator], "kvstore_hints") == 0, "the hint to be delivered")
        assert all(versions(cluster, name)[key] == response.version for name in replicas)
        for name in (other, *replicas):
            clients[name].close()
            read = until_ok(lambda name=name: clients[name].get(key))
            assert (read.body, read.version) == (b"sole", response.version)


def test_hints_beyond_the_size_limit_are_dropped(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, flags=["--hints-bytes-max", "1MiB"]) as cluster:
        client = Client(cluster.http_address("n1"))
        cluster.kill("n3")
        wait_down(client, "n3")
        for number in range(30):
            assert client.put(f"large/{number}", bytes(100_000), consistency="weak").receipt["hinted"] == "1"
        assert metric(client, "kvstore_hints_dropped_total") == 20
        assert metric(client, "kvstore_hints") == 10
        assert (metric(client, "kvstore_hints_bytes") or 0) <= 1 << 20
