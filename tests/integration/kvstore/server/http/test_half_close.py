"""Tests of clients that close their sending side after their last request."""

import asyncio
import re

import pytest

from kvstore.api.headers.user_agent import USER_AGENT
from tests.integration.kvstore.server.http.probes import metric, wait_until
from tests.integration.kvstore.server.http.raw_http import GET, LIVEZ, VERSION_AND_HOST, connect, put, send_and_hold

BOTH_LOOPS = True
CHUNKED = b"PUT /v1/kv/k" + VERSION_AND_HOST + b"Transfer-Encoding: chunked\r\n\r\n1\r\nv\r\n"


def lock_request():
    body = b'{"owner": "a", "ttl": "60s"}'
    headers = b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(body)
    return b"POST /v1/locks/l" + VERSION_AND_HOST + headers + body


async def finish(stream):
    """Close the sending side, and return everything that arrives until the node closes the connection."""
    stream[1].write_eof()
    async with asyncio.timeout(10):
        received = await stream[0].read()
    stream[1].close()
    return received


def statuses(received):
    return [int(status) for status in re.findall(rb"HTTP/1.1 (\d+)", received)]


CASES = {
    "nothing": (b"", []),
    "put": (put(b"k", b"v"), [200]),
    "large put": (put(b"k", bytes(1 << 20)), [200]),
    "chunked put": (CHUNKED + b"0\r\n\r\n", [200]),
    "pipelined": (put(b"k", b"v") + GET + LIVEZ, [200] * 3),
    "lock": (lock_request(), [201]),
    "malformed": (b"nonsense\r\n\r\n", [400]),
    "incomplete headers": (put(b"k", b"v") + GET[:-2], [200]),
    "incomplete body": (put(b"k", b"value")[:-1], []),
    "incomplete chunks": (CHUNKED, []),
}


@pytest.mark.parametrize("case", CASES)
async def test_complete_requests_get_their_responses_and_then_the_connection_closes(node, case):
    requests, expected = CASES[case]
    stream = await connect(node)
    stream[1].write(requests)
    assert statuses(await finish(stream)) == expected
    assert (b"k" in node.records) == (200 in expected)


async def test_request_on_the_fast_path_gets_its_response(node):
    stream = await send_and_hold(node, put(b"k", b"v"))
    finishing = asyncio.create_task(finish(stream))
    await wait_until(lambda: any(each.has_input_ended and each.fast_request for each in node.server._listener.open))
    node.resume()
    assert statuses(await finishing) == [200]


async def test_python_client_that_closes_has_given_up(node):
    stream = await asyncio.open_connection("127.0.0.1", node.port)
    node.pause_commits()
    stream[1].write(put(b"k", b"v", b"User-Agent: %b\r\n" % USER_AGENT.encode()))
    assert await finish(stream) == b""
    node.resume()


async def test_watch_ends_when_its_client_closes_the_sending_side(node):
    stream = await connect(node)
    stream[1].write(b"GET /v1/watch?prefix=a" + VERSION_AND_HOST + b"\r\n")
    await finish(stream)
    await wait_until(lambda: not node.server._streams.open and metric(node, "kvstore_requests_in_flight") == 0)


async def test_head_of_a_watch_has_no_content_length(node):
    stream = await connect(node)
    stream[1].write(b"HEAD /v1/watch?prefix=a" + VERSION_AND_HOST + b"\r\n" + LIVEZ)
    received = await finish(stream)
    assert statuses(received) == [200, 200]
    assert b"Content-Length" not in received.partition(b"\r\n\r\n")[0]
