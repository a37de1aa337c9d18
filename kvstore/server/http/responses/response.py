"""The HTTP response class, which serializes itself and writes directly to the socket.

The headers of a response are one formatted string, and the headers and body are sent in a single write. aiohttp's
web.Response builds a multidict and checks for cookies, compression and payload types, which costs as much as the rest
of the request. Three rules make the direct write safe:

- Every header value was validated when it entered the system (content types, request ids, node names).
- The length of the body is always known.
- Nothing is sent until the whole response is ready.
"""

import email.utils
from functools import lru_cache
from http import HTTPStatus
from typing import Protocol, cast

import msgspec
from aiohttp import ClientConnectionResetError
from aiohttp.web import BaseRequest

from kvstore.server.http.request_types import AnyRequest

_STATUS_LINES = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n" for status in HTTPStatus}
_WITHOUT_LENGTH = (HTTPStatus.NOT_MODIFIED.value, HTTPStatus.NO_CONTENT.value)
NOSNIFF = "X-Content-Type-Options: nosniff\r\n"
"""Stops a browser from guessing the content type, because responses contain keys that untrusted users may choose."""
JSON_HEADERS = f"Content-Type: application/json\r\n{NOSNIFF}"
JSON_NO_STORE_HEADERS = f"{JSON_HEADERS}Cache-Control: no-store\r\n"
"""The header lines of a JSON response that must not be cached."""
REPLAYED = "Idempotent-Replayed: true\r\n"
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
LARGE_BODY_BYTES = 4 << 20
"""A response body above this size is written separately from its headers, to avoid copying the body."""


class ResponseConnection(Protocol):
    """The methods that a Response calls on its connection. ServerConnection implements them."""

    async def wait_for_fast_path(self) -> None:
        """Wait until an earlier request that bypassed aiohttp has been answered. Raises ConnectionResetError."""

    def aiohttp_request_finished(self, keep_alive: bool) -> None:
        """Record that the response to aiohttp's current request has been written."""


class Response:
    """A complete HTTP response. It implements what aiohttp needs from a response: prepare, write_eof and keep_alive."""

    __slots__ = ("_request", "body", "common_headers", "headers", "keep_alive", "status")

    def __init__(self, status: int, headers: str, body: bytes) -> None:
        """Create a response. `headers` is a string of validated header lines, each ending in CRLF."""
        self.status = status
        self.headers = headers
        self.body = body
        self.common_headers = ""
        """The header lines that the dispatcher adds to every response, such as Date and X-Request-Id."""
        self.keep_alive = True

    async def prepare(self, request: BaseRequest) -> None:
        """Wait until earlier responses on the connection are sent. aiohttp calls this method before write_eof()."""
        self._request = request
        await cast(ResponseConnection, request.protocol).wait_for_fast_path()

    async def write_eof(self) -> None:
        """Send the whole response. Raises ConnectionError if the client has disconnected."""
        request = self._request
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ClientConnectionResetError("The client has disconnected.")
        if len(self.body) > LARGE_BODY_BYTES and request.method != "HEAD":
            transport.write(self._header_block(request))
            transport.write(self.body)
        else:
            transport.write(self.serialize(request))
        if request.protocol.writing_paused:
            await request.writer.drain()
            if request.transport is None:
                raise ClientConnectionResetError("The connection was closed before the client had read the response.")
        cast(ResponseConnection, request.protocol).aiohttp_request_finished(self.keep_alive)

    def serialize(self, request: AnyRequest) -> bytes:
        """Return the bytes of the response. Clear `keep_alive` if the request asked to close the connection."""
        header_block = self._header_block(request)
        return header_block if request.method == "HEAD" else header_block + self.body

    def _header_block(self, request: AnyRequest) -> bytes:
        length = "" if self.status in _WITHOUT_LENGTH else f"Content-Length: {len(self.body)}\r\n"
        connection = ""
        if not (self.keep_alive and request.keep_alive):
            self.keep_alive = False
            connection = "Connection: close\r\n"
        elif request.version.minor == 0:
            connection = "Connection: keep-alive\r\n"
        status_line = _STATUS_LINES[self.status]
        return f"{status_line}{self.headers}{length}{connection}{self.common_headers}\r\n".encode("ascii")


class HeadOfStream(Response):
    """The response to a HEAD request for a stream, which has no Content-Length (RFC 9110, section 8.6)."""

    __slots__ = ()

    def _header_block(self, request: AnyRequest) -> bytes:
        return super()._header_block(request).replace(b"\r\nContent-Length: 0\r\n", b"\r\n", 1)


class PrebuiltResponse(Response):
    """An HTTP response that is already serialized to bytes, and that keeps its connection open."""

    __slots__ = ("_serialized",)

    def __init__(self, serialized: bytes) -> None:
        self._serialized = serialized
        self.keep_alive = True

    def serialize(self, request: AnyRequest) -> bytes:
        """Return the bytes that were passed to the constructor."""
        return self._serialized


def json_response(content: object, status: int = 200, headers: str = "") -> Response:
    """Return a JSON response that proxies and browsers must not cache."""
    return Response(status, f"{JSON_NO_STORE_HEADERS}{headers}", msgspec.json.encode(content))


@lru_cache(1)
def http_date(unix_s: int) -> str:
    return email.utils.formatdate(unix_s, usegmt=True)
