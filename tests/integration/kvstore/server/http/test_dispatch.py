"""Tests of the checks and response headers that all routes share, both through aiohttp and on the fast path."""

import json

import pytest

from kvstore.server.http.admission.overload import VITAL
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.raw_http import GET, send_and_hold
from tests.integration.kvstore.server.http.route_walk import all_routes, send_both_ways

BOTH_LOOPS = True
FOREIGN_HOST = "Host: evil.example"
FOREIGN_ORIGIN = "Host: localhost\r\nOrigin: http://evil.example"


@pytest.mark.parametrize("headers", [FOREIGN_HOST, FOREIGN_ORIGIN])
async def test_every_route_rejects_a_foreign_host_or_origin(node: HttpNode, headers: str) -> None:
    for method, path, route in all_routes(node):
        for status, _, body in await send_both_ways(node, method, path, route, headers):
            assert status == 403, (method, path)
            assert method == "HEAD" or json.loads(body)["code"] == "forbidden"
    assert not node.operations.requests


async def test_overloaded_node_admits_only_vital_routes(start_node: StartNode) -> None:
    node = await start_node(requests_in_flight_max=1)
    await send_and_hold(node, GET)
    for method, path, route in all_routes(node):
        for status, raw_headers, _ in await send_both_ways(node, method, path, route, "Host: localhost"):
            assert (status == 503) is (route.kind != VITAL), (method, path)
            assert (b"\r\nRetry-After: 1\r\n" in raw_headers) is (route.kind != VITAL), (method, path)
    health_check = {"member_reports", "quota_usage"}
    assert [name for name, *_ in node.operations.calls if name not in health_check] == ["begin_read"]
    node.resume()


async def test_every_response_has_the_common_headers(node: HttpNode) -> None:
    for method, path, route in all_routes(node):
        for _, raw_headers, _ in await send_both_ways(node, method, path, route, "Host: localhost"):
            for name in (b"X-Request-Id", b"Server", b"Date"):
                assert raw_headers.count(b"\r\n%s: " % name) == 1, (method, path)
