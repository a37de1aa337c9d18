"""Clusters start from the data directories of every release, and have lost nothing."""

from __future__ import annotations

import operator
from base64 import b64encode
from itertools import cycle
from urllib.parse import quote

import pytest

from tests.contracts.released.commands import command_line_facts
from tests.contracts.released.contents import (
    assert_includes,
    assert_same_keys,
    assert_same_votes_fences_and_tokens,
    list_node,
)
from tests.contracts.released.facts import command_facts, metric_facts, openapi_facts, response_facts
from tests.contracts.released.http_requests import http_facts
from tests.contracts.released.pins import Facts, assert_pinned_facts_hold
from tests.contracts.released.sample import TIMEOUT, Node, run_ok
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import wait_until

pytestmark = pytest.mark.cluster


def test_cluster_of_the_first_release_keeps_its_data_and_serves_every_released_interface(open_sample):
    """One of the three nodes was killed. The later steps use the keys and the metrics of the earlier ones."""
    sample = open_sample("4faefa2")
    expected = sample.expected
    peer_ports = [peer for _, peer in expected["ports"]]
    flags = {
        f"n{number}": ["--data", f"data/n{number}", "--peer", f"127.0.0.1:{port}", "--members", expected["members"]]
        for number, port in enumerate(peer_ports, 1)
    }
    nodes = sample.start_cluster(flags, peer_ports)

    for node, (key, stored) in zip(cycle(nodes), expected["cluster"].items()):
        response = node.call("GET", f"/v1/kv/{key}?consistency=strong&{TIMEOUT}")
        assert response.status == stored["status"], key
        if response.status == 200:
            found = (response.headers["etag"], response.headers.get("content-type"), b64encode(response.body).decode())
            assert found == (stored["etag"], stored["type"], stored["value"]), key
    fences = expected["fences"]
    stale_fence = {"KV-Fence": f"{fences['lock']}={fences['refused']}"}
    assert nodes[0].call("PUT", f"/v1/kv/{fences['key']}?{TIMEOUT}", b"late", stale_fence).status == 412

    facts = openapi_facts(nodes[0].json("GET", "/openapi.json"))
    facts |= http_facts(nodes[0])
    facts |= command_line_facts([node.url for node in nodes])
    facts |= metric_facts(nodes[0].call("GET", "/metrics"))
    facts |= facts_without_quorum(*nodes)
    assert_pinned_facts_hold("api", facts)


@pytest.mark.parametrize("commit", ["4ccdb3c", "c600f83"])
def test_cluster_keeps_its_members_keys_locks_tokens_and_idempotency_records(open_sample, commit):
    """In 4ccdb3c, the membership has changed, one node was killed, and one missed the last writes.

    In c600f83, one of two nodes was killed before it flushed its journals. Each key has only one replica, so the other
    node cannot hide a loss.
    """
    sample = open_sample(commit)
    expected = sample.expected["cluster"]
    checks = {f"kvstore check {name}": command_facts(run_ok("check", f"data/{name}")) for name in expected["checked"]}
    assert_pinned_facts_hold(f"check {commit}", checks)
    nodes = sample.start_cluster(expected["flags"], expected["peer_ports"], sample.root_token)
    first, *_, last = nodes

    overview = first.json("GET", "/v1/cluster")
    assert overview["cluster_id"] == expected["cluster_id"]
    assert sorted([member["name"], member["zone"]] for member in overview["members"]) == expected["members"]
    assert [each["replicas"] for each in first.json("GET", "/v1/cluster/homes")["partitions"]] == expected["homes"]

    entries = assert_same_keys(expected["keys"], lambda: list_node(last), operator.eq)
    for node, entry in zip(cycle(nodes), entries):  # A listing finds a key in any partition, but a read does not.
        read = node.call("GET", f"/v1/kv/{quote(entry['key'])}?{TIMEOUT}")
        assert (read.status, read.headers.get("etag")) == (200, f'"{entry["version"]}"'), entry["key"]
    cart = last.call("GET", f"/v1/kv/cart?consistency=weak&{TIMEOUT}", None, {"KV-Session": expected["KV-Session"]})
    assert (cart.status, cart.body) == (200, b"a pear")

    for request, original in expected["repeatable"]:
        retried = last.call(*request)
        assert_includes([retried.status, retried.json()], original)
        assert retried.headers["idempotent-replayed"] == "true"
    for request, original in expected.get("logged", ()):  # Only the key's request log knows of these writes.
        retried = last.call(*request)
        assert_includes([retried.status, retried.json()], original)

    for path, holder in expected["held"].items():
        assert_includes(first.json("GET", f"{path}?{TIMEOUT}"), holder)
    for path, token in expected["lock_tokens"]:
        assert first.call("PUT", f"{path}?{TIMEOUT}", {"token": token}).status == 200
    assert_same_votes_fences_and_tokens(first, sample.expected)


def facts_without_quorum(survivor: Node, *others: Node) -> Facts:
    for node in others:
        node.process.kill()
    wait_until(lambda: survivor.call("GET", "/readyz").status == 503, "the node to lose its quorum")
    cli = Cli([survivor.url])
    eventual = "/v1/kv/t/a?consistency=eventual"
    return {
        "GET /readyz (no quorum)": response_facts(survivor.call("GET", "/readyz")),
        "PUT /v1/kv/t/a (no quorum)": response_facts(survivor.call("PUT", "/v1/kv/t/a", b"")),
        f"PUT {eventual} (no quorum)": response_facts(survivor.call("PUT", f"{eventual}&{TIMEOUT}", b"")),
        "kvstore put c/a late (no quorum)": command_facts(cli("put", "c/a", "late", "--timeout", "2s")),
        "kvstore health (no quorum)": command_facts(cli("health")),
    }
