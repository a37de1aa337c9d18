"""What users make of an answer, and whom they ask next."""

from __future__ import annotations

import json

import pytest

from kvstore.backends.cluster.routing.route import Destination
from kvstore.backends.cluster.routing.table import RoutingTable, decode_overview
from loadtests.node_selector import AVOID_S, NodeSelector
from loadtests.responses import LoadResponse, failure_name, receipt_level_error


def refused(status: int, code: str, outcome: str, **headers: str) -> LoadResponse:
    return LoadResponse(status, headers, json.dumps({"code": code, "outcome": outcome}).encode())


@pytest.mark.parametrize(
    ("answer", "method", "name"),
    [
        (
            refused(503, "quorum-unavailable", "not-applied"),
            "PUT",
            "503 quorum-unavailable: not applied",
        ),
        (
            refused(503, "overloaded", "not-applied", **{"retry-after": "1"}),
            "PUT",
            "503 overloaded: not applied, retry later",
        ),
        (
            refused(429, "overloaded", "not-applied", **{"retry-after": "1"}),
            "PUT",
            "429 overloaded: not applied, retry later",
        ),
        (refused(504, "outcome-unknown", "unknown"), "PUT", "504 outcome-unknown: a write may have been applied"),
        (refused(504, "timeout", "none"), "GET", "504 timeout: nothing to apply"),
        (refused(500, "internal", "unknown"), "PUT", "500 internal: a write may have been applied"),
        (LoadResponse(502, {}, b"<html>"), "PUT", "502"),
        (LoadResponse(0, {}, b"", ConnectionRefusedError()), "PUT", "connection refused: nothing was sent"),
        (
            LoadResponse(0, {}, b"", ConnectionResetError()),
            "PUT",
            "connection lost or timed out: a write may have been applied",
        ),
        (LoadResponse(0, {}, b"", TimeoutError()), "GET", "connection lost or timed out"),
        (refused(412, "version-mismatch", "not-applied"), "PUT", "412 version-mismatch: not applied"),
    ],
)
def test_a_failure_says_what_it_means_for_a_write(answer: LoadResponse, method: str, name: str) -> None:
    assert failure_name(answer, method) == name


@pytest.mark.parametrize(
    ("asked", "told", "is_lower"),
    [
        ("strong", "strong", False),
        ("strong", "weak", True),
        ("strong", "eventual", True),
        ("weak", "weak", False),
        ("weak", "strong", False),
        ("weak", "eventual", True),
        ("eventual", "eventual", False),
        ("eventual", "best-effort", True),
    ],
)
def test_a_lower_level_than_asked_is_noticed(asked: str, told: str, is_lower: bool) -> None:
    receipt = f'consistency={told}, n=3, needed=2, acks=2, replicas="n1 n3", coordinator="n1", epoch=4'

    assert (receipt_level_error(LoadResponse(200, {"kv-receipt": receipt}, b""), asked) is not None) == is_lower


def test_an_answer_without_a_receipt_is_noticed() -> None:
    assert "missing" in (receipt_level_error(LoadResponse(200, {}, b""), "eventual") or "")


def test_a_version_is_the_etag_or_what_the_write_receipt_says() -> None:
    assert LoadResponse(200, {"etag": '"0a"'}, b"").version == "0a"
    assert LoadResponse(200, {}, b'{"version": "0b"}').version == "0b"
    assert LoadResponse(200, {}, b"17").version == ""


GET = ("GET", "/v1/kv/k", {})


def test_a_user_asks_its_own_node_while_that_answers_and_comes_back_to_it() -> None:
    now_s = 100.0
    nodes = NodeSelector(["a", "b", "c"], is_routing=False, now_s=lambda: now_s)

    assert nodes.default_node(4) == nodes.select(4, *GET) == "b"
    nodes.mark_failed("b")
    assert nodes.select(4, *GET) == "c"
    now_s += AVOID_S / 2
    nodes.mark_failed("c")
    assert nodes.select(4, *GET) == "a"
    nodes.mark_failed("a")
    assert nodes.select(4, *GET) == "b", "all are away, it has been for longest"
    now_s += AVOID_S / 2
    assert nodes.select(4, *GET) == "b"


def test_users_are_spread_over_the_nodes() -> None:
    nodes = NodeSelector(["a", "b", "c"], is_routing=False)

    assert [nodes.select(number, *GET) for number in range(6)] == ["a", "b", "c"] * 2


def test_a_strong_write_goes_to_its_keys_primary_until_that_fails() -> None:
    now_s = 100.0
    addresses = [f"http://n{number}:1" for number in (1, 2, 3)]
    members = [{"name": name, "zone": "", "state": "alive", "unfit": []} for name in ("n1", "n2", "n3")]
    shared = {"cluster_id": "c", "epoch": 1, "n": 3, "partitions": 64, "members": members}
    told = {node: json.dumps(shared | {"node": node[7:9]}).encode() for node in addresses}
    nodes = NodeSelector(addresses, fetch_overview=told.__getitem__, now_s=lambda: now_s)
    table = RoutingTable.from_overviews({node: decode_overview(page) for node, page in told.items()}, 0)
    assert table is not None

    def asked() -> list[str]:
        return [nodes.select(1, "PUT", f"/v1/kv/k{number}?consistency=strong", {}) for number in range(20)]

    primaries = [table.endpoint_for(Destination(b"k%d" % number, to_primary=True)) for number in range(20)]
    assert asked() == primaries
    assert set(primaries) == set(addresses)
    nodes.mark_failed(addresses[0])
    assert addresses[0] not in asked()
    now_s += AVOID_S
    assert asked() == primaries
