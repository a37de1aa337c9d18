"""Sends large responses, and bounds the memory that callers can occupy by not reading them."""

from collections import Counter

from aiohttp import web

from kvstore.api.connections.slow_readers import StalledReaderTimer
from kvstore.tools.consul.errors import GatewayError

CHUNK_BYTES = 256 << 10
"""A larger body is sent in chunks, so that the requests that share the body do not each get a copy of it."""
SLOW_READER_S = 30.0
"""A caller that reads nothing of a large response for this long is disconnected."""
UNSENT_BYTES_MAX = 256 << 20
"""The limit on the total size of the response bodies that callers have not finished reading. At the limit, the gateway
rejects a read with a large result, unless it is already sending the same body.
"""
LARGE_BODY_BYTES = 1 << 20
"""The response for one Consul key is smaller than this, so it is never rejected."""


class Sender:
    def __init__(self) -> None:
        self._bodies: Counter[bytes] = Counter()
        """How many callers are receiving each body."""

    async def send(self, request: web.Request, response: web.Response) -> web.StreamResponse:
        """Send a large response, or return a small one unsent. Disconnect a caller that stops reading."""
        body = response.body
        if not isinstance(body, bytes) or len(body) <= CHUNK_BYTES or request.transport is None:
            return response
        is_new_large_read = request.method == "GET" and len(body) > LARGE_BODY_BYTES and body not in self._bodies
        if is_new_large_read and sum(map(len, self._bodies)) >= UNSENT_BYTES_MAX:
            raise GatewayError(429, "Too many large responses: other callers have not read theirs yet. Retry later.")
        stream = web.StreamResponse(status=response.status, headers=response.headers)
        stream.content_length = len(body)
        self._bodies[body] += 1
        timer = StalledReaderTimer(request.transport, SLOW_READER_S)
        try:
            await stream.prepare(request)
            for start in range(0, len(body), CHUNK_BYTES):
                await stream.write(body[start : start + CHUNK_BYTES])
        except ConnectionError:
            if request.transport is not None:
                request.transport.abort()
        finally:
            timer.cancel()
            self._bodies -= Counter([body])  # This removes the body when its count falls to zero.
        return stream
