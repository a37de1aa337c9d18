"""Sends a request to a cluster, and returns its final response. This is the entry point of the HTTP client.

node_pool.py chooses nodes, attempts.py sends the attempts, calls.py builds each HTTP request, and retry_policy.py
decides what may follow a failure.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable, Mapping
from typing import Any

from kvstore.backends.cluster.encoding.responses import decode_response
from kvstore.backends.cluster.node_request import AlreadyApplied, Request
from kvstore.backends.cluster.pool.node_pool import NodePool
from kvstore.backends.cluster.retries.attempts import RELEASE_TIMEOUT_S, RequestAttempts
from kvstore.backends.cluster.retries.retry_policy import rejects_idempotency_key
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.errors import Overloaded, ReadTimedOut

__all__ = ["GET_JSON_TIMEOUT_S", "RELEASE_TIMEOUT_S", "AlreadyApplied", "Nodes", "Request", "rejects_idempotency_key"]

REQUESTS_MAX = 128
"""The requests that one client has in progress, apart from waits for locks. More would only queue in the nodes."""
GET_JSON_TIMEOUT_S = 5.0


class Nodes(NodePool):
    """Sends requests to the nodes at some addresses. Use it on one event loop, as an async context manager."""

    def __init__(
        self,
        endpoints: str | Iterable[str],
        credentials: Credentials = NO_CREDENTIALS,
        *,
        routing: bool = False,
        retry: bool = True,
        source: random.Random | None = None,
    ) -> None:
        """With `routing`, a request starts at the node that does not have to forward it. With `is_patient`, a node
        that failed is tried again while there is time. Otherwise each node is tried once.

        Raises ValueError for an invalid endpoint or an unusable credentials file.
        """
        super().__init__(endpoints, credentials, routing=routing, retry=retry, source=source)
        self.stream = self.connections.stream

    async def __aenter__(self) -> Nodes:
        self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def open(self) -> None:
        """Prepare for requests on the running event loop. `async with` calls this."""
        super().open()
        self._concurrency_limit = asyncio.Semaphore(REQUESTS_MAX)

    async def send(self, request: Request, timeout_s: float) -> NodeResponse:
        """Return a response with a status below 400. Raises KvstoreError, or AlreadyApplied (see Request.done_if)."""
        attempts = RequestAttempts(self, request, timeout_s)
        # A wait for a lock may last minutes, and must not block other requests. The semaphore is not thread-safe.
        if request.wait_s > 0 or not attempts.starts_on_loop:
            return await attempts.run()
        try:
            if self._concurrency_limit.locked():
                async with asyncio.timeout_at(attempts.deadline_s):
                    await self._concurrency_limit.acquire()
            else:
                await self._concurrency_limit.acquire()
        except TimeoutError:
            detail = (
                f"{REQUESTS_MAX} calls of this client are under way already, and none ended in time; nothing was sent."
            )
            raise ReadTimedOut(detail) if request.is_read else attempts.unsent_error(Overloaded(detail)) from None
        try:
            return await attempts.run()
        finally:
            self._concurrency_limit.release()

    async def get_json(
        self,
        path: str,
        query: Mapping[str, str] | None = None,
        *,
        only: str | None = None,
        timeout_s: float = GET_JSON_TIMEOUT_S,
    ) -> Any:
        """Return the JSON at this path, from any node or from the endpoint `only`. Raises KvstoreError."""
        response = await self.send(Request("GET", path, query or {}, only=only, is_timed=False), timeout_s)
        return decode_response(response, NodeResponse.json, is_read=True)
