"""Tests how `max-staleness` combines with policies and with a rolling upgrade."""

from tests.integration.kvstore.server.http.in_process_node import HttpNode

GET = {"operations": [{"op": "get", "key": "p/k"}]}


async def test_bound_comes_before_the_default_of_a_prefix(node: HttpNode) -> None:
    assert (await node.request("PUT", "/v1/policies?prefix=p/", json={"consistency": "eventual"})).status == 200
    for response in (
        await node.request("GET", "/v1/kv/p/k?max-staleness=1s"),
        await node.request("POST", "/v1/batch?max-staleness=1s", json=GET),
    ):
        assert "consistency=bounded" in response.headers["KV-Receipt"]
