"""Clusters start from the data directories of every release, and have lost nothing."""

import operator
from base64 import b64encode
from dataclasses import replace
from itertools import cycle
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from tests.contracts.released.commands import command_line_facts
from tests.contracts.released.contents import (
    assert_includes,
    assert_policies_set_the_consistency,
    assert_rate_is_limited,
    assert_renewals_use_no_quota,
    assert_same_keys,
    assert_same_policies_and_histories,
    assert_same_quotas_and_fence_floor,
    assert_same_votes_fences_and_tokens,
    bearer,
    compare_with_mirror,
    list_node,
    missing_writes,
)
from tests.contracts.released.facts import command_facts, metric_facts, openapi_facts, response_facts
from tests.contracts.released.http_requests import http_facts
from tests.contracts.released.pins import Facts, assert_pinned_facts_hold
from tests.contracts.released.sample import TIMEOUT, Node, Sample, run_ok
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import wait_until
from tests.support.tiers import quick_first

pytestmark = pytest.mark.cluster

DAY_S = 86_400
LOSS_TRACES = ("kvstore.db-commits", "has_commit_count", "log-in-doubt", "log_in_doubt", "journal_entries")
"""The files and metadata entries that can show that a node has lost its latest commits."""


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


@pytest.mark.parametrize(
    "commit", quick_first(1, ["948b689", "5c0f149", "ac93259", "d637f23", "f5cd2a7", "32bb0d1", "c600f83", "4ccdb3c"])
)
def test_cluster_keeps_its_members_keys_locks_tokens_and_idempotency_records(open_sample, commit):
    """In 4ccdb3c, the membership has changed, one node was killed, and one missed the last writes.

    In c600f83, one of two nodes was killed before it flushed its journals. Each key has only one replica, so the other
    node cannot hide a loss.

    In 32bb0d1, one of three nodes was killed while it had weak writes that were waiting for the other two.

    In f5cd2a7, the killed node had weak increments and appends in its outbox. One of them was already applied, and only
    a marker keeps it from counting twice.

    In d637f23, the cluster also has quotas and rotated tokens, is promoted, and has forgotten a lock.

    In ac93259, the nodes have commit counts. One was killed, and another has missed the last writes.

    In 5c0f149, the nodes have stored a policy lease. One was killed while it had waiting weak writes.

    In 948b689, policies set the consistency, a key was erased, and a token was rotated after its write. The request log
    has a write with a UUID.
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

    wait_until(lambda: not missing_writes(last, expected.get("waiting", {}), "strong"), "the waiting writes")
    entries = assert_same_keys(expected["keys"], lambda: list_node(last), operator.eq)
    for node, entry in zip(cycle(nodes), entries):  # A listing finds a key in any partition, but a read does not.
        read = node.call("GET", f"/v1/kv/{quote(entry['key'])}?{TIMEOUT}")
        assert (read.status, read.headers.get("etag")) == (200, f'"{entry["version"]}"'), entry["key"]
    cart = last.call("GET", f"/v1/kv/cart?consistency=weak&{TIMEOUT}", None, {"KV-Session": expected["KV-Session"]})
    assert (cart.status, cart.body) == (200, b"a pear")

    for request, original in expected["repeatable"]:
        retried = last.call(*request)
        if commit == "4ccdb3c":  # Its records have no fingerprint that can be compared.
            assert (retried.code, retried.json()["outcome"]) == ("idempotency-key-reused", "unknown")
            continue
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

    if "recorded" in sample.expected:
        assert_same_policies_and_histories(last, sample.expected["recorded"])
    if commit == "948b689":
        assert_policies_set_the_consistency(last)
        assert_erasure_is_remembered(last, sample.expected)
    if commit == "ac93259":
        assert_renewals_use_no_quota(last)
        for hashes, result in sample.expected["comparisons"]:
            found = compare_with_mirror(last, "flags/", hashes).json()
            assert_includes(found, {"ranges": None} | result)
    if commit == "d637f23":
        assert_same_quotas_and_fence_floor(last, sample.expected)
        assert_promotion_stops_copies(last, sample.expected)
    if commit == "f5cd2a7":
        assert_copies_recognise_their_sources(last, sample.expected["copies"])
    if "importer" in sample.expected["tokens"]:
        rejection = assert_rate_is_limited(last, sample.expected["tokens"]["importer"])
        paths = ("/v1/stats/tokens", f"/v1/history/config/deleted?{TIMEOUT}")
        facts = {f"GET {path}": response_facts(last.call("GET", path)) for path in paths}
        facts["GET /v1/kv/app/name (above the rate)"] = response_facts(rejection)
        facts |= {name: each for name, each in metric_facts(last.call("GET", "/metrics")).items() if "_token_" in name}
        assert_pinned_facts_hold("rates and history", facts)


@pytest.mark.extended
def test_node_without_quorum_keeps_its_offline_tokens_policies_and_waiting_writes(open_sample):
    sample = open_sample("32bb0d1")
    cluster, tokens = sample.expected["cluster"], sample.expected["tokens"]
    node = sample.start_without_quorum("n1", cluster["flags"]["n1"], cluster["peer_ports"])
    wait_until(lambda: node.call("GET", "/readyz/weak").status == 200, "the node to be ready for weak requests")

    till = replace(node, token=tokens["till"]["secret"])
    assert missing_writes(till, cluster["waiting"], "weak") == []
    fields = ("name", "allow", "offline", "rate")
    assert_includes(till.json("GET", "/v1/whoami"), {field: tokens["till"]["listed"][field] for field in fields})
    facts = {}
    for case, token, method, key, body, status in (
        ("the offline time is over", "brief", "GET", "app/name", None, 503),
        ("no offline time", "deploy", "GET", "app/name", None, 503),
        ("with history", "till", "PUT", "config/app", b"late", 400),
        ("above the policy's limit", "till", "PUT", "small/a", bytes(17), 413),
        ("within the policy's limit", "till", "PUT", "small/a", bytes(16), 200),
    ):
        response = node.call(method, f"/v1/kv/{key}?consistency=weak", body, bearer(tokens[token]))
        assert response.status == status, case
        facts[f"{method} /v1/kv/{key}?consistency=weak ({case})"] = response_facts(response)
    assert_pinned_facts_hold("offline", facts)


@pytest.mark.extended
def test_node_without_quorum_includes_its_outbox_in_weak_reads(open_sample):
    sample = open_sample("f5cd2a7")
    cluster = sample.expected["cluster"]
    node = sample.start_without_quorum("n1", cluster["flags"]["n1"], cluster["peer_ports"])

    assert missing_writes(node, cluster["waiting"], "weak") == []
    read = node.call("GET", f"/v1/kv/count/new?consistency=weak&{TIMEOUT}")
    incremented = node.call("POST", f"/v1/incr/count/applied?consistency=weak&{TIMEOUT}")
    assert incremented.json()["value"] == int(cluster["waiting"]["count/applied"]) + 1
    facts = {
        "GET /v1/kv/count/new?consistency=weak": response_facts(read),
        "POST /v1/incr/count/applied?consistency=weak": response_facts(incremented),
    }
    assert_pinned_facts_hold("estimates", facts)


@pytest.mark.extended
def test_survivors_use_their_stored_tokens_and_know_the_member_that_is_down(open_sample):
    """n1 stays down. It is one of the two replicas of the tokens, so only the members' stored copies can be read."""
    sample = open_sample("948b689")
    cluster, tokens = sample.expected["cluster"], sample.expected["tokens"]
    sample.reserve_ports()
    nodes = [sample.start_member(name) for name in ("n2", "n3")]
    wait_until(lambda: all(node.serves("/v1/kv/cart?consistency=weak") for node in nodes), "weak reads")

    for node in nodes:
        path = f"/v1/kv/app/name?consistency=weak&{TIMEOUT}"
        assert [node.call("GET", path, None, bearer(tokens[name])).status for name in ("shop", "revoked")] == [200, 401]
        (down,) = (member for member in node.json("GET", "/v1/cluster")["members"] if member["name"] == "n1")
        assert (down["last_http"], down["protocol"]) == (cluster["last_http"]["n1"], 22)
    # Without the key names in the session, this listing would need all replicas.
    page = nodes[0].call("GET", "/v1/kv?prefix=shop/&consistency=weak", None, {"KV-Session": cluster["KV-Session"]})
    assert [entry["key"] for entry in page.json()["keys"]] == ["shop/tea"]


