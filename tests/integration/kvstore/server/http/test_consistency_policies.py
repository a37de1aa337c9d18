"""Tests the policy settings consistency, r, w and writes_need over HTTP."""

import json
import re
from base64 import b64encode
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from kvstore.api import paths
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.policies import POLICIES_KEY, Policy, PolicyTable
from kvstore.cluster.model.requests import ReplicasUnavailable
from tests.integration.kvstore.server.http.in_process_node import HttpNode, HttpResponse, StartNode
from tests.integration.kvstore.server.http.test_token_renewal import call, create
from tests.support import commands
from tests.support.tiers import extended
from tests.support.tokens import ROOT_TOKEN
from tests.support.write_requests import WriteRequest


class Write(NamedTuple):
    """A request that writes the key `p/k`, whose value is 1."""

    method: str
    route: str
    target: str = "p/k?"
    options: dict[str, Any] = {}  # noqa: RUF012 - it is never changed
    may_be_weak: bool = True

    async def send(self, node: HttpNode, query: str) -> HttpResponse:
        return await node.request(self.method, f"{self.route}{self.target}&{query}", **self.options)


def operations(op: str, **fields: Any) -> dict[str, Any]:
    return {"json": {"operations": [{"op": op, "key": "p/k", **fields}]}}


PATCH = {"data": b"{}", "headers": {"Content-Type": "application/merge-patch+json"}}
WRITES = (
    Write("PUT", paths.KEYS, options={"data": b"2"}),
    Write("PUT", paths.KEYS, options={"data": b"2", "chunked": True}),  # It cannot take the fast path.
    Write("PUT", paths.KEYS, "p/k?ttl=1m", {"data": b"2", "headers": {paths.REGISTRATION: "1"}}),
    Write("PUT", paths.KEYS, "p/k?keep-ttl=true", {"data": b"2"}, may_be_weak=False),
    Write("PUT", paths.KEYS, options={"data": b"2", "headers": {"If-Match": "*"}}, may_be_weak=False),
    Write("DELETE", paths.KEYS),
    Write("PATCH", paths.KEYS, "p/doc?", PATCH),
    Write("PATCH", paths.KEYS, "p/doc?return-document=true", PATCH, may_be_weak=False),
    Write("POST", "/v1/incr/"),
    Write("POST", "/v1/incr/", "p/k?max=9", may_be_weak=False),
    Write("POST", "/v1/append/", options={"data": b"2"}),
    Write("POST", "/v1/touch/", "p/k?ttl=1m", may_be_weak=False),
    Write("POST", "/v1/getset/", options={"data": b"2"}, may_be_weak=False),
    Write("POST", paths.BATCH, "?", operations("put", value="2")),
    Write("POST", paths.BATCH, "?", operations("put", value="2", if_match="*"), may_be_weak=False),
    Write("POST", paths.BATCH, "?", operations("delete")),
    Write("POST", paths.BATCH, "?", operations("incr")),
    Write("POST", paths.TXN, "?", operations("put", value="2"), may_be_weak=False),
    Write("DELETE", paths.LISTING, "?prefix=p/"),
    Write("DELETE", paths.LISTING, "?prefix=p/k"),
)
TESTED_BELOW = (paths.CALLS, paths.RESTORE)
WRITE_NO_KEYS = (
    *(paths.LOCKS, paths.BREAK_LOCK, paths.VOTES, paths.ELECTIONS, paths.POLICIES, paths.HISTORY, paths.TOKENS),
    *(paths.CLUSTER, paths.SNAPSHOTS, paths.WATCH, paths.ACCEPT_PARTIAL, "/v1/repair"),
    *(paths.COPY_MARKS, paths.COPY_SOURCES, paths.PROMOTION),
)


async def set_policy(node: HttpNode, prefix: str, **settings: Any) -> None:
    response = await node.request("PUT", f"/v1/policies?prefix={prefix}", json=settings)
    assert response.status == 200, response.json


def served(response: HttpResponse) -> tuple[str, int]:
    """Return the level and the number of replicas that a successful request needed."""
    assert response.status == 200, response.json
    assert all(result.get("status", 200) == 200 for result in (response.json or {}).get("results", ())), response.json
    receipt = dict(re.findall(r"(\w+)=(\w+)", response.headers["KV-Receipt"]))
    return receipt["consistency"], int(receipt["needed"])


