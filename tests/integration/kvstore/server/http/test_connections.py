"""How many connections there are, and which of them make room for others."""

from __future__ import annotations

import asyncio
import inspect
import re
from typing import Any, cast

import pytest
from aiohttp import web
from multidict import CIMultiDict

from kvstore.server.http.connections import connection, listener
from kvstore.server.http.parsing.bodies import BodyReader
from tests.integration.kvstore.server.http.conftest import Node, Start
from tests.integration.kvstore.server.http.test_lock_waits import until
from tests.integration.kvstore.server.http.test_raw_requests import HOST, healthy, sample


async def test_connections_that_come_together_are_no_more_than_there_may_be(start: Start) -> None:
    """Each of them makes another one go, not all the same one."""
    node = await start(connections_max=4)
    together = await asyncio.gather(*(asyncio.open_connection("127.0.0.1", node.port) for _ in range(60)))
    await until(lambda: sample(node, "kvstore_http_connections_refused_total") == 56)
    ended = [asyncio.create_task(reader.read()) for reader, _ in together]
    await until(lambda: sum(task.done() for task in ended) == 56)
    assert await healthy(node)
    for task in ended:
        task.cancel()
    for _, writer in together:
        writer.close()


async def test_bodies_that_do_not_come_make_room_where_all_are_at_work(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "STALLED_S", 0.0)
    monkeypatch.setattr(listener, "EVICTION_RETRY_S", 0.0)
    node = await start(connections_max=4)
    stalled = [await asyncio.open_connection("127.0.0.1", node.port) for _ in range(4)]
    for _, writer in stalled:
        writer.write(b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: 10\r\n\r\nabc")
    await until(lambda: sample(node, "kvstore_requests_in_flight") == 4)
    assert await healthy(node)
    assert await healthy(node)
    assert node.backend.records == {}
    for _, writer in stalled:
        writer.close()


async def test_a_connection_that_broke_elsewhere_is_not_taken_for_the_clients(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The write may be applied: nothing may say that it is not."""

    async def fail(request: object) -> None:
        raise ConnectionResetError

    monkeypatch.setattr(node.backend, "write", fail)
    answer = await node.ask("DELETE", "/v1/kv/k")
    assert (answer.status, answer.json["code"], answer.json["outcome"]) == (500, "internal", "unknown")


async def test_a_client_that_hangs_up_before_its_body_is_there_is_no_fault(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    _, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: 10\r\n\r\nabc")
    await until(lambda: sample(node, "kvstore_requests_in_flight") == 1)
    writer.transport.abort()
    await until(lambda: sample(node, "kvstore_requests_in_flight") == 0)
    assert await healthy(node)
    assert b'status="500"' not in node.metrics.exposition()
    assert not caplog.records


async def test_a_body_whose_client_had_gone_before_it_was_read_is_no_fault_either() -> None:
    """aiohttp raises RuntimeError then, as it does for mistakes of ours."""

    class Gone:
        transport, headers, content_length = None, CIMultiDict[str](), 3
        content = property(lambda self: self)

        def is_eof(self) -> bool:
            return False

        async def readany(self) -> bytes:
            raise RuntimeError("Connection closed.")

    bodies = BodyReader(1_000, 1.0)
    with pytest.raises(ConnectionResetError):
        await bodies.read(cast(Any, Gone()), 10)
    assert (bodies.bytes_in_flight, bodies.bytes_expected) == (0, 0)


async def test_no_private_name_of_aiohttp_is_touched_by_its_subclasses() -> None:
    """Of others, lint sees it."""
    names = {*vars(web.Server(cast(Any, None))), *dir(web.Server), *dir(web.RequestHandler)}
    private = {name for name in names if name.startswith("_") and not name.startswith("__")}
    assert "_connections" in private
    assert "_messages" in private
    assert not private & set(re.findall(r"\b_\w+", inspect.getsource(connection)))
