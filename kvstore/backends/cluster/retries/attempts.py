"""Makes single attempts of one request, and records their outcomes.

Most requests need only try_fast_path(). If that attempt is slow, the next call of attempt() continues it.
"""

from collections.abc import Callable
from typing import Any

from kvstore.api.bodies.shared_calls import Call
from kvstore.api.failures.connection_problems import PROTOCOL
from kvstore.backends.cluster.encoding.responses import error_of_fields, problem_fields_of, rejects_secret
from kvstore.backends.cluster.pool.liveness_probe import PROBE_TIMEOUT_S, QUIET_S
from kvstore.backends.cluster.pool.node_pool import MISDIRECTED
from kvstore.backends.cluster.retries import fast_path
from kvstore.backends.cluster.retries.call_builder import build_call
from kvstore.backends.cluster.retries.delivery import Delivery
from kvstore.backends.cluster.retries.idempotency_keys import IdempotencyKeys
from kvstore.backends.cluster.retries.lock_tokens import QUEUED_S_MIN, LockTokens
from kvstore.backends.cluster.retries.retry_policy import ATTEMPT_S_MIN, RetryPolicy
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.cluster.transport.small_client import Exchange, SmallClient
from kvstore.errors import KvstoreError, LockHeld, NoNodeReachable, OutcomeUnknown

CLOCK_PROBE_SHARE = 0.125
"""The fraction of its remaining time that a write waits for a node to tell the cluster's time for its request id."""


