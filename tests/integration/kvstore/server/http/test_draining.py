"""A node that stops says so while it still serves, and leaves nobody in doubt who has connected."""

from __future__ import annotations

import asyncio
import socket

import pytest

import kvstore
from kvstore.server.http import server
from tests.integration.kvstore.server.http.conftest import Node
from tests.support import scripted_node


async def test_it_serves_on_and_the_library_writes_elsewhere(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "NOTICE_S", 600)
    notice = asyncio.create_task(node.server.give_notice(600))
    answer = await node.ask("PUT", "/v1/kv/plain", data=b"v")
    assert (answer.status, answer.headers["Connection"], answer.headers["KV-Stopping"]) == (200, "close", "true")
    other = scripted_node.ScriptedNode(scripted_node.WRITTEN)
    async with scripted_node.serve_nodes(other) as urls, kvstore.connect([f"127.0.0.1:{node.port}", *urls]) as client:
        await client.put("k", "v")
    assert (list(node.backend.records), len(other.requests)) == ([b"plain"], 1)
    notice.cancel()


async def test_who_has_connected_and_is_not_accepted_yet_is_answered(node: Node) -> None:
    with socket.create_connection(("127.0.0.1", node.port), timeout=30) as late:
        late.sendall(b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nv")
        await node.server.stop(10)
        assert late.recv(12) == b"HTTP/1.1 200"
