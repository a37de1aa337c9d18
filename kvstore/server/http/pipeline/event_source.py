"""Keeps a browser's EventSource reconnecting while a node can't serve its watch.

An EventSource reconnects after a stream has ended, but gives up for good after any status other than 200 (WHATWG HTML,
section 9.2.3). It therefore gets an empty stream where every other client gets 429 or 503.
"""

from aiohttp.web import BaseRequest

from kvstore.api.paths import EVENT_STREAM, OBSERVE, WATCH
from kvstore.server.http.access.cors import cors_headers, has_cors_headers
from kvstore.server.http.responses.response import NOSNIFF, Response

STREAM_HEADERS = (
    f"Content-Type: {EVENT_STREAM}; charset=utf-8\r\nCache-Control: no-store\r\nX-Accel-Buffering: no\r\n{NOSNIFF}"
)
RETRY_MS = 2_000


def is_event_source(request: BaseRequest) -> bool:
    """Return whether a request is a watch from a browser's EventSource, judging by the headers that it must send."""
    return (
        request.method == "GET"
        and (request.raw_path.partition("?")[0] == WATCH or request.raw_path.startswith(OBSERVE))
        and request.headers.get("Accept") == EVENT_STREAM
        and request.headers.get("Cache-Control") == "no-cache"
    )


def retry_later(request: BaseRequest, rejection: Response) -> Response:
    """Convert a rejection of a browser's watch into an event stream that only tells the browser when to reconnect.

    The error is included as a comment. The browser treats the stream as open, so the page may list the keys and then
    miss changes until it reconnects. A watch without an event id is therefore given an invalid one. When the browser
    reconnects with that id, it gets a `reset` event, which tells the page to list the keys again.
    """
    has_id = request.headers.get("Last-Event-ID") or request.query.get("after")
    body = b": unavailable: %b\nretry: %d\n%b\n" % (rejection.body, RETRY_MS, b"" if has_id else b"id: 0\n")
    cors = "" if has_cors_headers(rejection.common_headers) else cors_headers(request)
    response = Response(200, STREAM_HEADERS + cors, body)
    response.common_headers = rejection.common_headers
    response.keep_alive = False
    return response
