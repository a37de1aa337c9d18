"""Compares the keys, votes, fences, tokens and histories of a store with the expected.json of a sample."""

import time
from base64 import b64encode
from collections.abc import Callable
from typing import Any
from urllib.parse import quote

from tests.contracts.released.sample import TIMEOUT, Node, run_ok
from tests.support.cluster_harness import wait_until
from tests.support.http_client import HttpResponse

EXPIRY_TOLERANCE_S = 10
"""The precision of the expiry times in expected.json, which were computed from the TTLs in a listing."""

Entries = list[dict[str, Any]]


def list_node(node: Node) -> Entries:
    entries, after = [], ""
    while True:
        page = node.json("GET", f"/v1/kv?values=true&limit=1000&consistency=strong&{TIMEOUT}{after}")
        entries += page["keys"]
        if not page.get("next"):
            return entries
        after = "&after=" + quote(page["next"], safe="")


def list_file(path: str) -> Entries:
    return run_ok("--file", path, "list", "--values", "-o", "json").json()["keys"]


def assert_same_keys(
    expected: dict[str, list[Any]], read: Callable[[], Entries], is_valid_version: Callable[[str, str], bool]
) -> Entries:
    """Assert that `read` lists exactly the expected keys that have not expired, and return its entries.

    `expected` has the version, content type, base64 value and expiry time of each key. `is_valid_version` is called
    with the current and the expected version. The latter is empty for a key whose last change was still in an outbox.
    """
    began_s = time.time()
    entries = read()
    earliest_s, latest_s = began_s - EXPIRY_TOLERANCE_S, time.time() + EXPIRY_TOLERANCE_S
    live = {key for key, (*_, expires_s) in expected.items() if expires_s is None or expires_s > latest_s}
    assert live <= {entry["key"] for entry in entries} <= expected.keys()
    for entry in entries:
        version, content_type, value, expires_s = expected[key := entry["key"]]
        found = entry.get("value_base64") or b64encode(entry.get("value", "").encode()).decode()
        assert (entry["content_type"], found) == (content_type, value), key
        assert not version or is_valid_version(entry["version"], version), key
        if expires_s is None:
            assert entry.get("expires_in") is None, key
        else:
            assert earliest_s <= expires_s - entry["expires_in"] <= latest_s, key
    return entries


def assert_same_votes_fences_and_tokens(node: Node, expected: dict[str, Any]) -> None:
    for name, decision in expected["votes"].items():
        assert_includes(node.json("POST", f"/v1/votes/{name}?{TIMEOUT}", {"candidate": "late"}), decision)

    stale_fence, last_fence = expected["fences"]
    for key in expected["fenced"]:
        late = node.call("PUT", f"/v1/kv/{key}?{TIMEOUT}", b"late", {"KV-Fence": f"job={stale_fence}"})
        assert late.status in {400, 412}, key
    assert node.json("POST", f"/v1/locks/job?{TIMEOUT}", {"owner": "next"})["fence"] > last_fence

    listed = {token["name"]: token for token in node.json("GET", f"/v1/tokens?{TIMEOUT}")["tokens"]}
    for name, token in expected["tokens"].items():
        if "listed" in token:
            assert_includes(listed[name], token["listed"])
        header = bearer(token)
        reads = [node.call("GET", f"/v1/kv/{key}?{TIMEOUT}", None, header) for key in ("app/name", "typed/empty")]
        is_valid = token["valid_until"] is None or token["valid_until"] > time.time()
        assert [read.status for read in reads] == ([200, 403] if is_valid else [401, 401]), name


def assert_same_policies_and_histories(node: Node, expected: dict[str, Any]) -> None:
    """Assert that the policies and histories are unchanged, and that the policies apply to new writes."""
    for path, body in expected["shown"].items():
        assert_includes(node.json("GET", f"{path}?{TIMEOUT}"), body)
    _, steps = _rollback_plan(node, "config/", expected["moment"])
    assert [step[:3] for step in steps] == expected["plan"]
    for prefix, at, plan in expected.get("plans", ()):
        assert _rollback_plan(node, prefix, at) == plan, (prefix, at)

    assert node.call("PUT", f"/v1/kv/small/a?{TIMEOUT}", bytes(17)).status == 413
    written = node.json("PUT", f"/v1/kv/config/app?{TIMEOUT}", b"next")
    entries = [{"version": written["version"]}, *expected["shown"]["/v1/history/config/app"]["entries"]]
    assert_includes(node.json("GET", f"/v1/history/config/app?{TIMEOUT}")["entries"], entries)


