"""Sends a request to a cluster, and returns its final response. This is the entry point of the HTTP client.

node_pool.py chooses nodes, attempts.py sends the attempts, calls.py builds each HTTP request, and retry_policy.py
decides what may follow a failure.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable, Mapping
from typing import Any

from kvstore.backends.cluster.attempts import GIVE_BACK_S, Attempts
from kvstore.backends.cluster.connections import NodeAnswer
from kvstore.backends.cluster.node_pool import NodePool
from kvstore.backends.cluster.node_request import AppliedBefore, Request
from kvstore.backends.cluster.responses import read
from kvstore.backends.cluster.retry_policy import refuses_key
from kvstore.backends.credentials import NOBODY, Credentials
from kvstore.errors import Overloaded, ReadTimedOut

__all__ = ["GIVE_BACK_S", "LOOK_TIMEOUT_S", "AppliedBefore", "Nodes", "Request", "refuses_key"]

REQUESTS_MAX = 128
"""The requests that one client has in progress, apart from waits for locks. More would only queue in the nodes."""
LOOK_TIMEOUT_S = 5.0


class Nodes(NodePool):
    """Sends requests to the nodes at some addresses. Use it on one event loop, as an async context manager."""

    def __init__(
        self,
        endpoints: str | Iterable[str],
        credentials: Credentials = NOBODY,
        *,
        routing: bool = False,
        is_patient: bool = True,
        source: random.Random | None = None,
    ) -> None:
        """With `routing`, a request starts at the node that does not have to forward it. With `is_patient`, a node
        that failed is tried again while there is time. Otherwise each node is tried once.

        Raises ValueError for an invalid endpoint or an unusable credentials file.
        """
        super().__init__(endpoints, credentials, routing=routing, is_patient=is_patient, source=source)
        self.stream = self.connections.stream

    async def __aenter__(self) -> Nodes:
        self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def open(self) -> None:
        """Prepare for requests on the running event loop. `async with` calls this."""
        super().open()
        self._room = asyncio.Semaphore(REQUESTS_MAX)

    async def ask(self, request: Request, timeout_s: float) -> NodeAnswer:
        """Return a response with a status below 400. Raises KvstoreError, or AppliedBefore (see Request.done_if)."""
        attempts = Attempts(self, request, timeout_s)
        # A wait for a lock may last minutes, and must not block other requests. The semaphore is not thread-safe.
        if request.wait_s > 0 or not attempts.starts_on_loop:
            return await attempts.run()
        try:
            if self._room.locked():
                async with asyncio.timeout_at(attempts.end_s):
                    await self._room.acquire()
            else:
                await self._room.acquire()
        except TimeoutError:
            detail = (
                f"{REQUESTS_MAX} calls of this client are under way already, and none ended in time; nothing was sent."
            )
            raise ReadTimedOut(detail) if request.is_read else attempts.unsent(Overloaded(detail)) from None
        try:
            return await attempts.run()
        finally:
            self._room.release()

    async def look(
        self,
        path: str,
        query: Mapping[str, str] | None = None,
        *,
        only: str | None = None,
        timeout_s: float = LOOK_TIMEOUT_S,
    ) -> Any:
        """Return the JSON at this path, from any node or from the endpoint `only`. Raises KvstoreError."""
        answer = await self.ask(Request("GET", path, query or {}, only=only, is_timed=False), timeout_s)
        return read(answer, NodeAnswer.json, is_read=True)
