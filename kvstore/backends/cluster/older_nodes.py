"""During an upgrade some nodes don't know a path yet, which others serve."""

from __future__ import annotations

from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.errors import KvstoreError


async def send_skipping_older_nodes(nodes: Nodes, request: Request, timeout_s: float) -> NodeResponse:
    """As Nodes.ask(), for a path that names no key; 404 only where the other nodes can't help either."""
    for _ in nodes.endpoints[1:]:
        try:
            return await nodes.send(request, timeout_s)
        except KvstoreError as error:
            if error.status != 404:
                raise
            nodes.deprioritize(next(nodes.endpoints_in_order(None)))
    return await nodes.send(request, timeout_s)
