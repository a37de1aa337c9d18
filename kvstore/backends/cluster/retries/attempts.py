"""Sends the attempts of one request, until a response is final or the deadline has passed.

retry_policy.py decides what may follow a failure. This module handles nodes that do not respond:

- A read is also sent to the next node after a short delay (a hedged request), and the first response wins.
- A wait for a lock is also sent to the next node once its node is suspected to be down. Each attempt has its own lock
  token, and a token whose response was lost is released.
- Any other write waits for as long as its node responds to probes (pool/liveness_probe.py). If there are several nodes,
  the write is only sent to a node that has just responded and is not shutting down. A write that cannot be
  retried also waits for a node that has closed its port to shut down, because that node finishes its requests.

If a node cannot accept an idempotency key that the client generated, the write goes to that node without a key.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from typing import Any

from kvstore.api import request_ids
from kvstore.api.connection_problems import PROTOCOL
from kvstore.api.operations import ATOMIC_PATHS
from kvstore.api.paths import BATCH, COUNT, KEYS, LISTING, LOCKS, TXN
from kvstore.api.shared_calls import Call
from kvstore.backends.cluster.encoding.responses import error_of_fields, problem_fields_of
from kvstore.backends.cluster.node_request import Request
from kvstore.backends.cluster.pool.liveness_probe import QUIET_S
from kvstore.backends.cluster.pool.node_pool import MISDIRECTED, NodePool
from kvstore.backends.cluster.pool.request_ids import IssuedRequestId
from kvstore.backends.cluster.retries.call_builder import attempt_timeout_s, build_call
from kvstore.backends.cluster.retries.retry_policy import (
    ATTEMPT_S_MIN,
    OPEN_ENDED_SHARE,
    RetryPolicy,
    rejects_idempotency_key,
)
from kvstore.backends.cluster.transport.connection_errors import timeout_error
from kvstore.backends.cluster.transport.messages import NodeResponse, Pending
from kvstore.backends.cluster.transport.small_client import Exchange, SmallClient
from kvstore.backends.scheduling import waits
from kvstore.errors import KvstoreError, LockHeld, NoNodeReachable, OutcomeUnknown

QUEUED_S_MIN = 1.0
"""If a lock request was open for this long before its connection broke, assume that a node had queued it."""
RELEASE_TIMEOUT_S = 2.0
"""The timeout for releasing a lock that a lost attempt may have acquired. If the release fails, the lease expires
anyway.
"""
KEYLESS_S = 2.0
"""After a node rejects a generated idempotency key, writes of the same kind go to that node without a key for this
long.
"""
PAGE_HEDGE_DELAY_S = 2.0
"""The delay before a listing or a count with a long timeout is also sent to a second node.

These requests are expensive, and a shorter delay would make busy nodes repeat each other's work.
"""
FAST_PATH_TIMEOUT_S_MIN = 0.5
"""The shortest timeout for which a request's first attempt may be sent without a timer, to save processor time."""
CLOCK_PROBE_SHARE = 0.25
"""The fraction of its remaining time that a write may spend on fetching the cluster's time for its request id."""
NEW_TOKEN = "KV-New-Token"
_SHORT_REQUESTS = (KEYS, *ATOMIC_PATHS, TXN, LOCKS)

log = logging.getLogger("kvstore.client")


