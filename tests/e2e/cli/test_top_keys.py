"""`kvstore top --keys` on a cluster with access tokens."""

import json
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import cluster_with_tokens, create_token
from tests.support.http_client import Client, kv_path
from tests.support.tokens import ROOT_TOKEN


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    with cluster_with_tokens(tmp_path_factory.mktemp("top-keys")) as nodes:
        wait_until(
            lambda: send(nodes, "n1", "GET", "/v1/stats/keys").status == 200, "n1 to learn the members' releases"
        )
        yield nodes


def send(cluster: ClusterHarness, node: str, method: str, path: str, body: Any = None, token: str = ROOT_TOKEN) -> Any:
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    with closing(Client(cluster.http_address(node))) as client:
        return client.call(method, path, None if body is None else json.dumps(body).encode(), headers)


def top(cluster: ClusterHarness, token: str, *options: str) -> Any:
    result = Cli([cluster.url("n1")])("top", "--keys", *options, KVSTORE_TOKEN=token)
    assert result.code == 0, result.err
    return result


def rates(names: list[dict[str, Any]]) -> list[tuple[Any, ...]]:
    return [(hot["kind"], hot["name"], hot["reads_per_s"], hot["writes_per_s"]) for hot in names]


def test_every_way_to_reach_a_key_counts_at_every_member(cluster: ClusterHarness) -> None:
    token = create_token(cluster, "shop", "read:shop/", "lock:shop/")
    get, put = {"op": "get", "key": "shop/hot"}, {"op": "put", "key": "shop/hot", "value": "1"}
    requests = [
        ("n1", "PUT", "/v1/kv/shop/hot", 1),
        ("n2", "GET", "/v1/kv/shop/hot"),
        ("n3", "POST", "/v1/incr/shop/hot"),
        ("n2", "POST", "/v1/calls", [["GET", "/v1/kv/shop/hot", {}, ""]] * 2),
        ("n3", "POST", "/v1/batch", {"operations": [get, get, put]}),
        ("n2", "POST", "/v1/txn", {"compare": [{"key": "shop/hot", "exists": True}], "operations": [put]}),
        ("n3", "POST", "/v1/locks/shop/hot", {"owner": "me", "ttl": "10s"}),
        ("n2", "PUT", "/v1/kv/other/secret", 1),
    ]
    for request in requests:
        assert send(cluster, *request).status in (200, 201), request
    assert send(cluster, "n1", "PUT", "/v1/kv/shop/denied", 1, token).status == 403
    report = top(cluster, token, "-o", "json").json()
    assert rates(report["keys"]) == [("key", "shop/hot", 0.6, 0.4), ("lock", "shop/hot", 0, 0.1)]
    assert rates(report["prefixes"]) == [("key", "shop/", 0.6, 0.4), ("lock", "shop/", 0, 0.1)]
    assert report["missing"] == []
    assert b"other/secret" in top(cluster, ROOT_TOKEN).out
    assert b"other/" not in send(cluster, "n2", "GET", "/metrics").body
    assert "other/secret" not in cluster.logs()


def test_unknown_route_is_not_reported_as_a_missing_key(cluster: ClusterHarness) -> None:
    result = Cli([cluster.url("n1", "/nowhere")])("get", "a", "-o", "json", KVSTORE_TOKEN=ROOT_TOKEN)
    assert json.loads(result.err)["code"] == "unsupported"


def test_names_stay_text_and_a_missing_member_is_named(cluster: ClusterHarness) -> None:
    token = create_token(cluster, "odd", "read:odd/")
    cluster.kill("n3")
    assert send(cluster, "n1", "GET", kv_path("odd/[red]\u202e\x9b2J")).status == 404
    out = top(cluster, token).out.decode()
    assert r"odd/[red]\u202e\x9b2J" in out
    assert "No report from n3" in out
