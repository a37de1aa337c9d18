"""Tests of the routes for mirrors, with a slow node and with the requests that a mirror never sends."""

import asyncio
import json

import pytest

import kvstore
from kvstore.backends.cluster.stream_opener import SILENCE_S
from kvstore.backends.cluster.watch_progress import HEARTBEAT_S
from kvstore.cluster.watching.prefix_scan import PrefixScan
from kvstore.cluster.watching.progress import ProgressRounds
from tests.integration.kvstore.server.http.in_process_node import HttpNode
from tests.integration.kvstore.server.http.test_expected_failures import send_twice

PATH = "/v1/watch/progress"
JSON = "Content-Type: application/json\r\n"
UNKNOWN = "0-" + "a" * 24


async def test_invalid_body_is_rejected(node: HttpNode) -> None:
    lists = (None, UNKNOWN, [], [1], [""], [f"-{UNKNOWN}"], [f"{UNKNOWN}0"], [UNKNOWN] * 201, [UNKNOWN, f"1{UNKNOWN}"])
    documents = ({}, [], {"watches": [UNKNOWN], "more": 1}, *({"watches": each} for each in lists))
    for body in (b"", b"{", b'{"watches": ["\xff"]}', *(json.dumps(each).encode() for each in documents)):
        assert [response.status for response in await send_twice(node, "POST", PATH, JSON, body)] == [400, 400], body
    assert [response.status for response in await send_twice(node, "POST", PATH, JSON, b" " * 13_000)] == [413, 413]


async def test_unknown_watch_or_node_gets_no_count(node: HttpNode) -> None:
    async with node.session.get(f"http://127.0.0.1:{node.port}/v1/watch?progress=true") as stream:
        await node.request("PUT", "/v1/kv/key", data=b"v")
        for watches, events in (([stream.headers["KV-Watch"], UNKNOWN], [1, None]), ([f"9999{UNKNOWN}"], [None])):
            for response in await send_twice(node, "POST", PATH, JSON, json.dumps({"watches": watches}).encode()):
                assert json.loads(response.body) == {"events": events}


async def test_watch_with_progress_cannot_resume(node: HttpNode) -> None:
    response = await node.request("GET", "/v1/watch?progress=true&after=0")
    assert (response.status, response.json["parameter"]) == (400, "after")


async def test_invalid_comparison_is_rejected(node: HttpNode) -> None:
    digests = ({"digests": each} for each in ("", "AAAA", "?", "A" * 32))
    ranges = ({"ranges": each} for each in ([[2, 1]], [[0, 1025]], [[-1, 0]], [[0, 2], [1, 3]], [[1]]))
    for document in (*digests, *ranges, {"ranges": [[0, 1]], "fingerprints": "AAAA"}):
        assert (await node.request("POST", "/v1/watch/compare", json=document)).status == 400, document


@pytest.mark.extended
async def test_node_that_scans_for_long_does_not_count_as_silent(node: HttpNode, monkeypatch, caplog) -> None:
    async def run_slowly(scan: PrefixScan, run=PrefixScan.run) -> None:
        await asyncio.sleep(SILENCE_S + 1)
        assert not node.operations.requests, "the mirror has listed the prefix before the end of the scan"
        await run(scan)

    await node.request("PUT", "/v1/kv/key", data=b"v")
    node.operations.calls.clear()
    monkeypatch.setattr(PrefixScan, "run", run_slowly)
    caplog.set_level("INFO", "kvstore.client")
    async with kvstore.connect_async(f"http://127.0.0.1:{node.port}") as client, client.mirror() as mirror:
        assert mirror["key"].text == "v"
    assert "watch failed" not in caplog.text


@pytest.mark.extended
async def test_mirror_stays_at_a_node_whose_responses_are_late(node: HttpNode, monkeypatch, caplog) -> None:
    def request_late(*arguments, request=ProgressRounds.request) -> None:
        asyncio.get_running_loop().call_later(HEARTBEAT_S + 0.5, request, *arguments)

    caplog.set_level("INFO", "kvstore.client")
    async with kvstore.connect_async(f"http://127.0.0.1:{node.port}") as client, client.mirror() as mirror:
        monkeypatch.setattr(ProgressRounds, "request", request_late)
        await mirror.sync(timeout=30)
    assert "watch failed" not in caplog.text
