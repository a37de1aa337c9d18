"""Tests `max-staleness` through HTTP, the Python client and the command line."""

import json
import subprocess
from datetime import timedelta

import pytest

import kvstore
from tests.support.cluster_harness import ClusterHarness, clean_environment, kvstore_command, wait_until
from tests.support.http_client import clients_for, until_ok
from tests.support.tokens import ROOT_TOKEN, call_with_token

JSON = {"Content-Type": "application/json"}


def batch_of(*operations: dict) -> bytes:
    return json.dumps({"operations": operations}).encode()


def gets(*keys: str) -> bytes:
    return batch_of(*({"op": "get", "key": key} for key in keys))


def test_get_head_and_batch_give_the_proven_age(clients):
    n1 = clients["n1"]
    old = n1.put("age", b"old").version
    first = until_ok(lambda: n1.call("GET", "/v1/kv/age?max-staleness=1h"))
    assert (first.body, first.receipt["consistency"], first.receipt["age"]) == (b"old", "bounded", "0.000")
    assert first.headers["cache-control"] == "no-cache"
    assert n1.call("GET", "/v1/kv/age/absent?max-staleness=1h").receipt["age"] == "0.000"
    new = clients["n2"].put("age", b"new").version
    clients["n2"].put("age/absent", b"new")

    head = n1.call("HEAD", "/v1/kv/age?max-staleness=1h")
    assert head.version == old
    assert float(head.receipt["age"]) > 0
    batch = n1.call("POST", "/v1/batch?max-staleness=1h", gets("age", "age/absent"), JSON)
    assert [(each["status"], each.get("version")) for each in batch.json()["results"]] == [(200, old), (404, None)]
    assert float(batch.receipt["age"]) >= float(head.receipt["age"])
    assert n1.call("GET", f"/v1/kv/age?max-staleness=1h&at-least={new}").body == b"new"
    assert n1.call("GET", "/v1/kv/age/absent?max-staleness=0s").body == b"new"
    assert b'kvstore_bounded_reads_total{source="memory"}' in n1.call("GET", "/metrics").body


@pytest.mark.parametrize(
    "query", ["", "2", "-1s", "1.5s", "2d", "1s&consistency=weak", "1s&consistency=strong", "1s&r=all"]
)
def test_bad_or_contradicted_bound_is_refused(clients, query):
    for response in (
        clients["n1"].call("GET", f"/v1/kv/k?max-staleness={query}"),
        clients["n1"].call("POST", f"/v1/batch?max-staleness={query}", gets("k"), JSON),
    ):
        assert (response.status, response.json()["parameter"]) == (400, "max-staleness")


def test_bound_is_refused_with_a_fence_a_write_or_an_idempotency_key(clients):
    n1, path = clients["n1"], "/v1/batch?max-staleness=1s"
    assert n1.call("GET", "/v1/kv/k?max-staleness=1s", headers={"KV-Fence": "lock=1"}).status == 400
    fenced = n1.call("POST", path, batch_of({"op": "get", "key": "k", "fence": "lock=1"}), JSON)
    assert fenced.json()["results"][0]["parameter"] == "max-staleness"
    assert n1.call("POST", path, gets("k"), JSON | {"Idempotency-Key": "once"}).status == 400
    assert n1.call("POST", path, batch_of({"op": "put", "key": "refused", "value": "v"}), JSON).status == 400
    assert n1.get("refused").status == 404


def test_python_bound_replaces_the_level_of_the_client_and_keeps_a_session(cluster3):
    with kvstore.connect([cluster3.url("n1")], consistency="weak") as root:
        client = root.namespace("python/")
        client.put("k", "1", consistency="strong")
        assert client.get("k", max_staleness=timedelta(hours=1)).receipt.level == "bounded"
        session = client.session()
        session.put("k", "2", consistency="strong")
        assert client.get_json("k", max_staleness=3600) == 1
        assert client.get_many(["k", "absent"], max_staleness="1h")["k"].receipt.age > 0
        assert session.get("k", max_staleness=3600).text == "2"


@pytest.mark.extended
def test_command_line_bound_replaces_the_level_of_the_environment(cluster3, clients):
    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = kvstore_command("--endpoints", cluster3.url("n1"), *arguments, "cli", "--max-staleness", "1h")
        environment = clean_environment(KVSTORE_CONSISTENCY="weak")
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=60)

    clients["n1"].put("cli", b"v")
    found = run("get", "--receipt")
    assert found.stdout == "v"
    assert "consistency=bounded" in found.stderr
    clients["n1"].delete("cli")
    assert run("exists").returncode == 0
    assert "cannot be combined with `consistency`" in run("get", "--consistency", "weak").stderr


@pytest.mark.extended
def test_node_with_no_replica_serves_a_batch_without_its_peers(tmp_path):
    with ClusterHarness(tmp_path, 4) as cluster, clients_for(cluster) as clients:
        n1 = clients["n1"]
        key = next(key for key in map(str, range(100)) if "n1" not in n1.replicas(key))
        until_ok(lambda: n1.put(key, b"v" * 100_000))
        until_ok(lambda: n1.call("GET", f"/v1/kv/{key}?max-staleness=2s"))
        for name in cluster.others("n1"):
            cluster.pause(name)
        response = n1.call("POST", "/v1/batch?max-staleness=2s&timeout=60s", gets(key), JSON)
        assert len(response.json()["results"][0]["value"]) == 100_000
        cluster.kill(*cluster.others("n1"))


@pytest.mark.extended
def test_lone_node_serves_an_offline_token_from_memory(tmp_path):
    (tmp_path / "root").write_text(ROOT_TOKEN)
    with (
        ClusterHarness(tmp_path, flags=["--root-token-file", str(tmp_path / "root")]) as cluster,
        clients_for(cluster) as clients,
    ):
        created = call_with_token(
            cluster, "n1", ROOT_TOKEN, "POST", "/v1/tokens", name="site", allow=["read:", "write:"], offline="24h"
        )
        n1, headers = clients["n1"], {"Authorization": f"Bearer {created.json()['token']}"}
        until_ok(lambda: n1.put("k", b"v", headers))
        until_ok(lambda: n1.call("GET", "/v1/kv/k?max-staleness=1h", headers=headers))
        cluster.kill("n2", "n3")
        wait_until(lambda: "tokens" in (cluster.unready_reason("n1") or ""), "the token table to expire")
        assert n1.call("GET", "/v1/kv/k?max-staleness=1h", headers=headers).body == b"v"
        assert n1.call("POST", "/v1/batch?max-staleness=1h", gets("k"), headers | JSON).json()["results"][0]["value"]
        assert n1.call("GET", "/v1/kv/k?max-staleness=1s", headers=headers).code == "quorum-unavailable"