class RequestAttempts:
    """Sends one request to one node after another, as its retry policy allows."""

    def __init__(self, pool: NodePool, request: Request, timeout_s: float, is_blocking: bool) -> None:
        self._pool = pool
        self._request = request
        self._timeout_s = timeout_s
        self._now_s = pool.now_s
        policy = RetryPolicy(pool, request, timeout_s)
        self._policy = policy
        self.deadline_s = policy.deadline_s
        self._authorization = pool.connections.credentials.headers() if policy.key else {}
        """The Authorization header for all attempts with an idempotency key.

        Idempotency keys are scoped to an access token. If a retry used a newly rotated access token, the write would be
        applied again.
        """
        self._route = pool.route_of(request)
        self._may_have_id = request.may_have_id and request.is_key_optional
        self._key = request.idempotency_key
        self._may_date_key = request.is_key_optional and request.path == TXN
        self._id: IssuedRequestId | None = None
        self._tokens = {} if request.lock_tokens is None else request.lock_tokens
        self._client: SmallClient[Any] = pool.blocking if is_blocking else pool.pipeline
        self._first_exchange: Exchange | None = None
        """The request's first attempt, if _try_fast_path() has sent it and its response has not arrived yet."""

    def unsent_error(self, error: KvstoreError) -> KvstoreError:
        """Return the error to raise if this request cannot be started."""
        return self._policy.unsent_error(error)

    async def run(self) -> NodeResponse:
        """Make attempts until a node sends a successful response, and return it. Raise KvstoreError if the request
        fails.
        """
        is_known = True
        try:
            if (response := await self._try_fast_path()) is not None:
                return response
            return await self._run_with_retries()
        except OutcomeUnknown:
            is_known = False
            raise
        finally:
            if self._first_exchange is not None:
                self._first_exchange.abandon()
            if self._id is not None:
                self._pool.ids.finish(self._id, is_known=is_known)

    async def _try_fast_path(self) -> NodeResponse | None:
        """Send a request's first attempt cheaply, without a task or a timer, if the node is healthy.

        Return None if the attempt failed or is slow, in which case _run_with_retries() takes over. For a lock, this
        attempt does not join the queue, so it can go to the lock's primary and be combined with other calls in one HTTP
        request.
        """
        request = self._request
        pool = self._pool
        policy = self._policy
        if request.only is not None or self._timeout_s < FAST_PATH_TIMEOUT_S_MIN:
            return None
        route = self._route
        deadline_s = policy.attempt_deadline_s()
        if request.wait_s > 0:
            if pool.is_contended(request.path):
                return None
            route = pool.route_of(request, may_wait=False)
            deadline_s = self._now_s() + self._timeout_s - ATTEMPT_S_MIN
        endpoint = pool.first_endpoint(route, request.is_weak)
        if (
            not self._may_pipeline(endpoint)
            or endpoint in pool.stopping
            or (pool.follower is not None and not pool.follower.is_verified(endpoint))
            or policy.remaining_s() < FAST_PATH_TIMEOUT_S_MIN
        ):
            return None
        if not request.is_read and not self._may_write_at_once(endpoint):
            return None
        token = self._new_token()
        call = self._prepare_call(endpoint, token, deadline_s)
        self._first_exchange = self._client.send(endpoint, call)
        result = await self._first_exchange.result
        if not isinstance(result, NodeResponse) or (token and result.status >= 400):
            return None  # _attempt() handles the failures of a lock request.
        self._first_exchange = None
        pool.note_response(result)
        if result.status >= 400:
            self._note_failure(endpoint, self._error_of(result), result)
            return None
        if token:
            self._tokens[token] = result
        return result

    def _new_token(self) -> str:
        """Return the lock token for the next attempt, or "" if the request acquires no lock."""
        return "" if self._request.lock_tokens is None else os.urandom(24).hex()

    def _may_write_at_once(self, endpoint: str) -> bool:
        """Return True if a write can be sent to this endpoint without first checking that the node is alive."""
        pool = self._pool
        if pool.keyless_until_s:
            return False
        if pool.liveness.responded_recently(endpoint):
            return True
        return len(pool.endpoints) == 1 and not self._needs_clock(endpoint)

    def _needs_clock(self, endpoint: str) -> bool:
        """Return True if the client must fetch the cluster's time to give this write a timestamped request id."""
        wants_id = self._may_have_id and self._id is None and self._policy.key and not self._policy.may_be_applied
        return bool(wants_id) and self._pool.ids.needs_time(endpoint)

    async def _run_with_retries(self) -> NodeResponse:
        request = self._request
        policy = self._policy
        while True:
            now_s = self._now_s()
            in_order = self._pool.endpoints_in_order(self._route, request.is_weak)
            endpoints = list(in_order) if request.only is None else [request.only]
            ready = [endpoint for endpoint in endpoints if policy.not_before_s.get(endpoint, 0.0) <= now_s]
            if self._first_exchange is not None:
                ready = list(dict.fromkeys((self._first_exchange.endpoint, *ready)))
            if not ready:
                await self._pause(min(policy.not_before_s[endpoint] for endpoint in endpoints) - now_s)
                continue
            if self._first_exchange is None and not policy.has_time_for_attempt():
                raise policy.final_error()
            may_overlap = (request.is_read or request.wait_s > 0) and len(ready) > 1
            response = await (self._attempt_in_parallel(ready) if may_overlap else self._attempt(ready[0]))
            if response is not None:
                return response

    async def _pause(self, pause_s: float) -> None:
        if pause_s + ATTEMPT_S_MIN > self._policy.remaining_s():
            raise self._policy.final_error()
        log.info("retrying the request after an error: %s", self._policy.error)
        await waits.sleep(pause_s)

    async def _attempt_in_parallel(self, endpoints: Sequence[str]) -> NodeResponse | None:
        """Start an attempt at each endpoint in turn, whenever the previous attempt is slow or fails.

        Return the first successful response, or None if all attempts failed and may be retried.
        """
        pending: list[waits.Task[NodeResponse | None]] = []
        is_bulk = self._request.path in (LISTING, COUNT) and self._timeout_s >= 10 * PAGE_HEDGE_DELAY_S
        hedge_delay_s = PAGE_HEDGE_DELAY_S if is_bulk else QUIET_S
        if self._request.is_open_ended:  # A healthy node is silent for half of the attempt's timeout.
            limit_s = min(attempt_timeout_s(self._request, self._policy, self._timeout_s), self._policy.remaining_s())
            hedge_delay_s = max(hedge_delay_s, limit_s * OPEN_ENDED_SHARE)
        untried = iter(endpoints)
        newest = next(untried, None)
        try:
            while newest is not None or pending:
                silence = waits.new_signal()
                if newest is not None:
                    pending.append(waits.start(self._attempt(newest, silence)))
                following = next(untried, None)
                wait_s = hedge_delay_s if self._request.is_read and following is not None else None
                await waits.wait(pending if following is None else [*pending, silence], wait_s)
                done = [task for task in pending if task.done()]
                for finished in done:
                    pending.remove(finished)
                    if (response := finished.result()) is not None:
                        return response
                if newest is not None and not done:
                    self._pool.note_unavailable(newest)
                newest = following
        finally:
            await waits.stop(pending)
        return None

    async def _attempt(self, endpoint: str, silence: waits.Signal | None = None) -> NodeResponse | None:
        """Make one attempt. Return the successful response, or None if a retry may follow. Raise an error that is
        final.

        For a lock request, `silence` is signalled if the node seems to be down, so that the caller can also
        queue at another node.
        """
        request = self._request
        policy = self._policy
        began_s = self._now_s()
        token = (
            self._new_token() if self._first_exchange is None else self._first_exchange.call.headers.get(NEW_TOKEN, "")
        )
        tokens = self._tokens
        has_not_waited = self._first_exchange is not None and request.wait_s > 0
        if not policy.may_be_applied and self._first_exchange is None:
            is_keyless = request.is_key_optional and began_s < self._pool.keyless_until_s.get(
                self._write_kind(endpoint), 0.0
            )
            policy.key = None if is_keyless else self._key
        response = None
        try:
            response = await self._exchange(endpoint, token, silence)
            self._pool.note_response(response)
            if response.status < 400:
                if token:
                    tokens[token] = response
                return response
            error = self._error_of(response)
        except KvstoreError as raised:
            error = self._note_no_response(endpoint, raised)
        except RuntimeError as closed:
            if not policy.may_be_applied:
                raise
            raise OutcomeUnknown(
                "Outcome unknown: the client was closed before a node confirmed the write, so the write may or may not "
                "have been applied.",
                idempotency_key=policy.key,
            ) from closed
        waited_s = self._now_s() - began_s
        if token:
            self._note_failed_acquire(token, error, waited_s)
        if has_not_waited and isinstance(error, LockHeld) and policy.deadline_s - self._now_s() > self._timeout_s:
            self._pool.note_contended(request.path)  # Some of the wait is left, and the next attempt uses it.
            policy.retry_window_start_s = self._now_s()
            return None
        self._note_failure(endpoint, error, response)
        if waited_s > self._timeout_s or (isinstance(error, OutcomeUnknown) and waited_s > QUEUED_S_MIN):
            policy.retry_window_start_s = self._now_s()  # The request waited for a lock until now.
        release_token = request.release_token if isinstance(error, OutcomeUnknown) else None
        if release_token and token and await release_token(token, min(RELEASE_TIMEOUT_S, policy.remaining_s() / 2)):
            tokens.pop(token, None)
        return None

    def _write_kind(self, endpoint: str) -> tuple[object, ...]:
        """Return the properties of this request that determine whether a node accepts a generated idempotency key for
        it.
        """
        request = self._request
        return endpoint, request.method, request.query.get("consistency"), request.path in (BATCH, LISTING)

    def _error_of(self, response: NodeResponse) -> KvstoreError:
        if response.status == MISDIRECTED:
            detail = str(problem_fields_of(response)["detail"]).removesuffix(".")
            error = NoNodeReachable(detail, is_lasting=True, connection_problem=PROTOCOL)
            return self._note_no_response(response.endpoint, error)
        return error_of_fields(response.status, problem_fields_of(response), response.headers, self._request.is_read)

    def _note_no_response(self, endpoint: str, error: KvstoreError) -> KvstoreError:
        """Record that no node responded at this endpoint, and return the error."""
        self._policy.connection_errors[endpoint] = error
        if isinstance(error, NoNodeReachable) or not self._pool.liveness.responded_recently(endpoint):
            self._pool.deprioritize(endpoint)
        else:  # The node responds to other requests, so this one may only have waited too long for a quorum.
            self._pool.note_unavailable(endpoint)
        return error

    def _note_failure(self, endpoint: str, error: KvstoreError, response: NodeResponse | None) -> None:
        """Prepare the next attempt, or raise the error that ends the request.

        If the node rejected a generated idempotency key, the next attempt uses a simpler kind. A sequence-numbered key
        (request id) is replaced by a random key, and a random key is dropped.
        """
        policy = self._policy
        if self._request.is_weak and (response is None or response.status >= 500):
            self._pool.note_weak_failure(endpoint)
        if not (
            policy.key
            and self._request.is_key_optional
            and not policy.may_be_applied
            and rejects_idempotency_key(error)
        ):
            policy.note_failure(endpoint, error, response is not None and "Idempotent-Replayed" in response.headers)
        elif policy.key.startswith(request_ids.PREFIX):
            self._may_have_id = False
        else:
            self._pool.keyless_until_s[self._write_kind(endpoint)] = self._now_s() + KEYLESS_S

    def _note_failed_acquire(self, token: str, error: KvstoreError, waited_s: float) -> None:
        """Handle a failed attempt to acquire a lock.

        Forget the attempt's lock token if the lock was certainly not granted. Also record whether the failure shows
        that a node exists at the address.
        """
        if isinstance(error, OutcomeUnknown):
            self._pool.was_reached |= waited_s > QUEUED_S_MIN
            return
        self._tokens.pop(token, None)
        is_down = isinstance(error, NoNodeReachable) and not {"is_there", "is_lasting"} & set(error.fields)
        self._pool.was_reached |= is_down and self._policy.may_be_applied

    async def _exchange(self, endpoint: str, token: str, silence: waits.Signal | None) -> NodeResponse:
        """Send one attempt. If there are other nodes, a write stops waiting once its node fails a probe."""
        request = self._request
        liveness = self._pool.liveness
        deadline_s = self._policy.attempt_deadline_s()
        if self._pool.follower is not None and self._first_exchange is None:
            await self._pool.follower.verify(endpoint, deadline_s - self._now_s())
        if request.is_read or len(self._pool.endpoints) == 1:
            if self._first_exchange is None and self._needs_clock(endpoint):
                await liveness.probe(endpoint, (deadline_s - self._now_s()) * CLOCK_PROBE_SHARE)
            return await self._send(endpoint, token, deadline_s)
        if self._first_exchange is None and (reason := await liveness.check(endpoint)) is not None:
            raise NoNodeReachable(reason)
        if self._first_exchange is None and endpoint in self._pool.stopping:
            raise NoNodeReachable("the node is shutting down")
        on_suspect = None if silence is None else lambda: _signal_silence(silence)
        sending = self._send(endpoint, token, deadline_s)
        response = await liveness.while_responsive(
            endpoint, sending, on_suspect, lambda: self._waits_for_shutdown(endpoint)
        )
        if response is None:
            raise OutcomeUnknown("the node stopped responding")
        return response

    def _waits_for_shutdown(self, endpoint: str) -> bool:
        """Return True if only this node can report the write's outcome, and the node may be shutting down."""
        return self._policy.key is None and not self._request.may_repeat and self._pool.may_be_draining(endpoint)

    async def _send(self, endpoint: str, token: str, deadline_s: float) -> NodeResponse:
        """Send one attempt, or continue the attempt that _try_fast_path() started."""
        exchange = self._first_exchange
        self._first_exchange = None
        if exchange is None and deadline_s <= self._now_s():
            raise NoNodeReachable("timeout before the request was sent")
        call = self._prepare_call(endpoint, token, deadline_s) if exchange is None else exchange.call
        if exchange is None and self._may_pipeline(endpoint):
            exchange = self._client.send(endpoint, call)
        if exchange is not None and (response := await self._result_of(exchange, deadline_s)) is not None:
            return response
        sent_s = self._now_s()
        if deadline_s <= sent_s:
            raise NoNodeReachable("timeout before the request was sent")
        response = await self._pool.connections.send(
            endpoint, call.method, call.target, deadline_s - sent_s, headers=call.headers, body=call.body
        )
        self._pool.ids.note_time(endpoint, response.headers, self._now_s() - sent_s)
        return response

    def _may_pipeline(self, endpoint: str) -> bool:
        request = self._request
        connections = self._pool.connections
        is_known = self._pool.ids.supports_request_ids(endpoint) and endpoint in connections.addresses
        if not (is_known and request.path.startswith(_SHORT_REQUESTS) and connections.uses_token(endpoint)):
            return False
        return not request.headers or "".join(request.headers.values()).isprintable()  # send() does not check them.

    async def _result_of(self, exchange: Exchange, deadline_s: float) -> NodeResponse | None:
        """Wait for the response to a pipelined request, or return None if the request was not sent.

        Raise the errors that transport/connection_errors.py describes.
        """
        try:
            result = await exchange.wait(deadline_s)
        finally:
            exchange.abandon()
        if result is Pending.SLOW:
            if not exchange.is_written:
                raise NoNodeReachable("connection timeout")
            raise timeout_error(self._request.method, deadline_s - self._policy.began_s)
        if isinstance(result, KvstoreError):
            raise result
        return result if isinstance(result, NodeResponse) else None

    def _prepare_call(self, endpoint: str, token: str, deadline_s: float) -> Call:
        """Choose the idempotency key of one attempt, and build its HTTP request."""
        request = self._request
        pool = self._pool
        policy = self._policy
        if policy.key and self._may_have_id and not policy.may_be_applied:
            self._id = self._id or pool.ids.issue(endpoint)
            policy.key = policy.key if self._id is None else self._id.key
        elif self._may_date_key:
            self._may_date_key = False  # All attempts must have the same key, because a proxy may repeat any of them.
            if policy.key and (now_ms := pool.ids.node_ms(endpoint)):
                policy.key = self._key = request_ids.with_creation_time(policy.key, now_ms)
        call = build_call(request, policy, self._timeout_s, self._now_s(), deadline_s)
        if policy.key and not policy.key.startswith(request_ids.PREFIX) and pool.connections.uses_token(endpoint):
            call.headers |= self._authorization
        if token:
            self._tokens[token] = None
            call.headers[NEW_TOKEN] = token
        return call


def _signal_silence(silence: waits.Signal) -> None:
    if not silence.done():
        silence.set_result(None)