@pytest.mark.parametrize("trace", quick_first(1, LOSS_TRACES))
def test_node_that_has_lost_a_write_does_not_vote(open_sample, trace):
    """n2 has missed the write that n1 has lost, so their quorum would return the value before it."""
    first, second = start_after_loss(open_sample("ac93259"), trace)
    for node in (second, first):
        assert node.call("GET", "/v1/kv/order?timeout=1s").status == 503


@pytest.mark.extended
@pytest.mark.parametrize("trace", LOSS_TRACES)
def test_node_that_has_lost_a_write_recovers_it(open_sample, trace):
    sample = open_sample("ac93259")
    first, _ = start_after_loss(sample, trace)
    third = sample.start_member("n3")
    wait_until(first.is_ready, "the node to recover")
    third.process.kill()
    assert_same_keys(sample.expected["cluster"]["keys"], lambda: list_node(first), operator.eq)


def test_new_node_that_has_heard_of_a_cluster_does_not_found_another(open_sample):
    """n4 and n5 are a majority of their member list. n1, which has told n4 of its cluster, is down."""
    sample = open_sample("5c0f149")
    sample.reserve_ports()
    nodes = [sample.start_node(name, *flags) for name, flags in sample.expected["newcomers"].items()]
    assert [node.call("PUT", "/v1/kv/a?timeout=2s", b"").status for node in nodes] == [503, 503]


