"""Decides whether a new connection is safe for a write that cannot be retried.

A stopping node responds on every connection that it has accepted, if only with a 503. However, the kernel resets a
connection that arrives just as the node closes its port, and a write on that connection would have an unknown outcome.

A node keeps its port open for a notice period after its first response with the KV-Stopping header. So a connection is
certain to be accepted if it was established soon after the client sent a request whose response lacked that header.
This is the normal case, and costs nothing. On any other new connection, the client first sends a liveness probe.
"""

from collections.abc import Callable, Mapping

from kvstore.api.bodies.shared_calls import Call
from kvstore.api.paths import LOCKS
from kvstore.backends.cluster.transport.messages import READ_METHODS
from kvstore.process.unpatched import monotonic

OPEN_S = 0.25
"""How long after a request the client relies on the port being open. It is less than a node's notice period."""


class OpenPorts:
    """Tracks until when each node is certain to accept connections. Any thread may use an instance."""

    def __init__(self, has_other_nodes: Callable[[], bool] = lambda: False) -> None:
        self._has_other_nodes = has_other_nodes
        self._open_until_s: dict[str, float] = {}

    def note_response(self, endpoint: str, headers: Mapping[str, str], sent_s: float) -> None:
        """Record the response to a request that was sent at `sent_s`, a value of monotonic()."""
        if "KV-Stopping" not in headers:
            self._open_until_s[endpoint] = sent_s + OPEN_S

    def is_open(self, endpoint: str) -> bool:
        """Return True if the node is certain to accept the connections that have been established by now."""
        return monotonic() < self._open_until_s.get(endpoint, 0.0)

    def needs_accepted_connection(self, call: Call) -> bool:
        """Return True if a reset would make the call's outcome unknown, and the call could go to another node."""
        may_retry = call.method in READ_METHODS or "Idempotency-Key" in call.headers or call.target.startswith(LOCKS)
        return not may_retry and self._has_other_nodes()
