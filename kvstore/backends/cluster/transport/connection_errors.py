"""Builds the errors for a request that got no response. The error class tells the caller what may have happened:

    NoNodeReachable             The connection or the TLS handshake failed, so no node processed the request.
    OutcomeUnknown              A write was sent, and may or may not have been applied.
    ReadFailed, ReadTimedOut    A read was sent, and its response broke off or did not arrive in time.

The messages are lower-case fragments, because the caller combines those of several endpoints into one message.
"""

import os
import socket
import ssl
from urllib.parse import urlsplit

from kvstore.api.failures.connection_problems import CERTIFICATE, PROTOCOL
from kvstore.backends.cluster.transport.messages import READ_METHODS
from kvstore.backends.cluster.transport.sockets import port_of
from kvstore.backends.tls_errors import certificate_error, certificate_failure, handshake_failure
from kvstore.errors import KvstoreError, NoNodeReachable, OutcomeUnknown, ReadFailed, ReadTimedOut

DEFAULT_NODE_PORT = 7001
"""The default HTTP port of a node, which an error suggests if the endpoint has no port."""
NOT_HTTP = (
    "invalid HTTP response; the endpoint may require https://, may be a node's peer port instead of its HTTP port, "
    "or may belong to another program"
)
IF_NO_TLS = "if the node does not use TLS, write http:// before its address"
CLOSED_BEFORE_REQUEST = "the server closed the connection before the request was sent"


def lost_response_error(method: str, reason: str) -> KvstoreError:
    """Return the error for a request that was sent and got no response."""
    return ReadFailed(reason) if method in READ_METHODS else OutcomeUnknown(reason)


def timeout_error(method: str, waited_s: float) -> KvstoreError:
    """Return the error for a request that was sent and whose response did not arrive in time."""
    reason = f"no response within {waited_s:.2g} s"
    return ReadTimedOut(reason) if method in READ_METHODS else OutcomeUnknown(reason)


def connect_error(error: BaseException, endpoint: str) -> NoNodeReachable:
    """Return the error that explains why a connection failed, and what may be wrong with the address."""
    url = urlsplit(endpoint)
    errno = getattr(error, "errno", None)
    if isinstance(error, ssl.SSLError):
        problem = CERTIFICATE if certificate_failure(error) else PROTOCOL
        return NoNodeReachable(
            handshake_failure(error) + port_hint(endpoint), is_lasting=True, connection_problem=problem
        )
    if isinstance(error, TimeoutError):
        reason = f"connection timeout; {IF_NO_TLS}" if url.scheme == "https" else "connection timeout"
    elif url.scheme == "https" and isinstance(error, ConnectionResetError):
        reason = f"connection reset during the TLS handshake; {IF_NO_TLS}"
    elif isinstance(error, socket.gaierror | UnicodeError):  # UnicodeError: a part of the name is empty or too long.
        reason = f"cannot resolve the host name {url.hostname!r}"
    elif isinstance(error, OSError) and getattr(error, "winerror", None):  # os.strerror lacks Windows's socket errors.
        reason = str(error.strerror)
    else:
        reason = os.strerror(errno) if errno else str(error)
    if url.scheme == "https" and isinstance(error, TimeoutError | ConnectionResetError):
        return NoNodeReachable(reason + port_hint(endpoint), connection_problem=PROTOCOL)
    return NoNodeReachable(reason + port_hint(endpoint))


def early_close_error(cause: BaseException | None = None) -> NoNodeReachable:
    """Return the error for a connection that the server closed before a request. `cause` may be a TLS alert."""
    reason = certificate_failure(cause)
    return certificate_error(reason) if reason else NoNodeReachable(CLOSED_BEFORE_REQUEST, is_there=True)


def port_hint(endpoint: str) -> str:
    """Return advice to append to a connection error if the endpoint has no port, and otherwise an empty string."""
    url = urlsplit(endpoint)
    if url.port is None and url.netloc.endswith((".db", ".sqlite", ".sqlite3")):
        return f"; for a local file, use file:{url.netloc}"
    if url.port is None and not url.path:
        port = port_of(endpoint)
        return f"; the endpoint has no port, so port {port} was used, but a node's default port is {DEFAULT_NODE_PORT}"
    return ""