def test_stored_agreed_time_keeps_a_key_expired_while_a_clock_is_behind(open_sample):
    """Two nodes disagree on the time. Only the time of their last agreement shows which clock is wrong."""
    sample = open_sample("ac93259")
    sample.reserve_ports()
    nodes = [sample.start_member("n3", clock_ahead_s=2 * DAY_S), sample.start_member("n1", clock_ahead_s=-DAY_S)]
    wait_until(lambda: all(node.serves("/v1/kv/order") for node in nodes), "the nodes to form a quorum")
    assert [node.call("GET", f"/v1/kv/expiring/in%20a%20day?{TIMEOUT}").status for node in nodes] == [404, 404]


def start_after_loss(sample: Sample, trace: str) -> tuple[Node, Node]:
    """Start n2, and n1 on the directory in which only `trace` shows the loss. Wait until they are connected."""
    sample.reserve_ports()
    nodes = sample.start_member("n1", "--data", f"data/losses/{trace}"), sample.start_member("n2")

    def is_connected(node: Node) -> bool:
        return any(member["state"] == "alive" for member in node.call("GET", "/v1/cluster").json().get("members", ()))

    wait_until(lambda: all(map(is_connected, nodes)), "the nodes to connect")
    return nodes


def assert_erasure_is_remembered(node: Node, expected: dict[str, Any]) -> None:
    """The key secret/db has no policy, so only the list of erasures knows of it."""
    changes = node.json("GET", f"/v1/changes?prefix=secret/&since={expected['before the erasures']}&{TIMEOUT}")
    assert [gap["key"] for gap in changes["gaps"] if gap["reason"] == "erased"] == ["secret/db"]
    assert node.call(*expected["swap"]).code == "result-erased"


def assert_copies_recognise_their_sources(node: Node, expected: dict[str, Any]) -> None:
    """Assert that a copy continues from the source that has its mark, and stops at any other."""

    def copy(source: str, target: str, prefix: str, *flags: str) -> int:
        return Cli([])("copy", source, target, "--prefix", prefix, "--delete", *flags, KVSTORE_TOKEN=node.token).code

    assert_includes(node.json("GET", f"/v1/copy-marks?{TIMEOUT}")["marks"], expected["marks"])
    assert copy(node.url, "data/standby.db", "app/") == 0
    assert copy(node.url, "data/lost.db", "app/") == 4
    assert copy(node.url, "data/lost.db", "app/", expected["accept"]) == 0

    path, stored = f"/v1/copy-sources?prefix=copied/&{TIMEOUT}", expected["record"]
    assert node.json("GET", path)["records"] == {stored["copy_id"]: stored["record"]}
    run_ok("--file", "data/other.db", "put", "outside-the-prefix", "")
    for file, code in (("data/other.db", 4), ("data/embedded.db", 0)):
        # A record identifies a file by its absolute path, for which the sample has the placeholder FILE.
        node.json("PUT", path, stored | {"record": stored["record"].replace("FILE", str(Path(file).resolve()))})
        assert copy(file, node.url, "copied/") == code, file


def assert_promotion_stops_copies(node: Node, expected: dict[str, Any]) -> None:
    shop = replace(node, token=expected["tokens"]["shop"]["secret"])
    assert_includes(shop.json("GET", f"/v1/copy-marks?{TIMEOUT}"), expected["copies"])
    run_ok("copy", node.url, "data/standby.db", "--prefix", "app/", "--delete", KVSTORE_TOKEN=shop.token)
    assert Cli([])("copy", "data/standby.db", node.url, "--prefix", "app/", KVSTORE_TOKEN=node.token).code == 4


def facts_without_quorum(survivor: Node, *others: Node) -> Facts:
    for node in others:
        node.process.kill()
    wait_until(lambda: survivor.call("GET", "/readyz").status == 503, "the node to lose its quorum")
    cli = Cli([survivor.url])
    health = survivor.call("GET", "/v1/cluster/health")
    eventual = "/v1/kv/t/a?consistency=eventual"
    return {
        "GET /readyz (no quorum)": response_facts(survivor.call("GET", "/readyz")),
        "GET /v1/cluster/health (no quorum)": response_facts(health, varies=True, depth=1),
        "PUT /v1/kv/t/a (no quorum)": response_facts(survivor.call("PUT", "/v1/kv/t/a", b"")),
        f"PUT {eventual} (no quorum)": response_facts(survivor.call("PUT", f"{eventual}&{TIMEOUT}", b"")),
        "kvstore put c/a late (no quorum)": command_facts(cli("put", "c/a", "late", "--timeout", "2s")),
        "kvstore health (no quorum)": command_facts(cli("health")),
    }
