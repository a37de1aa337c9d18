"""A helper that sends POST /v1/batch."""

from typing import Any

from tests.integration.kvstore.server.http.in_process_node import HttpNode, HttpResponse


async def post_batch(node: HttpNode, *operations: Any, query: str = "?timeout=1m") -> HttpResponse:
    """Send a batch. The default timeout is long enough that a slow machine does not affect the results."""
    return await node.request("POST", f"/v1/batch{query}", json={"operations": operations})
