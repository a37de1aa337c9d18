"""Delivers one attempt of a request to one node, and waits for the response.

If there are other nodes, a write waits only for as long as its node responds to probes (pool/liveness_probe.py). A
write that cannot be retried also waits for a node that has closed its port to shut down, because that node finishes its
requests. The errors are those of transport/connection_errors.py.
"""

from collections.abc import Callable

from kvstore.api.bodies.shared_calls import Call
from kvstore.backends.cluster.pool.liveness_probe import PROBE_TIMEOUT_S_MAX
from kvstore.backends.cluster.retries.retry_policy import RetryPolicy
from kvstore.backends.cluster.transport.connection_errors import timeout_error
from kvstore.backends.cluster.transport.messages import ExchangeResult, NodeResponse, Pending
from kvstore.backends.cluster.transport.small_client import Exchange
from kvstore.errors import KvstoreError, NoNodeReachable, OutcomeUnknown


class Delivery:
    def __init__(self, policy: RetryPolicy, endpoint: str) -> None:
        self._pool = policy.pool
        self._request = policy.request
        self._policy = policy
        self._endpoint = endpoint
        self._now_s = policy.pool.now_s
        self._is_written = False
        """Whether the node may have received the request. It is up to date once _send() has ended."""

    async def run(
        self,
        call: Call,
        exchange: Exchange | None,
        deadline_s: float,
        quiet_s: float,
        on_suspect: Callable[[], None] | None,
    ) -> NodeResponse:
        """Return the response to a call, which is on its way already if there is an `exchange`.

        The time for connecting is added to `deadline_s`, as far as the request's own deadline allows. A write starts
        to probe its node after `quiet_s`.
        """
        try:
            sending = self._send(call, exchange, deadline_s)
            if self._request.is_read or len(self._pool.node_endpoints) == 1 or self._needs_no_probes(deadline_s):
                return await sending
            response = await self._pool.liveness.while_responsive(
                self._endpoint, sending, quiet_s, on_suspect, self._must_wait
            )
        finally:
            if exchange is not None:
                exchange.abandon()
        if response is not None:
            return response
        if self._is_written:
            raise OutcomeUnknown("the node stopped responding")
        raise NoNodeReachable("connection timeout")

    def _needs_no_probes(self, deadline_s: float) -> bool:
        """Return True for an attempt of a renewal that another attempt can overtake or follow.

        A probe needs a second connection. A flooded node may be slow to accept that, although it serves the renewal.
        """
        return self._request.renews_lock or (self._request.is_renewal and deadline_s < self._policy.deadline_s)

    def _must_wait(self) -> bool:
        """Return True if the write must stay at a node that has failed a probe.

        If a retry meets silence too, the cluster is probably busy, and more attempts would compete for the same keys.
        A write that cannot be retried stays at a node that may be stopping or the only node.
        """
        errors = self._policy.connection_errors.values()
        if self._policy.key is not None and any(isinstance(error, OutcomeUnknown) for error in errors):
            return self._now_s() - self._pool.liveness.last_response_s(self._endpoint) < PROBE_TIMEOUT_S_MAX
        can_retry = self._policy.key is not None or self._request.may_repeat
        return not can_retry and (self._pool.may_be_draining(self._endpoint) or self._pool.may_be_one_node)

    async def _send(self, call: Call, exchange: Exchange | None, deadline_s: float) -> NodeResponse:
        if exchange is not None and (response := await self._result_of(exchange, deadline_s)) is not None:
            return response
        sent_s = self._now_s()
        if deadline_s <= sent_s:
            raise NoNodeReachable("timeout before the request was sent")
        response = await self._pool.connections.send(
            self._endpoint,
            call.method,
            call.target,
            deadline_s - sent_s,
            headers=call.headers,
            body=call.body,
            connect_s=self._policy.connect_s(),
            on_written=self._note_written,
        )
        self._pool.ids.note_time(self._endpoint, response.headers, self._now_s() - sent_s)
        return response

    def _note_written(self) -> None:
        self._is_written = True

    async def _result_of(self, exchange: Exchange, deadline_s: float) -> NodeResponse | None:
        """Wait for the response to a pipelined request, or return None if the request was not sent."""
        began_s = self._now_s()
        connect_deadline_s = began_s + self._policy.connect_s()
        result: ExchangeResult = Pending.SLOW
        try:
            while result is Pending.SLOW and not exchange.is_written and self._now_s() < connect_deadline_s:
                result = await exchange.result
            if result is Pending.SLOW and exchange.is_written:
                result = await exchange.wait(min(deadline_s + self._now_s() - began_s, self._policy.deadline_s))
        finally:
            exchange.abandon()
            self._is_written = exchange.is_written and result is not Pending.NOT_SENT
        if result is Pending.SLOW:
            if not exchange.is_written:
                raise NoNodeReachable("connection timeout")
            raise timeout_error(self._request.method, self._now_s() - self._policy.began_s)
        if isinstance(result, KvstoreError):
            raise result
        return result if isinstance(result, NodeResponse) else None
