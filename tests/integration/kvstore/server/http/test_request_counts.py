"""Tests that the statistics and the metrics count every request, under the name of its operation."""

import asyncio
import re
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest

from kvstore.api.bodies.stats_report import StatsReport
from kvstore.cli.commands.top.render import render_report
from kvstore.server.http.responses.problems import Problem
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.probes import metric, wait_until
from tests.integration.kvstore.server.http.raw_http import send
from tests.integration.kvstore.server.http.test_access import ROOT, bearer, create_token
from tests.integration.kvstore.server.http.test_rate_limits import call, puts, set_clock


@pytest.fixture
async def node(start_node: StartNode, tmp_path: Path) -> HttpNode:
    (tmp_path / "root").write_text(ROOT)
    return await start_node(root_token_file=tmp_path / "root")


def counts(node: HttpNode) -> dict[tuple[str, str, int], int]:
    """Return the counts by operation, level and status, without the requests that set up a test."""
    operations = node.metrics.operations()
    return {key: series.count for key, series in operations.items() if key[0] not in ("token create", "policy set")}


async def stats(node: HttpNode) -> Any:
    return (await call(node, ROOT, "GET", "/v1/stats")).json


async def test_every_route_has_an_operation_name_of_its_own(node: HttpNode) -> None:
    """A new route needs an entry in operation_names.py."""
    table = node.server.routes
    routes = [*table.by_path.values(), *table.by_prefix.values()]
    names = [route.operation for by_method in routes for method, route in by_method.items() if method != "HEAD"]
    assert [name for name in names if not re.fullmatch("[a-z ]*", name)] == []
    assert [name for name in names if name and names.count(name) > 1] == []


async def test_requests_are_counted_by_operation_and_monitoring_is_left_out(node: HttpNode) -> None:
    for path in ("/livez", "/readyz", "/metrics", "/ui/", "/v1/cluster", "/v1/stats", "/v1/stats/history"):
        assert (await call(node, ROOT, "GET", path)).status == 200
    for path in ("/v1/locks/a", "/v1/locks", "/v1/elections/a", "/v1/votes/a", "/v1/kv", "/v1/count", "/nowhere"):
        await call(node, ROOT, "GET", path)
    await call(node, ROOT, "HEAD", "/v1/kv/k?consistency=weak")
    await call(node, ROOT, "POST", "/v1/incr/k")
    figures = (await stats(node))["members"][0]["figures"]
    assert [(row["operation"], row["level"], row["count"]) for row in figures["requests"]] == [
        *[("count", "strong", 1), ("election leader", "", 1), ("get", "weak", 1), ("incr", "strong", 1)],
        *[("invalid", "", 1), ("list", "strong", 1), ("lock list", "", 1), ("lock show", "", 1), ("vote show", "", 1)],
    ]
    assert [figures["total"][field] for field in ("count", "errors", "denied")] == [9, 0, 0]


async def test_denied_reads_are_counted_at_their_level_and_are_not_timed(node: HttpNode) -> None:
    token = await create_token(node, "read:app/", rate="1/s")
    set_clock(node, time.monotonic())
    assert (await node.request("GET", "/v1/kv/app/k")).status == 401
    assert (await call(node, token, "GET", "/v1/kv/other?consistency=eventual")).status == 403
    assert (await call(node, token, "GET", "/v1/kv/app/k", Host="elsewhere.example")).status == 403
    stream = await asyncio.open_connection("127.0.0.1", node.port)
    for level in ("strong", "weak") * 3:  # The last rejections come from the cache, which both levels share.
        line = f"GET /v1/kv/app/k?consistency={level} HTTP/1.1"
        await send(stream, f"{line}\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n".encode())
    stream[1].close()

    assert counts(node) == {
        **{("get", "strong", 401): 1, ("get", "eventual", 403): 1, ("get", "strong", 403): 1},
        **{("get", "strong", 404): 1, ("get", "strong", 429): 2, ("get", "weak", 429): 3},
    }
    assert metric(node, 'kvstore_operation_seconds_count{level="strong",operation="get"}') == 1
    history = (await call(node, ROOT, "GET", "/v1/stats/history")).json
    assert sum(point["denied"] for point in history["points"]) == 8
    screen = render_report(msgspec.convert(await stats(node), StatsReport), 120).plain
    assert re.search(r"^get +weak +\S+ +[\d.]+ +0 +3 +- +-", screen, re.MULTILINE), screen


async def test_denied_read_does_not_reveal_the_level_of_a_policy(node: HttpNode) -> None:
    assert (await call(node, ROOT, "PUT", "/v1/policies?prefix=app/", {"consistency": "weak"})).status == 200
    for query in ("", "?consistency=strong"):
        await node.request("GET", f"/v1/kv/app/k{query}")
    assert counts(node) == {("get", "", 401): 1, ("get", "strong", 401): 1}


async def test_bundled_calls_count_one_by_one_unless_the_bundle_is_rejected(node: HttpNode) -> None:
    calls = [["GET", "/v1/kv/a"], ["GET", "/v1/kv/b"], ["PUT", "/v1/kv/c"]]
    assert (await node.request("POST", "/v1/calls", json=calls)).status == 401
    async with node.session.post(f"http://127.0.0.1:{node.port}/v1/calls", json=calls, headers=bearer(ROOT)) as bundle:
        await bundle.read()
    assert counts(node) == {("calls", "", 401): 1, ("get", "strong", 404): 2, ("put", "strong", 200): 1}


async def test_batch_and_its_replay_count_as_denied_if_an_operation_is(node: HttpNode) -> None:
    token = await create_token(node, "write:k0")
    for _ in range(2):
        assert (await call(node, token, "POST", "/v1/batch", puts(2), **{"Idempotency-Key": "a" * 32})).status == 200
    assert counts(node) == {("batch", "strong", 403): 2}
    assert metric(node, 'kvstore_requests_total{level="strong",method="POST",status="200"}') == 2


async def test_batch_counts_as_an_error_if_an_operation_fails_but_not_for_a_missing_key(node: HttpNode) -> None:
    batch = {"operations": [{"op": "get", "key": "missing"}, *puts(1)["operations"]]}
    await call(node, ROOT, "POST", "/v1/batch", batch)
    node.operations.next_outcome = Problem("quorum-unavailable", "Quorum unavailable.")
    assert (await call(node, ROOT, "POST", "/v1/batch", batch)).status == 200
    assert counts(node) == {("batch", "strong", 200): 1, ("batch", "strong", 503): 1}
    assert (await stats(node))["members"][0]["figures"]["total"]["errors"] == 1


async def test_request_whose_client_leaves_is_counted(node: HttpNode) -> None:
    _, writer = await asyncio.open_connection("127.0.0.1", node.port)
    headers = f"Host: localhost\r\nAuthorization: Bearer {ROOT}\r\nContent-Length: 9"
    writer.write(f"PUT /v1/kv/k HTTP/1.1\r\n{headers}\r\n\r\nhalf".encode())
    await wait_until(lambda: node.server._dispatcher.in_flight == 1)
    writer.transport.abort()
    await wait_until(lambda: bool(counts(node)))
    assert counts(node) == {("put", "strong", 499): 1}


async def test_top_says_that_a_new_process_has_no_earlier_figures(node: HttpNode) -> None:
    report = msgspec.convert(await stats(node), StatsReport)
    assert list(report.recently_started) == [report.node]
    assert "s ago. A restart removes a node's earlier figures." in render_report(report, 120).plain
