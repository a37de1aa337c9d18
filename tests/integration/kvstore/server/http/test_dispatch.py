"""What every request has to pass, and what every answer bears: for each row of the table of routes, on both feeders."""

from __future__ import annotations

import asyncio
import json

import pytest

from kvstore.api.shared_calls import may_share
from kvstore.server.http.admission.overload import VITAL
from kvstore.server.http.pipeline.context import Route
from tests.integration.kvstore.server.http.conftest import Node, Start
from tests.integration.kvstore.server.http.test_fast_path import GET, ask, go_on, tasks_made, under_way

BOTH_LOOPS = True
ELSEWHERE = "Host: evil.example"
STRANGER = "Host: localhost\r\nOrigin: http://evil.example"


def served(node: Node) -> list[tuple[str, str, Route]]:
    """Method, path and route of all that there is."""
    table = node.server.routes
    paths = [(f"{prefix}%zz", by_method) for prefix, by_method in table.by_prefix.items()] + list(table.by_path.items())
    return [(method, path, route) for path, by_method in paths for method, route in by_method.items()]


async def answers(node: Node, method: str, path: str, route: Route, lines: str) -> list[tuple[int, bytes, bytes]]:
    """One of aiohttp's handler, and one of the quick lane where the route has one."""
    length = "Content-Length: 0\r\n" if method in ("PUT", "POST") else ""
    request = f"{method} {path} HTTP/1.1\r\n{lines}\r\nX-Of: {method} {path}\r\n{length}\r\n".encode()
    stream = await asyncio.open_connection("127.0.0.1", node.port)
    found = []
    for takes_lane in [False, True] if route.serve_fast is not None or may_share(method, path) else [False]:
        with tasks_made() as made:
            found.append(await ask(stream, request))
        assert ("RequestHandler._handle_request" not in made) is takes_lane, (method, path)
        if b"\r\nConnection: close\r\n" in found[-1][1]:
            stream = await asyncio.open_connection("127.0.0.1", node.port)
    return found


@pytest.mark.parametrize("lines", [ELSEWHERE, STRANGER])
async def test_the_guard_is_asked_of_every_request(node: Node, lines: str) -> None:
    for method, path, route in served(node):
        for status, _, body in await answers(node, method, path, route, lines):
            assert status == 403, (method, path)
            assert method == "HEAD" or json.loads(body)["code"] == "forbidden"
    assert not node.backend.seen


async def test_where_there_is_too_much_to_do_only_the_vital_is_let_in(start: Start) -> None:
    node = await start(requests_in_flight_max=1)
    await under_way(node, GET)
    for method, path, route in served(node):
        for status, head, _ in await answers(node, method, path, route, "Host: localhost"):
            assert (status == 503) is (route.kind != VITAL), (method, path)
            assert (b"\r\nRetry-After: 1\r\n" in head) is (route.kind != VITAL), (method, path)
    assert len(node.backend.seen) == 1
    go_on(node)


async def test_every_answer_bears_the_common_lines(node: Node) -> None:
    for method, path, route in served(node):
        for _, head, _ in await answers(node, method, path, route, "Host: localhost"):
            for name in (b"X-Request-Id", b"Server", b"Date"):
                assert head.count(b"\r\n%s: " % name) == 1, (method, path)
