"""Sends the attempts of one request, until a response is final or the deadline has passed.

retry_policy.py decides what may follow a failure, and node_choice.py which node is next. This module handles nodes that
do not respond:

- A read is also sent to the next node after a short delay (a hedged request), and the first response wins.
- A wait for a lock is also sent to the next node once its node is suspected to be down. Each attempt has its own lock
  token, and a token whose response was lost is released.
- The renewal of a lock is hedged too. Ending a slow attempt would lose the lock on a cluster that is only busy.
- Any other write waits at one node at a time, for as long as delivery.py allows.

If a node cannot accept an idempotency key that the client generated, the write goes to that node without a key.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable
from typing import Any

from kvstore.api.bodies.shared_calls import Call
from kvstore.api.failures.connection_problems import PROTOCOL
from kvstore.api.idempotency import request_ids
from kvstore.api.operations import ATOMIC_PATHS
from kvstore.api.paths import BATCH, COUNT, KEYS, LISTING, LOCKS, TXN
from kvstore.backends.cluster.encoding.responses import error_of_fields, problem_fields_of
from kvstore.backends.cluster.pool.liveness_probe import PROBE_TIMEOUT_S, QUIET_S
from kvstore.backends.cluster.pool.node_pool import MISDIRECTED
from kvstore.backends.cluster.pool.request_ids import IssuedRequestId
from kvstore.backends.cluster.retries.call_builder import build_call
from kvstore.backends.cluster.retries.delivery import Delivery
from kvstore.backends.cluster.retries.node_choice import NodeChoice
from kvstore.backends.cluster.retries.retry_policy import (
    ATTEMPT_S_MIN,
    OPEN_ENDED_SHARE,
    RetryPolicy,
    rejects_idempotency_key,
)
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.cluster.transport.small_client import Exchange, SmallClient
from kvstore.backends.scheduling import waits
from kvstore.backends.scheduling.race import Race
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
RENEWAL_HEDGE_DELAY_S = 1.0
"""The delay before a lock's renewal is sent again. Renewals of one lock run in turn, so a shorter one would hurt."""
RENEWAL_HEDGE_SHARE = 0.25
"""The fraction of a short timeout that is used instead."""
FAST_PATH_TIMEOUT_S_MIN = 0.5
"""The shortest timeout for which a request's first attempt may be sent without a timer, to save processor time."""
CLOCK_PROBE_SHARE = 0.125
"""The fraction of its remaining time that a write waits for a node to tell the cluster's time for its request id."""
NEW_TOKEN = "KV-New-Token"
_SHORT_REQUESTS = (KEYS, *ATOMIC_PATHS, TXN, LOCKS)

log = logging.getLogger("kvstore.client")


