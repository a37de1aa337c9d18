"""Tests of the connection limit, the eviction of connections, and clients that disconnect."""

import asyncio
import inspect
import re
from typing import Any, cast

import pytest
from aiohttp import web
from multidict import CIMultiDict

from kvstore.server.http.connections import connection, listener
from kvstore.server.http.parsing.bodies import BodyReader
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.probes import is_live, metric, wait_until
from tests.integration.kvstore.server.http.raw_http import HOST


async def test_burst_of_connections_does_not_exceed_the_limit(start_node: StartNode) -> None:
    """Each new connection must evict a different old one."""
    node = await start_node(connections_max=4)
    streams = await asyncio.gather(*(asyncio.open_connection("127.0.0.1", node.port) for _ in range(60)))
    await wait_until(lambda: metric(node, "kvstore_http_connections_refused_total") == 56)
    ended = [asyncio.create_task(reader.read()) for reader, _ in streams]
    await wait_until(lambda: sum(task.done() for task in ended) == 56)
    assert await is_live(node)
    for task in ended:
        task.cancel()
    for _, writer in streams:
        writer.close()


async def test_connection_with_a_stalled_body_is_evicted_when_all_connections_are_busy(
    start_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "STALLED_S", 0.0)
    monkeypatch.setattr(listener, "EVICTION_RETRY_S", 0.0)
    node = await start_node(connections_max=4)
    stalled = [await asyncio.open_connection("127.0.0.1", node.port) for _ in range(4)]
    for _, writer in stalled:
        writer.write(b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: 10\r\n\r\nabc")
    await wait_until(lambda: metric(node, "kvstore_requests_in_flight") == 4)
    assert await is_live(node)
    assert await is_live(node)
    assert node.records == {}
    for _, writer in stalled:
        writer.close()


async def test_connection_error_in_the_cluster_is_not_mistaken_for_a_client_disconnect(node: HttpNode) -> None:
    """The write may have been applied, so the response must report an unknown outcome."""
    node.operations.next_outcome = ConnectionResetError()
    response = await node.request("DELETE", "/v1/kv/k")
    assert (response.status, response.json["code"], response.json["outcome"]) == (500, "internal", "unknown")


async def test_disconnect_in_the_middle_of_a_body_is_not_a_server_error(
    node: HttpNode, caplog: pytest.LogCaptureFixture
) -> None:
    _, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: 10\r\n\r\nabc")
    await wait_until(lambda: metric(node, "kvstore_requests_in_flight") == 1)
    writer.transport.abort()
    await wait_until(lambda: metric(node, "kvstore_requests_in_flight") == 0)
    assert await is_live(node)
    assert b'status="500"' not in node.metrics.exposition()
    assert not caplog.records


async def test_disconnect_before_the_body_is_read_is_not_a_server_error() -> None:
    """aiohttp raises RuntimeError in this case, which would otherwise look like a bug in the server."""

    class DisconnectedRequest:
        transport = None
        headers = CIMultiDict[str]()
        content_length = 3
        content = property(lambda self: self)

        def is_eof(self) -> bool:
            return False

        async def readany(self) -> bytes:
            raise RuntimeError("Connection closed.")

    bodies = BodyReader(1_000, 1.0)
    with pytest.raises(ConnectionResetError):
        await bodies.read(cast(Any, DisconnectedRequest()), 10)
    assert (bodies.bytes_in_flight, bodies.bytes_expected) == (0, 0)


async def test_aiohttp_subclasses_use_no_private_names_of_their_base_classes() -> None:
    """The linter finds private access on other objects, but not on `self`."""
    names = {*vars(web.Server(cast(Any, None))), *dir(web.Server), *dir(web.RequestHandler)}
    private = {name for name in names if name.startswith("_") and not name.startswith("__")}
    assert "_connections" in private
    assert "_messages" in private
    assert not private & set(re.findall(r"\b_\w+", inspect.getsource(connection)))
