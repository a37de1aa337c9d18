"""x"""

from __future__ import annotations

import os
import socket
import ssl
from urllib.parse import urlsplit

from kvstore.api.connection_problems import CERTIFICATE, PROTOCOL
from kvstore.backends.cluster.transport.messages import READ_METHODS
from kvstore.backends.cluster.transport.sockets import port_of
from kvstore.backends.tls_errors import certificate_failure, handshake_failure
from kvstore.errors import KvstoreError, NoNodeReachable, OutcomeUnknown, ReadFailed

DEFAULT_NODE_PORT = 7001
"""The default HTTP port of a node, which an error suggests if the endpoint has no port."""
NOT_HTTP = (
    "invalid HTTP response; the endpoint may require https://, may be a node's peer port instead of its HTTP port, "
    "or may belong to another program"
)
IF_NO_TLS = "if the node does not use TLS, use http:// instead of https://"
CLOSED_BEFORE_REQUEST = "the server closed the connection before the request was sent"


def lost_response_error(method: str, reason: str) -> KvstoreError:
    """Return the error for a request that was sent and got no response."""
    return ReadFailed(reason) if method in READ_METHODS else OutcomeUnknown(reason)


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
        reason = f"not connected in time; {IF_NO_TLS}" if url.scheme == "https" else "not connected in time"
    elif url.scheme == "https" and isinstance(error, ConnectionResetError):
        reason = f"it hung up in the TLS handshake; {IF_NO_TLS}"
    elif isinstance(error, socket.gaierror | UnicodeError):  # UnicodeError: a part of the name is empty or too long.
        reason = f"no address is known for the name {url.hostname!r}"
    elif isinstance(error, OSError) and getattr(error, "winerror", None):  # os.strerror lacks Windows's socket errors.
        reason = str(error.strerror)
    else:
        reason = os.strerror(errno) if errno else str(error)
    if url.scheme == "https" and isinstance(error, TimeoutError | ConnectionResetError):
        return NoNodeReachable(reason + port_hint(endpoint), connection_problem=PROTOCOL)
    return NoNodeReachable(reason + port_hint(endpoint))


def port_hint(endpoint: str) -> str:
    """What may be wrong with an address at which no node was found."""
    if urlsplit(endpoint).port is None:
        port = port_of(endpoint)
        return (
            f"; no port was given, so {port} was asked, and a node's is {DEFAULT_NODE_PORT} unless it was told another"
        )
    return ""
