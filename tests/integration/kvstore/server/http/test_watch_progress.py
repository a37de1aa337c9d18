"""Tests of POST /v1/watch/progress with the requests that a mirror never sends."""

from __future__ import annotations

import json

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
