"""Helpers for tests that send a request to every route of a node."""

import asyncio

from kvstore.api.bodies.shared_calls import may_share
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.route import Route
from tests.integration.kvstore.server.http.in_process_node import HttpNode
from tests.integration.kvstore.server.http.probes import record_tasks
from tests.integration.kvstore.server.http.raw_http import RawResponse, send


def all_routes(node: HttpNode) -> list[tuple[str, str, Route[RequestContext]]]:
    """Return the method, path and route of every endpoint. A path that needs a key or a name gets an invalid one."""
    table = node.server.routes
    paths = [(f"{prefix}%zz", by_method) for prefix, by_method in table.by_prefix.items()] + list(table.by_path.items())
    return [(method, path, route) for path, by_method in paths for method, route in by_method.items()]


async def send_both_ways(
    node: HttpNode, method: str, path: str, route: Route[RequestContext], headers: str
) -> list[RawResponse]:
    """Send a request through aiohttp's handler, and then through the fast path if the route has one."""
    length = "Content-Length: 0\r\n" if method in ("PUT", "POST") else ""
    # The X-Route header differs for each route, so the first request is never in the header cache.
    request = f"{method} {path} HTTP/1.1\r\n{headers}\r\nX-Route: {method} {path}\r\n{length}\r\n".encode()
    stream = await asyncio.open_connection("127.0.0.1", node.port)
    responses = []
    for is_fast_path in [False, True] if route.serve_fast is not None or may_share(method, path) else [False]:
        with record_tasks() as tasks:
            responses.append(await send(stream, request))
        assert ("RequestHandler._handle_request" not in tasks) is is_fast_path, (method, path)
        if b"\r\nConnection: close\r\n" in responses[-1].headers:
            stream[1].close()
            stream = await asyncio.open_connection("127.0.0.1", node.port)
    stream[1].close()
    return responses
