"""Sends HTTP requests as raw bytes, for tests that need malformed requests or exact control over a connection."""

import asyncio
import socket
import struct
from typing import NamedTuple

from tests.integration.kvstore.server.http.in_process_node import HttpNode

VERSION_AND_HOST = b" HTTP/1.1\r\nHost: localhost\r\n"
"""The rest of a request line after the path, followed by the Host header."""
HOST = b"Host: 127.0.0.1\r\n"
CLOSE = b"Connection: close\r\n"
GET = b"GET /v1/kv/k" + VERSION_AND_HOST + b"\r\n"
LIVEZ = b"GET /livez" + VERSION_AND_HOST + b"\r\n"

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class RawResponse(NamedTuple):
    """A response as it arrived. `headers` includes the status line."""

    status: int
    headers: bytes
    body: bytes


def put(key: bytes, value: bytes, headers: bytes = b"") -> bytes:
    """Return the bytes of a PUT request."""
    return b"PUT /v1/kv/%s" % key + VERSION_AND_HOST + headers + b"Content-Length: %d\r\n\r\n%s" % (len(value), value)


async def connect(node: HttpNode) -> Stream:
    """Open a connection, and make sure that the node has cached the headers of GET and put(), as the fast path needs.

    The requests that fill the cache have an invalid key, so they do not reach the cluster.
    """
    stream = await asyncio.open_connection("127.0.0.1", node.port)
    if not node.is_header_cache_warm:
        node.is_header_cache_warm = True
        for request in (b"GET /v1/kv/%zz" + VERSION_AND_HOST + b"\r\n", put(b"%zz", b"")):
            assert (await send(stream, request)).status == 400
    assert (await send(stream, LIVEZ)).status == 200
    return stream


async def send(stream: Stream, request: bytes) -> RawResponse:
    """Send a request and read the next response."""
    stream[1].write(request)
    return await read_response(stream, request.startswith(b"HEAD"))


async def send_and_hold(node: HttpNode, request: bytes) -> Stream:
    """Send a node's first read or write on a new connection, and keep it in flight until node.resume() is called."""
    stream = await connect(node)
    if request.startswith(b"PUT"):
        node.pause_commits()
    else:
        node.operations.hold_outcomes()
    stream[1].write(request)
    await node.operations.wait_for_calls(1)
    return stream


def reset(writer: asyncio.StreamWriter) -> None:
    """Disconnect with a TCP reset. An ordinary close looks to the node as if only the sending side had closed."""
    peer: socket.socket = writer.get_extra_info("socket")
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


async def exchange(port: int, data: bytes) -> bytes:
    """Send bytes on a new connection, and return everything that the server sends until it closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(data)
        await writer.drain()
        async with asyncio.timeout(10):
            return await reader.read()
    except ConnectionResetError:
        return b""
    finally:
        writer.close()


async def read_response(stream: Stream, is_head: bool = False) -> RawResponse:
    """Read the next response. `is_head` says that the request was a HEAD request, whose response has no body."""
    headers = await read_headers(stream[0])
    lengths = [line for line in headers.split(b"\r\n") if line.startswith(b"Content-Length: ")]
    length = int(lengths[0].split()[1]) if lengths and not is_head else 0
    async with asyncio.timeout(30):
        return RawResponse(status_of(headers), headers, await stream[0].readexactly(length))


async def read_headers(reader: asyncio.StreamReader) -> bytes:
    """Read the status line and the headers of the next response."""
    async with asyncio.timeout(10):
        return await reader.readuntil(b"\r\n\r\n")


def status_of(response: bytes) -> int:
    """Return the status code from the first line of a response."""
    return int(response.split(b" ", 2)[1])
