"""Tests `r=local` and `w=local`, and what operators see of sites, on real nodes."""

import json
import subprocess

import pytest

import kvstore
from tests.support.cluster_harness import clean_environment, kvstore_command, wait_until
from tests.support.faulty_links import ProxiedCluster

EAST, WEST = ("n1", "n2", "n3"), ("n4", "n5")
LOCAL = {"consistency": "weak", "w": "local"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    zones = ["east/a", "east/b", "east/c", "west/a", "west/b"]
    with ProxiedCluster(tmp_path_factory.mktemp("sites"), 5, replicas=5, zones=zones) as started:
        yield started


@pytest.fixture
def client(cluster):
    with kvstore.connect(cluster.url("n4")) as connected:
        yield connected


def run(cluster, *arguments):
    command = kvstore_command(*arguments, "--endpoints", cluster.url("n1"))
    return subprocess.run(command, capture_output=True, text=True, env=clean_environment(), timeout=60, check=False)


def test_receipts_name_the_site(client):
    written = client.put("receipt", "1", **LOCAL).receipt
    read = client.get("receipt", consistency="eventual", r="local").receipt
    (in_batch,) = client.batch([kvstore.Put("receipt", "2")], **LOCAL)
    assert [(each.site, each.needed) for each in (written, read, in_batch.receipt)] == [("west", 2)] * 3
    assert read.replicas == WEST
    assert client.put("receipt", "3", consistency="weak", w=2).receipt.site is None


@pytest.mark.parametrize(
    ("call", "code"),
    [
        (lambda client: client.put("refused", "1", w="local"), "quorum-too-small"),
        (lambda client: client.get("refused", consistency="strong", r="local"), "quorum-too-small"),
        (lambda client: client.incr("refused", **LOCAL), "bad-parameter"),
        (lambda client: client.delete_prefix("refused", **LOCAL), "bad-parameter"),
        (lambda client: client.put("refused", "1", idempotency_key="key", **LOCAL), "bad-parameter"),
        (lambda client: client.put("needs-quorum/key", "1", **LOCAL), "quorum-too-small"),
    ],
)
def test_request_that_cannot_have_a_local_quorum_is_refused(client, call, code):
    client.set_policy("needs-quorum/", writes_need="quorum")
    with pytest.raises(kvstore.BadRequest, match="local") as refused:
        call(client)
    assert (refused.value.status, refused.value.code) == (400, code)
    assert client.get("refused", r="all") is None


def test_local_default_becomes_a_majority_for_a_strong_request(client):
    client.set_policy("default/", consistency="weak", r="local", w="local")
    assert client.put("default/key", "1").receipt.site == "west"
    created = client.put("default/new", "1", if_match=None).receipt
    assert (created.level, created.needed, created.site) == ("strong", 3, None)
    assert client.incr("default/counter") == 1
    client.remove_policy("default/")


def test_local_default_beside_other_defaults(cluster):
    with kvstore.connect(cluster.url("n4")) as west:
        west.set_policy("mixed/", consistency="weak", r="local", w="local")
        west.set_policy("mixed/two/", r=2, w=2)
        west.set_policy("mixed/safe/", writes_need="quorum")
        assert west.put("mixed/safe/key", "1").receipt.needed == 3
        puts = [kvstore.Put("mixed/key", "1"), kvstore.Put("mixed/two/key", "1")]
        assert [each.receipt.needed for each in west.batch(puts, consistency="strong")] == [3, 3]
        assert [each.receipt.needed for each in west.batch(puts)] == [5, 5]
        for prefix in ("mixed/", "mixed/two/", "mixed/safe/"):
            west.remove_policy(prefix)


def test_zone_with_a_site_can_be_staged(cluster):
    assert run(cluster, "cluster", "zone", "n1", "east/other").returncode == 0
    assert "east/other" in run(cluster, "cluster", "plan", "-o", "table").stdout
    assert run(cluster, "cluster", "abort").returncode == 0


def test_status_and_plan_say_which_sites_can_be_lost(cluster):
    def sites():
        return [
            (each["name"], each["can_be_lost"])
            for each in json.loads(run(cluster, "status", "-o", "json").stdout)["sites"]
        ]

    wait_until(lambda: sites() == [("east", False), ("west", True)], "both sites are available")
    assert "Strong requests survive the loss of west, but not of east." in run(cluster, "status", "-o", "table").stdout
    assert run(cluster, "cluster", "replicas", "east=2,west=2").returncode == 0
    plan = run(cluster, "cluster", "plan", "-o", "table").stdout
    assert run(cluster, "cluster", "abort").returncode == 0
    assert "Strong requests do not survive the loss of any site" in plan


def test_health_knows_sites_and_local_policies(cluster, client):
    def is_healthy(*options):
        return run(cluster, "health", "--cluster", *options).returncode == 0

    wait_until(lambda: is_healthy("--without-site", "west"), "west may stop")
    assert not is_healthy("--without-site", "east")
    assert is_healthy("--without", "n5")
    client.set_policy("local/", consistency="weak", w="local")
    assert [is_healthy("--without", name) for name in ("n2", "n5")] == [True, False]
    assert is_healthy("--without-site", "west")
    client.remove_policy("local/")


def test_cut_off_site_serves_local_requests_and_loses_none(cluster, client):
    client.put("cut", "strong", w="all")
    cluster.cut(EAST, WEST)
    client.put("cut", "local", **LOCAL)
    with kvstore.connect(cluster.url("n5")) as neighbour:
        assert neighbour.get("cut", consistency="weak", r="local").text == "local"

    def local_quorums():
        status = json.loads(run(cluster, "status", "-o", "json").stdout)
        return bool(status["problems"]) and [each["has_local_quorum"] for each in status["sites"]] == [True, True]

    wait_until(local_quorums, "the status shows that both sides serve local requests")
    cluster.heal()
    with kvstore.connect(cluster.url("n1")) as east:
        wait_until(lambda: east.get("cut", consistency="weak", r="local").text == "local", "east has the write")
