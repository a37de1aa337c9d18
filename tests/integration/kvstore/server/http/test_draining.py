"""Tests that a stopping node announces its shutdown, and still responds to the clients that have connected."""

import asyncio
import socket

import pytest

import kvstore
from kvstore.server.http import server
from tests.integration.kvstore.server.http.in_process_node import HttpNode
from tests.support import scripted_node


async def test_stopping_node_keeps_serving_and_the_client_writes_to_another_node(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "NOTICE_S", 600)
    notice = asyncio.create_task(node.server.give_notice(600))
    response = await node.request("PUT", "/v1/kv/plain", data=b"v")
    assert (response.status, response.headers["Connection"], response.headers["KV-Stopping"]) == (200, "close", "true")
    other = scripted_node.ScriptedNode(scripted_node.WRITTEN)
    async with scripted_node.serve_nodes(other) as urls, kvstore.connect([f"127.0.0.1:{node.port}", *urls]) as client:
        await client.put("k", "v")
    assert (list(node.records), len(other.requests)) == ([b"plain"], 1)
    notice.cancel()


async def test_connection_in_the_accept_backlog_gets_a_response_at_shutdown(node: HttpNode) -> None:
    with socket.create_connection(("127.0.0.1", node.port), timeout=30) as late:
        late.sendall(b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nv")
        await node.server.stop(10)
        assert late.recv(12) == b"HTTP/1.1 200"