async def reset(node: HttpNode) -> str:
    return (await node.request("PUT", "/v1/kv/p/k?consistency=strong&w=all", data=b"1")).json["version"]


async def test_every_route_that_may_write_is_in_a_table(node: HttpNode) -> None:
    document = (await node.request("GET", "/openapi.json")).json
    routes = {
        (method.upper(), path.partition("{")[0])
        for path, methods in document["paths"].items()
        for method in methods.keys() & {"put", "post", "patch", "delete"}
        if path not in TESTED_BELOW and not path.startswith(WRITE_NO_KEYS)
    }
    assert routes == {(write.method, write.route) for write in WRITES}


@pytest.mark.parametrize(
    ("need", "too_weak", "needed"),
    [
        ("strong", ["consistency=weak", "consistency=eventual&w=all", "w=1"], 2),
        ("quorum", ["consistency=weak&w=1", "consistency=eventual&w=one", "w=1"], 2),
        extended("all", ["consistency=strong&w=quorum", "consistency=weak&w=2", "w=2"], 3),
    ],
)
async def test_writes_need_holds_on_every_route(node_of_three: HttpNode, need, too_weak, needed) -> None:
    node = node_of_three
    await set_policy(node, "p/", consistency="weak", writes_need=need)
    for write in WRITES:
        version = await reset(node)
        for query in too_weak:
            refusal = await write.send(node, query)
            assert refusal.status == 400, (write, query)
            if write.route != paths.TXN or (need == "all" and query == "w=2"):  # Its own rules come first.
                assert f"'p/' has writes_need={need}" in refusal.json["detail"], (write, query)
        assert (await node.request("GET", "/v1/kv/p/k?r=all")).headers["ETag"] == f'"{version}"', write
        level, replicas = served(await write.send(node, ""))
        assert replicas == needed, write
        assert level == "strong" or (need != "strong" and write.may_be_weak), write


async def test_weak_default_applies_unless_the_write_needs_the_strong_level(node_of_three: HttpNode) -> None:
    node = node_of_three
    await set_policy(node, "p/", consistency="weak")
    for write in WRITES:
        await reset(node)
        assert served(await write.send(node, "")) == (("weak", 1) if write.may_be_weak else ("strong", 2)), write
    for path in ("/v1/kv/p/a", "/v1/incr/p/b"):
        method = "PUT" if "kv" in path else "POST"
        assert served(await node.request(method, path, headers={"Idempotency-Key": path})) == ("strong", 2)
    await set_policy(node, "p/h/", keep_versions=2)
    assert served(await node.request("PUT", "/v1/kv/p/h/a")) == ("strong", 2)
    assert served(await node.request("GET", "/v1/kv/p/h/a?r=all")) == ("weak", 3)
    assert served(await node.request("DELETE", "/v1/kv?prefix=p/")) == ("strong", 2)


async def test_request_keeps_its_own_choice_and_inherits_each_other_setting(node_of_three: HttpNode) -> None:
    node = node_of_three
    await set_policy(node, "p/", consistency="eventual", r="all", w=200)
    await set_policy(node, "p/q/", w="one")
    for method, target, expected in [
        ("PUT", "p/k", ("eventual", 3)),
        ("PUT", "p/k?w=1", ("eventual", 1)),
        ("PUT", "p/q/k", ("eventual", 1)),
        ("PUT", "p/q/k?consistency=strong", ("strong", 2)),
        ("GET", "p/q/k", ("eventual", 3)),
        ("GET", "p/q/k?consistency=strong&r=2", ("strong", 2)),
        ("GET", "p/q/k?max-staleness=1s", ("bounded", 2)),
        ("PUT", "other", ("strong", 2)),
    ]:
        assert served(await node.request(method, paths.KEYS + target)) == expected, target
    assert served(await node.request("POST", "/v1/incr/p/n?consistency=weak")) == ("weak", 1)
    assert (await node.request("PUT", "/v1/kv/other?w=1")).json["code"] == "quorum-too-small"