class RequestAttempts:
    """The state that the attempts of one request share. Whoever makes an attempt must call finish() in the end."""

    _first_sent_s: float
    """The time at which try_fast_path() sent its attempt."""

    def __init__(self, policy: RetryPolicy, is_blocking: bool) -> None:
        self._pool = pool = policy.pool
        self._request = request = policy.request
        self._now_s = pool.now_s
        self.policy = policy
        self._keys = IdempotencyKeys(policy) if policy.key else None
        self._lock_tokens = None if request.lock_tokens is None else LockTokens(policy, request.lock_tokens)
        self._credentials = pool.connections.credentials
        self._first_secret = self._credentials.cached_secret()
        self.route = pool.route_of(request)
        self._client: SmallClient[Any] = pool.blocking if is_blocking else pool.pipeline
        self._first_exchange: Exchange | None = None
        """The request's first attempt, if try_fast_path() has sent it and its response has not arrived yet."""

    async def try_fast_path(self) -> NodeResponse | None:
        """Make the first attempt as fast_path.py describes. Return None if it was not sent, has failed or is slow."""
        if (target := fast_path.choose_target(self.policy, self.route, self._keys)) is None:
            return None
        endpoint, deadline_s = target
        token = self._lock_tokens.token_for(started=None) if self._lock_tokens else ""
        sent_s = self._first_sent_s = self._now_s()
        call = self._prepare_call(endpoint, token, sent_s, deadline_s)
        slow_s = fast_path.slow_after_s(self.policy, deadline_s - sent_s)
        self._first_exchange = self._client.send(endpoint, call, slow_s)
        result = await self._first_exchange.result
        if not isinstance(result, NodeResponse) or (token and result.status >= 400):
            return None  # attempt() handles the failures of a lock request.
        self._first_exchange = None
        self._pool.note_response(result, self._now_s() - sent_s)
        if result.status >= 400:
            if not self._switch_secret(self._first_secret, error := self._error_of(result)):
                self._note_failure(endpoint, error, result)
            return None
        if self._lock_tokens:
            self._lock_tokens.note_granted(token, result)
        return result

    def started_at(self) -> str | None:
        """Return the endpoint of the attempt that try_fast_path() has started, which must be continued first."""
        return None if self._first_exchange is None else self._first_exchange.endpoint

    async def attempt(self, endpoint: str, on_suspect: Callable[[], None] | None = None) -> NodeResponse | None:
        """Make one attempt. Return the successful response, or None if a retry may follow. Raise an error that is
        final.

        `on_suspect` is called if the node seems to be down, so that a lock request can also queue at another node.
        """
        began_s = self._now_s()
        started = self._first_exchange
        secret = self._credentials.cached_secret() if started is None else self._first_secret
        token = self._lock_tokens.token_for(started) if self._lock_tokens else ""
        if self._keys and started is None:
            self._keys.drop_or_restore(endpoint)
        response = None
        try:
            if started is None and not await self._pool.addresses.is_one_node(endpoint, self.policy.connect_s()):
                return None
            response = await self._exchange(endpoint, token, on_suspect)
            self._pool.note_response(response, self._now_s() - (began_s if started is None else self._first_sent_s))
            if response.status < 400:
                if self._lock_tokens:
                    self._lock_tokens.note_granted(token, response)
                return response
            error = self._error_of(response)
        except KvstoreError as raised:
            error = self._note_no_response(endpoint, raised)
        waited_s = 0.0 if isinstance(error, NoNodeReachable) else self._now_s() - began_s
        if self._lock_tokens:
            self._lock_tokens.note_failure(token, error, waited_s)
        if self._switch_secret(secret, error) or (started is not None and self._fall_back_to_lock_queue(error)):
            return None
        self._note_failure(endpoint, error, response)
        self._discount_lock_wait(error, waited_s)
        if self._lock_tokens and isinstance(error, OutcomeUnknown):
            await self._lock_tokens.release(token)
        return None

    def note_unsent(self, endpoint: str, error: KvstoreError) -> None:
        """Record that a write was not sent to this endpoint, because its node did not respond."""
        if self._lock_tokens:
            self._lock_tokens.note_failure(token="", error=error, waited_s=0.0)
        self._note_failure(endpoint, self._note_no_response(endpoint, error), None)

    def finish(self, *, is_outcome_known: bool) -> None:
        if self._first_exchange is not None:
            self._first_exchange.abandon()
        if self._keys:
            self._keys.finish(is_outcome_known=is_outcome_known)

    async def _exchange(self, endpoint: str, token: str, on_suspect: Callable[[], None] | None) -> NodeResponse:
        """Send one attempt, or continue the attempt that try_fast_path() started."""
        policy = self.policy
        delivery = Delivery(policy, endpoint)
        if (exchange := self._first_exchange) is not None:
            self._first_exchange = None
            quiet_s = min(max(self._first_sent_s + fast_path.FIRST_PROBE_S - self._now_s(), 0.0), QUIET_S)
            return await delivery.run(exchange.call, exchange, policy.attempt_deadline_s(), quiet_s, on_suspect)
        await self._check_node(endpoint)
        if (deadline_s := policy.attempt_deadline_s()) <= self._now_s():
            raise NoNodeReachable("timeout before the request was sent")
        call = self._prepare_call(endpoint, token, self._now_s(), deadline_s)
        exchange = self._client.send(endpoint, call) if fast_path.may_pipeline(policy, endpoint) else None
        return await delivery.run(call, exchange, deadline_s, QUIET_S, on_suspect)

    async def _check_node(self, endpoint: str) -> None:
        """Raise KvstoreError if this node must not get the request. Fetch its time if a request id needs that."""
        pool = self._pool
        policy = self.policy
        if pool.follower is not None:
            await pool.follower.verify(endpoint, policy.connect_s())
        if len(pool.node_endpoints) > 1:
            if endpoint in pool.stopping and not self._request.is_read:
                raise NoNodeReachable("the node is shutting down")
        elif self._keys and self._keys.needs_clock(endpoint):
            response_s = min(policy.connect_s() * CLOCK_PROBE_SHARE, PROBE_TIMEOUT_S)
            error = await pool.liveness.probe(endpoint, policy.connect_s(), response_s)
            if error is not None and policy.connect_s() < ATTEMPT_S_MIN:
                raise error

    def _prepare_call(self, endpoint: str, token: str, now_s: float, deadline_s: float) -> Call:
        if self._keys:
            self._keys.choose(endpoint)
        call = build_call(self.policy, now_s, deadline_s)
        if self._keys:
            self._keys.pin_access_token(call, endpoint)
        if self._lock_tokens:
            self._lock_tokens.attach(token, call)
        return call

    def _error_of(self, response: NodeResponse) -> KvstoreError:
        if self._request.on_error_response is not None:
            self._request.on_error_response(response)
        if response.status == MISDIRECTED:
            detail = str(problem_fields_of(response)["detail"]).removesuffix(".")
            error = NoNodeReachable(detail, is_lasting=True, connection_problem=PROTOCOL)
            return self._note_no_response(response.endpoint, error)
        return error_of_fields(response.status, problem_fields_of(response), response.headers, self._request.is_read)

    def _note_no_response(self, endpoint: str, error: KvstoreError) -> KvstoreError:
        """Record that no node responded at this endpoint, and return the error."""
        self.policy.connection_errors[endpoint] = error
        if isinstance(error, NoNodeReachable) or not self._pool.liveness.responded_recently(endpoint):
            self._pool.deprioritize(endpoint)
        else:  # The node responds to other requests, so this one may only have waited too long for a quorum.
            self._pool.note_unavailable(endpoint)
        return error

    def _note_failure(self, endpoint: str, error: KvstoreError, response: NodeResponse | None) -> None:
        """Prepare the next attempt, or raise the error that ends the request."""
        if self._request.is_weak and (response is None or response.status >= 500):
            self._pool.note_weak_failure(endpoint)
        if self._keys and self._keys.fall_back(endpoint, error):
            return
        is_replay = response is not None and "Idempotent-Replayed" in response.headers
        self.policy.note_failure(endpoint, error, is_replay)

    def _switch_secret(self, sent: str, error: KvstoreError) -> bool:
        """Prepare another attempt and return True, if a node rejected a secret that has been replaced since."""
        if not rejects_secret(error):
            return False
        if self._keys and self.policy.is_tied_to_secret:
            return self._keys.pin_new_secret()
        if self._credentials.current_secret() == sent:
            return False
        self.policy.retry_window_start_s = self._now_s()  # The attempt may have waited in a lock's queue.
        return True

    def _fall_back_to_lock_queue(self, error: KvstoreError) -> bool:
        """Let the next attempt queue if the fast path has found the lock held, and return True in that case."""
        policy = self.policy
        has_wait_left = self._request.wait_s > 0 and policy.deadline_s - self._now_s() > policy.timeout_s
        if not (isinstance(error, LockHeld) and has_wait_left):
            return False
        self._pool.note_contended(self._request.path)
        policy.retry_window_start_s = self._now_s()
        return True

    def _discount_lock_wait(self, error: KvstoreError, waited_s: float) -> None:
        """Restart the time for retries if the failed attempt has waited in a lock's queue until now."""
        if waited_s > self.policy.timeout_s or (isinstance(error, OutcomeUnknown) and waited_s > QUEUED_S_MIN):
            self.policy.retry_window_start_s = self._now_s()
