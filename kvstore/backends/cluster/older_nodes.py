"""Supports rolling upgrades, during which nodes of an older release do not know a new path or parameter yet."""

from __future__ import annotations

from collections.abc import Callable

from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.errors import KvstoreError


def _is_unknown_path(error: KvstoreError) -> bool:
    return error.status == 404


async def send_skipping_older_nodes(
    nodes: Nodes,
    request: Request,
    timeout_s: float,
    is_from_older_node: Callable[[KvstoreError], bool] = _is_unknown_path,
) -> NodeResponse:
    """Send a request like Nodes.send(), but try the next node after an error that only an older node responds with.

    By default that error is 404, which suits only a path without a key.
    """
    for _ in nodes.endpoints[1:]:
        try:
            return await nodes.send(request, timeout_s)
        except KvstoreError as error:
            if not is_from_older_node(error):
                raise
            nodes.deprioritize(next(nodes.endpoints_in_order(None)))
    return await nodes.send(request, timeout_s)