class RequestAttempts:
    """Sends one request to one node after another, as its retry policy allows."""

    def __init__(self, policy: RetryPolicy, is_blocking: bool) -> None:
        self._pool = pool = policy.pool
        self._request = request = policy.request
        self._now_s = pool.now_s
        self.policy = policy
        self._authorization = pool.connections.credentials.headers() if self.policy.key else {}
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

    async def run(self) -> NodeResponse:
        """Make attempts until a node sends a successful response, and return it. Raise KvstoreError if the request
        fails.
        """
        is_known = True
        try:
            if self._request.has_weak_append:
                return await self._run_in_order()
            return await self._try_fast_path() or await self._run_with_retries()
        except OutcomeUnknown:
            is_known = False
            raise
        finally:
            if self._first_exchange is not None:
                self._first_exchange.abandon()
            if self._id is not None:
                self._pool.ids.finish(self._id, is_known=is_known)

    async def _run_in_order(self) -> NodeResponse:
        """Send a weak append, starting at the node that has the client's earlier ones."""
        pool = self._pool
        if (nearer := pool.nearer_endpoint()) is not None:
            await pool.append_node.move_to(nearer, self.policy.remaining_s())
        first = self.policy.append_endpoint = pool.append_node.begin(self, pool.first_endpoint(self._route, True))
        acknowledged_by = None
        try:
            response = await self._try_fast_path() or await self._run_with_retries()
            acknowledged_by = response.endpoint
            return response
        finally:
            pool.append_node.end(self, first, acknowledged_by)

    async def _try_fast_path(self) -> NodeResponse | None:
        """Send a request's first attempt cheaply, without a task or a timer, if the node is healthy.

        Return None if the attempt failed or is slow, in which case _run_with_retries() takes over. For a lock, this
        attempt does not join the queue, so it can go to the lock's primary and be combined with other calls in one HTTP
        request.
        """
        request = self._request
        pool = self._pool
        policy = self.policy
        if request.only is not None or policy.timeout_s < FAST_PATH_TIMEOUT_S_MIN:
            return None
        route = self._route
        deadline_s = policy.attempt_deadline_s()
        if request.wait_s > 0:
            if pool.is_contended(request.path):
                return None
            route = pool.route_of(request, may_wait=False)
            deadline_s = self._now_s() + policy.timeout_s - ATTEMPT_S_MIN
        endpoint = policy.append_endpoint or pool.first_endpoint(route, request.is_weak)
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
        return len(pool.node_endpoints) == 1 and not self._needs_clock(endpoint)

    def _needs_clock(self, endpoint: str) -> bool:
        """Return True if the client must fetch the cluster's time to give this write a timestamped request id."""
        wants_id = self._may_have_id and self._id is None and self.policy.key and not self.policy.may_be_applied
        return bool(wants_id) and self._pool.ids.needs_time(endpoint)

    async def _run_with_retries(self) -> NodeResponse:
        request = self._request
        policy = self.policy
        choice = NodeChoice(policy, self._route, self._note_unsent)
        try:
            while True:
                if self._first_exchange is None:
                    if (pause_s := choice.pause_s()) > 0:
                        await self._pause(pause_s)
                        continue
                    if not policy.has_time_for_attempt():
                        raise policy.final_error()
                if request.is_read:
                    response = await self._read(choice)
                elif request.wait_s > 0:
                    response = await self._wait_for_lock(choice)
                elif request.renews_lock:
                    response = await self._renew_lock(choice)
                else:
                    endpoint = self._started_at() or await choice.responsive_endpoint()
                    response = None if endpoint is None else await self._attempt(endpoint)
                if response is not None:
                    return response
        except RuntimeError as closed:
            if not policy.may_be_applied:
                raise
            raise OutcomeUnknown(
                "Outcome unknown: the client was closed before a node confirmed the write, so the write may or may not "
                "have been applied.",
                idempotency_key=policy.key,
            ) from closed
        finally:
            await choice.stop()

    def _started_at(self) -> str | None:
        """Return the endpoint of the attempt that _try_fast_path() has started, which must be continued first."""
        return None if self._first_exchange is None else self._first_exchange.endpoint

    async def _pause(self, pause_s: float) -> None:
        if pause_s + ATTEMPT_S_MIN > self.policy.remaining_s():
            raise self.policy.final_error()
        log.info("retrying the request after an error: %s", self.policy.error)
        await waits.sleep(pause_s)

    async def _read(self, choice: NodeChoice) -> NodeResponse | None:
        """Start an attempt at each node in turn, whenever the previous attempt is slow or fails.

        Return the first successful response, or None if all attempts failed and may be retried.
        """

        def delays_s() -> dict[str, float]:
            return choice.delays_s() if (started := self._started_at()) is None else {started: 0.0}

        if len(self._pool.node_endpoints) == 1 and self._request.only is None:
            return await self._attempt(self._started_at() or self._pool.node_endpoints[0])
        is_bulk = self._request.path in (LISTING, COUNT) and self.policy.timeout_s >= 10 * PAGE_HEDGE_DELAY_S
        hedge_delay_s = PAGE_HEDGE_DELAY_S if is_bulk else QUIET_S
        if self._request.is_open_ended:  # A healthy node is silent for half of the attempt's timeout.
            limit_s = min(self.policy.node_timeout_s_max(), self.policy.remaining_s())
            hedge_delay_s = max(hedge_delay_s, limit_s * OPEN_ENDED_SHARE)
        return await Race(self._attempt, hedge_delay_s, self._pool.note_unavailable).run(delays_s)

    async def _renew_lock(self, choice: NodeChoice) -> NodeResponse | None:
        """Start another attempt whenever the latest one is slow. A single endpoint, which may be a proxy, gets all."""
        started = 0
        busy: list[str] = []

        def candidates() -> dict[str, float]:
            return choice.delays_s(busy if len(self._pool.node_endpoints) > 1 else ())

        async def attempt(number: int) -> NodeResponse | None:
            nonlocal started
            started += 1
            ready = (endpoint for endpoint, delay_s in candidates().items() if delay_s <= 0)
            if (endpoint := self._started_at() or next(ready, None)) is None:
                return None
            endpoints[number] = endpoint
            busy.append(endpoint)
            try:
                return await self._attempt(endpoint)
            finally:
                busy.remove(endpoint)

        def delays_s() -> dict[int, float]:
            return {started: 0.0 if self._started_at() else min(candidates().values(), default=math.inf)}

        endpoints: dict[int, str] = {}
        hedge_delay_s = min(RENEWAL_HEDGE_DELAY_S, self.policy.timeout_s * RENEWAL_HEDGE_SHARE)
        race = Race(attempt, hedge_delay_s, lambda number: self._pool.note_unavailable(endpoints[number]))
        return await race.run(delays_s)

    async def _wait_for_lock(self, choice: NodeChoice) -> NodeResponse | None:
        """Wait at one node, and also at another whenever the latest one fails or seems to be down."""
        used: set[str] = set()
        started = 0

        async def attempt(number: int) -> NodeResponse | None:
            nonlocal started
            started += 1
            if (endpoint := self._started_at() or await choice.responsive_endpoint(used)) is None:
                return None
            used.add(endpoint)

            def on_suspect() -> None:
                self._pool.note_unavailable(endpoint)
                race.hurry(number)

            return await self._attempt(endpoint, on_suspect)

        def delays_s() -> dict[int, float]:
            return {started: 0.0 if self._started_at() else min(choice.delays_s(used).values(), default=math.inf)}

        race = Race(attempt, math.inf)
        return await race.run(delays_s)

    async def _attempt(self, endpoint: str, on_suspect: Callable[[], None] | None = None) -> NodeResponse | None:
        """Make one attempt. Return the successful response, or None if a retry may follow. Raise an error that is
        final.

        `on_suspect` is called if the node seems to be down, so that a lock request can also queue at another node.
        """
        request = self._request
        policy = self.policy
        began_s = self._now_s()
        started = self._first_exchange
        token = self._new_token() if started is None else started.call.headers.get(NEW_TOKEN, "")
        if started is None and not policy.may_be_applied:
            keyless_until_s = self._pool.keyless_until_s.get(self._write_kind(endpoint), 0.0)
            policy.key = None if request.is_key_optional and began_s < keyless_until_s else self._key
        response = None
        try:
            if started is None and not await self._pool.addresses.is_one_node(endpoint, policy.connect_s()):
                return None
            response = await self._exchange(endpoint, token, on_suspect)
            self._pool.note_response(response, self._now_s() - began_s)
            if response.status < 400:
                if token:
                    self._tokens[token] = response
                return response
            error = self._error_of(response)
        except KvstoreError as raised:
            error = self._note_no_response(endpoint, raised)
        waited_s = 0.0 if isinstance(error, NoNodeReachable) else self._now_s() - began_s
        if token:
            self._note_failed_acquire(token, error, waited_s)
        has_not_waited = started is not None and request.wait_s > 0
        if has_not_waited and isinstance(error, LockHeld) and policy.deadline_s - self._now_s() > policy.timeout_s:
            self._pool.note_contended(request.path)  # Some of the wait is left, and the next attempt uses it.
            policy.retry_window_start_s = self._now_s()
            return None
        self._note_failure(endpoint, error, response)
        if waited_s > policy.timeout_s or (isinstance(error, OutcomeUnknown) and waited_s > QUEUED_S_MIN):
            policy.retry_window_start_s = self._now_s()  # The request waited for a lock until now.
        release_token = request.release_token if isinstance(error, OutcomeUnknown) else None
        if release_token and token and await release_token(token, min(RELEASE_TIMEOUT_S, policy.remaining_s() / 2)):
            self._tokens.pop(token, None)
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

    def _note_unsent(self, endpoint: str, error: KvstoreError) -> None:
        """Record that a write was not sent to this endpoint, because its node did not respond."""
        if self._request.lock_tokens is not None:
            self._note_failed_acquire("", error, 0.0)
        self._note_failure(endpoint, self._note_no_response(endpoint, error), None)

    def _note_no_response(self, endpoint: str, error: KvstoreError) -> KvstoreError:
        """Record that no node responded at this endpoint, and return the error."""
        self.policy.connection_errors[endpoint] = error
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
        policy = self.policy
        if self._request.is_weak and (response is None or response.status >= 500):
            self._pool.note_weak_failure(endpoint)
        optional_key = policy.key if self._request.is_key_optional and not policy.may_be_applied else None
        if not (optional_key and rejects_idempotency_key(error)):
            policy.note_failure(endpoint, error, response is not None and "Idempotent-Replayed" in response.headers)
        elif optional_key.startswith(request_ids.PREFIX):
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
        self._pool.was_reached |= is_down and self.policy.may_be_applied

    async def _exchange(self, endpoint: str, token: str, on_suspect: Callable[[], None] | None) -> NodeResponse:
        """Send one attempt, or continue the attempt that _try_fast_path() started."""
        pool = self._pool
        policy = self.policy
        delivery = Delivery(policy, endpoint)
        if (exchange := self._first_exchange) is not None:
            self._first_exchange = None
            return await delivery.run(exchange.call, exchange, policy.attempt_deadline_s(), on_suspect)
        if pool.follower is not None:
            await pool.follower.verify(endpoint, policy.connect_s())
        if len(pool.node_endpoints) > 1:
            if endpoint in pool.stopping and not self._request.is_read:
                raise NoNodeReachable("the node is shutting down")
        elif self._needs_clock(endpoint):
            response_s = min(policy.connect_s() * CLOCK_PROBE_SHARE, PROBE_TIMEOUT_S)
            error = await pool.liveness.probe(endpoint, policy.connect_s(), response_s)
            if error is not None and policy.connect_s() < ATTEMPT_S_MIN:
                raise error
        if (deadline_s := policy.attempt_deadline_s()) <= self._now_s():
            raise NoNodeReachable("timeout before the request was sent")
        call = self._prepare_call(endpoint, token, deadline_s)
        exchange = self._client.send(endpoint, call) if self._may_pipeline(endpoint) else None
        return await delivery.run(call, exchange, deadline_s, on_suspect)

    def _may_pipeline(self, endpoint: str) -> bool:
        request = self._request
        is_known = self._pool.ids.supports_request_ids(endpoint)
        if not (is_known and request.path.startswith(_SHORT_REQUESTS) and self._pool.connections.uses_token(endpoint)):
            return False
        return not request.headers or "".join(request.headers.values()).isprintable()  # send() does not check them.

    def _prepare_call(self, endpoint: str, token: str, deadline_s: float) -> Call:
        """Choose the idempotency key of one attempt, and build its HTTP request."""
        pool = self._pool
        policy = self.policy
        if policy.key and self._may_have_id and not policy.may_be_applied:
            self._id = self._id or pool.ids.issue(endpoint)
            policy.key = policy.key if self._id is None else self._id.key
        elif self._may_date_key:
            self._may_date_key = False  # All attempts must have the same key, because a proxy may repeat any of them.
            if policy.key and (now_ms := pool.ids.node_ms(endpoint)):
                policy.key = self._key = request_ids.with_creation_time(policy.key, now_ms)
        call = build_call(policy, self._now_s(), deadline_s)
        if policy.key and not policy.key.startswith(request_ids.PREFIX) and pool.connections.uses_token(endpoint):
            call.headers |= self._authorization
        if token:
            self._tokens[token] = None
            call.headers[NEW_TOKEN] = token
        return call
