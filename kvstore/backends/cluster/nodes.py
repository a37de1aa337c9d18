"""Sends a request to a cluster and returns the final response. This module is the entry point of the HTTP client.

The package `pool` chooses the nodes, and the package `retries` makes the attempts.
"""

from collections.abc import Mapping
from typing import Any

from kvstore.backends.cluster.encoding.responses import decode_response
from kvstore.backends.cluster.node_request import AlreadyApplied, Request
from kvstore.backends.cluster.pool.node_pool import NodePool
from kvstore.backends.cluster.request_slots import LoopSlots, wait_for_blocking_slot
from kvstore.backends.cluster.retries.attempts import RequestAttempts
from kvstore.backends.cluster.retries.lock_tokens import RELEASE_TIMEOUT_S
from kvstore.backends.cluster.retries.retry_loop import run_attempts
from kvstore.backends.cluster.retries.retry_policy import RetryPolicy, rejects_idempotency_key
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.errors import KvstoreError
from kvstore.scheduling import waits

__all__ = ["GET_JSON_TIMEOUT_S", "RELEASE_TIMEOUT_S", "AlreadyApplied", "Nodes", "Request", "rejects_idempotency_key"]

REQUESTS_MAX = 128
"""The most requests that one client has in progress for every three nodes, not counting waits for locks. More would
only queue in the nodes, and a fixed limit would leave the nodes of a large or distant cluster idle.
"""
GET_JSON_TIMEOUT_S = 5.0


class Nodes(NodePool):
    """Sends requests to the nodes of a cluster, with failover and retries.

    Use it as an async context manager on one event loop. Blocking calls may use it without that.
    """

    async def __aenter__(self) -> Nodes:
        self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def open(self) -> None:
        """Prepare for requests on the running event loop. `async with` calls this method."""
        super().open()
        self._slots = LoopSlots(self._requests_max, self.now_s)

    def _requests_max(self) -> int:
        return REQUESTS_MAX * (len(self.node_endpoints) // 3 or 1)

    def _reset(self) -> None:
        super()._reset()
        self._blocking_requests: dict[RetryPolicy, None] = {}
        """The requests of blocking calls, oldest first. Those after the first _requests_max() have to wait."""

    async def send(self, request: Request, timeout_s: float) -> NodeResponse:
        """Send a request, with retries, and return a response whose status is below 400.

        Raise KvstoreError if the request fails, or AlreadyApplied as described at Request.done_if.
        """
        if waits.is_blocking():
            self.reset_if_forked()
            attempts = RequestAttempts(RetryPolicy(self, request, timeout_s), is_blocking=True)
            requests = self._blocking_requests
            try:
                requests[attempts.policy] = None
                if len(requests) > self._requests_max() and not request.is_lease_update:
                    await wait_for_blocking_slot(requests, attempts.policy, self._requests_max())
                response = await run_attempts(attempts)
            except KvstoreError:
                await self.finish_measuring(attempts.policy.deadline_s)
                raise
            finally:
                requests.pop(attempts.policy, None)
            await self.finish_measuring(attempts.policy.deadline_s)
            return response
        policy = RetryPolicy(self, request, timeout_s)
        # A wait for a lock may last minutes, and must not block other requests. A lease must not expire behind a flood,
        # or behind requests that wait for a rate limit.
        if request.wait_s > 0 or request.is_lease_update:
            return await run_attempts(RequestAttempts(policy, is_blocking=False))
        slots = self._slots
        if not slots.try_acquire():
            await slots.wait(policy)
        try:
            return await run_attempts(RequestAttempts(policy, is_blocking=False))
        finally:
            slots.release()

    async def get_json(
        self,
        path: str,
        query: Mapping[str, str] | None = None,
        *,
        only: str | None = None,
        timeout_s: float = GET_JSON_TIMEOUT_S,
    ) -> Any:
        """GET a path from any node, or from the endpoint `only`, and return the decoded JSON. Raise KvstoreError on
        failure.
        """
        response = await self.send(Request("GET", path, query or {}, only=only, is_timed=False), timeout_s)
        return decode_response(response, NodeResponse.json, is_read=True)
