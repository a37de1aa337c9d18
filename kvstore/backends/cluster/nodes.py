"""Sends a request to a cluster and returns the final response. This module is the entry point of the HTTP client.

The package `pool` chooses the nodes, and the package `retries` makes the attempts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

from kvstore.backends.cluster.encoding.responses import decode_response
from kvstore.backends.cluster.node_request import AlreadyApplied, Request
from kvstore.backends.cluster.pool.node_pool import NodePool
from kvstore.backends.cluster.retries.attempts import RELEASE_TIMEOUT_S, RequestAttempts
from kvstore.backends.cluster.retries.retry_policy import RetryPolicy, rejects_idempotency_key
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.scheduling import timers, waits
from kvstore.errors import KvstoreError, Overloaded, ReadTimedOut

__all__ = ["GET_JSON_TIMEOUT_S", "RELEASE_TIMEOUT_S", "AlreadyApplied", "Nodes", "Request", "rejects_idempotency_key"]

REQUESTS_MAX = 128
"""The most requests that one client has in progress for every three nodes, not counting waits for locks. More would
only queue in the nodes.
"""
QUEUE_POLL_S = 0.002
"""The shortest pause after which a blocking call that waits for a free slot looks again."""
QUEUE_POLL_S_PER_REQUEST = 0.0001
"""The pause grows by this much for each request that must end first, which is less than the fastest request takes."""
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
        self._slots = self._requests_max
        self._concurrency_limit = asyncio.Semaphore(self._slots)

    @property
    def _requests_max(self) -> int:
        return REQUESTS_MAX * (len(self.node_endpoints) // 3 or 1)

    def _reset(self) -> None:
        super()._reset()
        self._blocking_requests: dict[RequestAttempts, None] = {}
        """The requests of blocking calls, oldest first. Those after the first `_requests_max` have to wait."""

    async def send(self, request: Request, timeout_s: float) -> NodeResponse:
        """Send a request, with retries, and return a response whose status is below 400.

        Raise KvstoreError if the request fails, or AlreadyApplied as described at Request.done_if.
        """
        if waits.is_blocking():
            self.reset_if_forked()
            attempts = RequestAttempts(self, request, timeout_s, True)
            requests = self._blocking_requests
            try:
                requests[attempts] = None
                must_queue = len(requests) > self._requests_max and not request.is_lease_update
                if must_queue and not await self._wait_for_slot(requests, attempts):
                    raise _too_many_requests_error(attempts.policy, self._requests_max)
                response = await attempts.run()
            except KvstoreError:
                await self.finish_measuring(attempts.policy.deadline_s)
                raise
            finally:
                requests.pop(attempts, None)
            await self.finish_measuring(attempts.policy.deadline_s)
            return response
        attempts = RequestAttempts(self, request, timeout_s, False)
        # A wait for a lock may last minutes, and must not block other requests. A lease must not expire behind requests
        # that wait for a rate limit.
        if request.wait_s > 0 or request.is_lease_update:
            return await attempts.run()
        try:
            if self._concurrency_limit.locked():
                while self._slots < self._requests_max:  # The client has found more nodes.
                    self._slots += 1
                    self._concurrency_limit.release()
                async with timers.timeout_at(attempts.policy.deadline_s):
                    await self._concurrency_limit.acquire()
            else:
                await self._concurrency_limit.acquire()
        except TimeoutError:
            raise _too_many_requests_error(attempts.policy, self._slots) from None
        try:
            return await attempts.run()
        finally:
            self._concurrency_limit.release()

    async def _wait_for_slot(self, requests: Iterable[RequestAttempts], attempts: RequestAttempts) -> bool:
        """Wait until a blocking call's request is among the oldest `_requests_max`. Return False at its deadline.

        The call polls, because no semaphore works for both threads and greenlets and also survives an interruption.
        """
        began_s = self.now_s()
        while (ahead := list(requests).index(attempts) + 1 - self._requests_max) > 0:
            now_s = self.now_s()
            if now_s >= attempts.policy.deadline_s:
                return False
            pause_s = max(QUEUE_POLL_S, ahead * QUEUE_POLL_S_PER_REQUEST, (now_s - began_s) / 10)
            await waits.sleep(min(pause_s, attempts.policy.deadline_s - now_s))
        return True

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


def _too_many_requests_error(policy: RetryPolicy, limit: int) -> KvstoreError:
    detail = (
        f"Timeout: this client already has {limit} requests in progress, and none of them finished in time. "
        "Nothing was sent. Make fewer concurrent calls, or use a longer timeout."
    )
    return policy.unsent_error(ReadTimedOut(detail) if policy.request.is_read else Overloaded(detail))
