"""During an upgrade some nodes don't know a path yet, which others serve."""

from __future__ import annotations

from kvstore.backends.cluster.connections import NodeAnswer
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.errors import KvstoreError


async def ask_past_older(nodes: Nodes, request: Request, timeout_s: float) -> NodeAnswer:
    """As Nodes.ask(), for a path that names no key; 404 only where the other nodes can't help either."""
    for _ in nodes.endpoints[1:]:
        try:
            return await nodes.ask(request, timeout_s)
        except KvstoreError as error:
            if error.status != 404:
                raise
            nodes.pass_over(next(nodes.in_order(None)))
    return await nodes.ask(request, timeout_s)
