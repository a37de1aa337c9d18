"""With --disable-http-fast-path, aiohttp parses and handles every request."""

import json

from tests.integration.kvstore.server.http.in_process_node import StartNode
from tests.integration.kvstore.server.http.probes import record_tasks
from tests.integration.kvstore.server.http.raw_http import GET, VERSION_AND_HOST, connect, put, send


async def test_aiohttp_handles_requests_whose_headers_it_has_seen_before(start_node: StartNode) -> None:
    node = await start_node(disable_http_fast_path=True, value_bytes_max=8)
    stream = await connect(node)
    body = json.dumps([["GET", "/v1/kv/k", {}, ""]]).encode()
    headers = b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(body)
    calls = b"POST /v1/calls" + VERSION_AND_HOST + headers + body
    requests = [put(b"k", b"value"), GET, calls] * 2 + [put(b"k", b"above the limit")]

    with record_tasks() as tasks:
        responses = [await send(stream, request) for request in requests]

    assert [status for status, _, _ in responses] == [200] * 6 + [413]
    assert responses[4][2] == b"value"
    assert tasks.count("RequestHandler._handle_request") == len(requests)
