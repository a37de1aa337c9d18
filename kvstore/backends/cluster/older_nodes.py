"""Supports rolling upgrades, during which nodes of an older release do not serve a new HTTP path yet."""

from __future__ import annotations

from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.errors import KvstoreError


async def send_skipping_older_nodes(nodes: Nodes, request: Request, timeout_s: float) -> NodeResponse:
    """Send a request like Nodes.send(), but try the next node after a 404 response.

    Use this function only for a path without a key, where 404 can only mean that the node does not know the path.
    """
    for _ in nodes.endpoints[1:]:
        try:
            return await nodes.send(request, timeout_s)
        except KvstoreError as error:
            if error.status != 404:
                raise
            nodes.deprioritize(next(nodes.endpoints_in_order(None)))
    return await nodes.send(request, timeout_s)