def assert_same_quotas_and_fence_floor(node: Node, expected: dict[str, Any]) -> None:
    for key, size, status in (("few/c", 1, 409), ("light/b", 7, 409), ("light/b", 6, 200)):
        assert node.call("PUT", f"/v1/kv/{key}?{TIMEOUT}", bytes(size)).status == status, key
    stale_fence, last_fence = expected["retired"]
    assert node.json("POST", f"/v1/locks/order?{TIMEOUT}", {"owner": "next"})["fence"] > last_fence
    assert node.call("PUT", f"/v1/kv/order?{TIMEOUT}", b"late", {"KV-Fence": f"order={stale_fence}"}).status == 412


def assert_policies_set_the_consistency(node: Node) -> None:
    assert node.json("PUT", f"/v1/kv/basket/bob?{TIMEOUT}", b"")["consistency"] == "weak"
    assert node.call("PUT", f"/v1/kv/stock/a?consistency=weak&{TIMEOUT}", b"").code == "needs-strong"


def assert_renewals_use_no_quota(node: Node) -> None:
    """The history of config/lease has so many touches that they alone would exceed the quota."""
    assert node.call("PUT", f"/v1/kv/config/other?{TIMEOUT}", bytes(200)).status == 200


def compare_with_mirror(node: Node, prefix: str, body: dict[str, Any]) -> HttpResponse:
    """Send the hashes of a mirror's keys, and return the first response after the node has loaded the prefix."""
    path = f"/v1/watch/compare?prefix={prefix}"
    wait_until(lambda: node.json("POST", path, body)["state"] != "loading", "the node to load the prefix")
    return node.call("POST", path, body)


def assert_rate_is_limited(node: Node, token: dict[str, Any]) -> HttpResponse:
    """Use up several minutes of the token's rate with one batch, and return the rejection of the next request."""
    batch = {"operations": [{"op": "get", "key": "app/name"}] * 1000}
    assert node.call("POST", f"/v1/batch?{TIMEOUT}", batch, bearer(token)).status == 200
    rejection = node.call("GET", "/v1/kv/app/name", None, bearer(token))
    assert rejection.status == 429
    return rejection


def missing_writes(node: Node, texts: dict[str, str | None], consistency: str) -> list[str]:
    """Return the keys that do not have the given text at this node. A text of None stands for a deleted key."""
    reads = {key: node.call("GET", f"/v1/kv/{key}?consistency={consistency}&{TIMEOUT}") for key in texts}
    return [key for key, read in reads.items() if texts[key] != (None if read.status == 404 else read.body.decode())]


def bearer(token: dict[str, Any]) -> dict[str, str]:
    return {"Authorization": f"Bearer {token['secret']}"}


def assert_includes(found: Any, expected: Any) -> None:
    """Assert that two JSON values are equal, except for fields that only `found` has."""
    assert _without_new_fields(found, expected) == expected


def _rollback_plan(node: Node, prefix: str, at: str) -> list[Any]:
    """Return whether the history covers the time, and the key, action, version and reason of each step."""
    plan = node.json("GET", f"/v1/history?prefix={prefix}&at={at}&{TIMEOUT}")
    steps = [
        [step["key"], step["action"], step.get("entry", {}).get("version"), step.get("reason")]
        for step in plan["changes"]
    ]
    return [plan["is_covered"], steps]


def _without_new_fields(found: Any, expected: Any) -> Any:
    if isinstance(found, dict) and isinstance(expected, dict):
        return {name: _without_new_fields(found.get(name), inner) for name, inner in expected.items()}
    if isinstance(found, list) and isinstance(expected, list) and len(found) == len(expected):
        return list(map(_without_new_fields, found, expected, strict=False))
    return found