async def test_request_for_several_prefixes_uses_the_strongest_defaults(node_of_three: HttpNode) -> None:
    node = node_of_three
    await set_policy(node, "p/", consistency="eventual")
    await set_policy(node, "p/a/", consistency="weak", r=2)
    await set_policy(node, "p/b/", writes_need="all")
    for route in (paths.LISTING, paths.COUNT):
        for prefix, expected in {"p/c": ("eventual", 1), "p/": ("weak", 2), "p": ("strong", 2)}.items():
            assert served(await node.request("GET", f"{route}?prefix={prefix}")) == expected
    for other, expected in {"p/c": ("eventual", 1), "p/a/k": ("weak", 1), "p/b/k": ("eventual", 3)}.items():
        puts = [{"op": "put", "key": key, "value": ""} for key in ("p/k", other)]
        assert served(await node.request("POST", paths.BATCH, json={"operations": puts})) == expected
    assert (await node.request("DELETE", "/v1/kv?prefix=p/&w=2")).json["policy"] == "p/b/"
    assert served(await node.request("DELETE", "/v1/kv?prefix=p/")) == ("weak", 3)


async def test_bundled_calls_follow_the_policy(node: HttpNode) -> None:
    await set_policy(node, "p/", writes_need="strong")
    calls = [["PUT", "/v1/kv/p/k?consistency=weak"], ["POST", "/v1/incr/p/k?consistency=weak"]]
    async with node.session.post(f"http://127.0.0.1:{node.port}{paths.CALLS}", json=calls) as response:
        assert [json.loads(line)[1] for line in (await response.read()).splitlines()] == [400, 400]
    assert not node.records


async def test_restore_needs_all_replicas_if_the_policy_does(start_node: StartNode) -> None:
    table = PolicyTable({b"p/": Policy(writes_need="all")}).encode()
    stored = ((POLICIES_KEY, table, ""), (b"p/k", b"1", "text/plain"))
    entries = [[b64encode(key).decode(), 0, b64encode(value).decode(), kind] for key, value, kind in stored]
    for running, status in ((2, 503), (3, 200)):
        node = await start_node(members=3, running=running)
        for part in ([], entries):
            response = await node.request("POST", paths.RESTORE, json={"backup": "monday", "entries": part})
        assert (response.status, b"p/k" in node.records) == (status, status == 200)


async def test_batch_reveals_no_policy_of_keys_that_the_caller_may_not_write(start_node: StartNode, tmp_path: Path):
    (tmp_path / "root").write_text(ROOT_TOKEN)
    node = await start_node(root_token_file=tmp_path / "root")
    await call(node, ROOT_TOKEN, "PUT", "/v1/policies?prefix=p/", writes_need="strong")
    token = await create(node, "tenant", "write:q/")
    response = await call(node, token, "POST", "/v1/batch?consistency=weak", **operations("delete")["json"])
    assert [result["status"] for result in response.json["results"]] == [403]
    assert (await call(node, token, "DELETE", "/v1/kv/p/k?consistency=weak")).status == 403


async def test_retry_of_a_write_from_before_the_policy_gets_its_response(node_of_three: HttpNode) -> None:
    node, headers = node_of_three, {"Idempotency-Key": "once"}
    first = await node.request("POST", "/v1/incr/p/k?w=2", headers=headers)
    await set_policy(node, "p/", writes_need="all")
    assert (await node.request("POST", "/v1/incr/p/k?w=2", headers=headers)).json == first.json


async def test_write_that_was_accepted_before_the_node_knew_the_policy_does_not_run(node_of_three: HttpNode) -> None:
    await set_policy(node_of_three, "p/", writes_need="all")
    for level in Level:
        outcome = await commands.submit(node_of_three.cluster, WriteRequest(b"p/k", b"1", "text/plain", level, 2, 5.0))
        assert isinstance(outcome, ReplicasUnavailable)
    assert not node_of_three.records


async def test_stricter_writes_need_is_refused_while_a_member_is_down(node_with_one_peer_down: HttpNode) -> None:
    node = node_with_one_peer_down
    response = await node.request("PUT", "/v1/policies?prefix=p/", json={"writes_need": "strong"})
    assert (response.status, "n3" in response.json["detail"]) == (503, True)
    assert (await node.request("GET", "/v1/policies")).json["policies"] == []


@pytest.mark.parametrize(
    "settings", [{"consistency": "bounded"}, {"consistency": 1}, {"r": 0}, {"w": "2"}, {"w": True}, {"writes_need": 2}]
)
async def test_invalid_setting_is_refused(node: HttpNode, settings: dict[str, Any]) -> None:
    assert (await node.request("PUT", "/v1/policies?prefix=p/", json=settings)).status == 400
