"""Supports rolling upgrades, during which nodes of an older release do not know a new path or parameter yet."""

from __future__ import annotations

from collections.abc import Callable, Collection

from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.errors import KvstoreError, Unavailable, Unsupported

OLDER_MEMBER = "not-yet-supported"
"""The error code of a node that has a feature, but cannot use it until all members have it."""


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
    tried = 0
    while True:
        try:
            return await nodes.send(request, timeout_s)
        except KvstoreError as error:
            tried += 1
            if not is_from_older_node(error) or tried >= len(nodes.node_endpoints):
                raise
            nodes.deprioritize(nodes.first_endpoint(None, request.is_weak))


async def send_with_new_listing_options(
    nodes: Nodes, request: Request, timeout_s: float, options: Collection[str]
) -> NodeResponse:
    """Send a listing to a node that knows these query parameters. Raise Unsupported if there is none."""

    def is_from_older_node(error: KvstoreError) -> bool:
        # The client has validated these parameters, so a node rejects one only if it does not know it.
        return error.code == "bad-parameter" and error.fields.get("parameter") in options

    try:
        return await send_skipping_older_nodes(nodes, request, timeout_s, is_from_older_node)
    except KvstoreError as error:
        if "snapshot" in options and isinstance(error, Unavailable) and error.code == OLDER_MEMBER:
            raise Unsupported(error.detail, status=error.status, feature="snapshot") from error
        if not is_from_older_node(error):
            raise
        name = error.fields["parameter"]
        detail = (
            f"Unsupported listing option {name}: the node runs an older release that does not have it. "
            "Upgrade the nodes, or list without this option."
        )
        raise Unsupported(detail, status=error.status, feature=name) from error
