"""Handles POST /v1/calls, which carries several independent requests ("calls") in one HTTP request.

Each call is dispatched, authorised, counted and audited like a request of its own. The responses are streamed as the
calls finish, so that a slow key does not delay the other calls. Sharing a request saves the client and the node the
cost of HTTP for each call, which is a large part of the cost of a get.
"""

import asyncio
import re
from collections import defaultdict
from functools import partial
from typing import Any, cast

import msgspec
from aiohttp import HttpVersion11, hdrs
from multidict import CIMultiDict, CIMultiDictProxy

from kvstore.api.bodies import shared_calls
from kvstore.api.bodies.shared_calls import Call, CallResponse
from kvstore.api.headers.sickness import SICK
from kvstore.api.paths import REGISTRATION
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.request_types import AnyRequest, FastRequest
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import NOSNIFF, Response
from kvstore.server.metrics import NO_OPERATION

BODY_BYTES_MAX = 4 << 20
"""The size limit of the body of POST /v1/calls. It fits the maximum number of sub-requests, each with the largest
allowed body in base64.
"""
LINGER_S = 0.01
"""How long the response to one sub-request of POST /v1/calls is held back to wait for the others. Usually all finish in
this time, so one socket write sends them all.
"""
_HEADERS = f"Content-Type: application/x-ndjson\r\n{NOSNIFF}Cache-Control: no-store\r\nX-Accel-Buffering: no\r\n"
_STREAM_START = f"HTTP/1.1 200 OK\r\n{_HEADERS}Transfer-Encoding: chunked\r\n\r\n".encode()
_INHERITED_HEADERS = (hdrs.HOST, hdrs.AUTHORIZATION)
_is_target = re.compile(shared_calls.TARGET_PATTERN).fullmatch
_is_header_value = re.compile(shared_calls.HEADER_VALUE_PATTERN).fullmatch
_decode = msgspec.json.Decoder(list[Call]).decode
_encode_lines = msgspec.json.Encoder().encode_lines


async def post_calls(context: RequestContext) -> None:
    """Handle POST /v1/calls, which carries several sub-requests, when its body may still be arriving."""
    _SharedRequest(context).start(await context.read_body(BODY_BYTES_MAX))


def begin_calls(context: RequestContext, body: bytes) -> None:
    """Handle POST /v1/calls without creating an asyncio task, when the whole body has already arrived."""
    context.body_bytes = context.service.bodies.account_for(body, BODY_BYTES_MAX)
    _SharedRequest(context).start(body)


def _parse(body: bytes) -> list[Call]:
    """Parse and validate the sub-requests in the body of POST /v1/calls.

    If any is malformed, raise so that none runs.
    """
    try:
        calls = _decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Problem("bad-json", f"Invalid JSON list of calls: {str(error)!a:.200}. Nothing was done.") from None
    if not 0 < len(calls) <= shared_calls.CALLS_MAX:
        raise Problem(
            "bad-request",
            f"Invalid number of calls: /v1/calls takes 1 to {shared_calls.CALLS_MAX} sub-requests. Nothing was done.",
        )
    for index, call in enumerate(calls):
        is_allowed = shared_calls.may_share(call.method, call.target) and call.headers.keys() <= shared_calls.HEADERS
        is_well_formed = _is_target(call.target) and all(map(_is_header_value, call.headers.values()))
        if not (is_allowed and is_well_formed and len(call.body) <= shared_calls.CALL_BODY_BYTES_MAX):
            detail = (
                f"Invalid call at index {index}: its route, headers or size are not allowed in /v1/calls. "
                "Nothing was done. Send that call as a separate request."
            )
            raise Problem("bad-request", detail)
    return calls


class _EndOfStream(Response):
    """The last chunk of a streamed response, whose status line and headers have already been sent."""

    __slots__ = ()

    def _header_block(self, request: AnyRequest) -> bytes:
        self.keep_alive = True  # It is too late for a stopping node to send "Connection: close".
        return b""


class _SharedRequest:
    """Runs the sub-requests of one POST /v1/calls request, and collects their responses."""

    def __init__(self, context: RequestContext) -> None:
        self._context = context
        self._finished: list[CallResponse] = []
        self._running = 0
        self._timer: asyncio.TimerHandle | None = None
        self._is_streaming = False

    def start(self, body: bytes) -> None:
        """Parse the body of POST /v1/calls and start all of its sub-requests. Raises Problem if the body is invalid."""
        context = self._context
        calls = _parse(body)
        outer = context.request.headers
        inherited = {name: outer[name] for name in _INHERITED_HEADERS if name in outer}
        parse_caches: defaultdict[tuple[str | None, ...], dict[Any, Any]] = defaultdict(dict)
        # Admission control measures the latency of each call, so it must ignore the shared request.
        context.exclude_from_latency()
        context.operation = NO_OPERATION  # From here on, each call is counted under its own operation.
        self._running = len(calls)
        for index, call in enumerate(calls):
            headers = CIMultiDict(inherited | call.headers)
            # Among the headers that a call may have, only the values of these two affect a cached result.
            parse_cache = parse_caches[call.headers.get("Content-Type"), call.headers.get(REGISTRATION), *call.headers]
            request = FastRequest(call.method, call.target, CIMultiDictProxy(headers), parse_cache)
            context.dispatch_call(request, call.body, partial(self._on_response, index, call.method))

    def _on_response(self, index: int, method: str, response: Response) -> None:
        if method == "GET" and len(response.body) > shared_calls.RESPONSE_BYTES_MAX:
            self._finished.append(CallResponse(index, shared_calls.SEND_ALONE, "", b""))
        else:
            sends_client_away = not response.keep_alive or SICK in response.common_headers
            headers = response.headers + response.common_headers if sends_client_away else response.headers
            self._finished.append(CallResponse(index, response.status, headers, response.body))
        self._running -= 1
        if not self._running:
            self._finish()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LINGER_S, self._flush)

    def _flush(self) -> None:
        """Stream the responses of the sub-requests that have finished.

        HTTP/1.0 has no chunked encoding, so an HTTP/1.0 client gets all responses at the end. So does a web page,
        which needs the CORS headers that are added then, and a chunked request, whose response closes the connection.
        """
        self._timer = None
        request = self._context.request
        transport = cast("asyncio.WriteTransport | None", self._context.client.transport)
        needs_final_headers = "Origin" in request.headers or "Transfer-Encoding" in request.headers
        can_stream = request.version == HttpVersion11 and request.keep_alive and not needs_final_headers
        if can_stream and transport is not None and not transport.is_closing():
            transport.write((b"" if self._is_streaming else _STREAM_START) + self._chunk())
            self._is_streaming = True

    def _finish(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._is_streaming:
            self._context.send(_EndOfStream(200, "", self._chunk() + b"0\r\n\r\n"))
        else:
            self._context.send(Response(200, _HEADERS, _encode_lines(self._finished)))

    def _chunk(self) -> bytes:
        lines = _encode_lines(self._finished)
        self._finished = []
        return b"%x\r\n%b\r\n" % (len(lines), lines)
