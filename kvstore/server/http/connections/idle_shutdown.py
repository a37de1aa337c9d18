"""Closes a connection that has no request in progress when the node shuts down.

A client may write a request at the moment when the node closes the connection, and HTTP/1.1 has no message like the
GOAWAY of HTTP/2 to say that this request was not read. So the node sends a 503 response before it closes the
connection. A client that has written a request, or writes one later, reads the 503 as the response to that request,
and can safely send the request to another node.

General HTTP libraries may log a response on an idle keep-alive connection as an error, and have their own rules for a
reused connection that closes. Their idle connections are therefore closed without a response. A proxy that forwards the
Python client's User-Agent header does get the 503, and discards the idle connection.
"""

import select

import msgspec

from kvstore.server.http.connections.connection import ServerConnection
from kvstore.server.http.responses.problems import Problem, problem_document

_DETAIL = "Unavailable: this node is stopping and did not read the request. Nothing was done. Try another node."


def has_unread_request(connection: ServerConnection) -> bool:
    """Return True if the client has sent bytes that the node has not started to handle as a request."""
    if connection.transport is None or connection.transport.is_closing():
        return False
    if connection.knows_boundaries and connection.pending_bytes:
        return True
    poll = select.poll()
    poll.register(connection.transport.get_extra_info("socket").fileno(), select.POLLIN)
    return bool(poll.poll(0))


def close_idle_connection(connection: ServerConnection) -> None:
    """Close a connection that has no request in progress, and make sure that no further request on it runs."""
    has_ended = connection.refuses_requests  # Clients reject a "Connection: close" response if more bytes follow it.
    connection.refuses_requests = True
    transport = connection.transport
    if transport is not None and not (has_ended or transport.is_closing()):
        is_new = connection.idle_since_s is None
        if connection.is_python_client or is_new or has_unread_request(connection):
            transport.write(_stopping_response(connection.dispatcher.next_request_id()))
    connection.force_close()


def _stopping_response(request_id: str) -> bytes:
    """Build the last 503, on which a client depends if it has missed the notice period.

    The client cannot rely on it on systems such as Windows that discard a response when the connection is reset,
    through a proxy or a port forwarder, or for a write with a header value that is not ASCII. A drain timeout below
    0.3 s shortens the notice period, and so makes these cases more likely.
    """
    body = msgspec.json.encode(problem_document(Problem("quorum-unavailable", _DETAIL), "not-applied", request_id))
    headers = (
        "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/problem+json\r\nCache-Control: no-store\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\nX-Request-Id: {request_id}\r\nKV-Stopping: true\r\n\r\n"
    )
    return headers.encode() + body
