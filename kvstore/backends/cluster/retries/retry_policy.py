"""Decides whether and when a failed request is retried, and which error its caller gets. The module does no I/O.

- If the node was not reached, or the node itself responded with 429, 503 or 507, the request was not applied. The
  request goes to another node, or to the same node after its Retry-After or a back-off delay. A request that exceeds
  its token's rate limit first waits, if it has the time, so that the excess load does not spread to the other nodes.
  It does so even if the client tries a node that has failed only once, because a limit is not a failure of the node.
- If the response was lost, was 500 or 504, or was a proxy's report of a failure, a read is retried. So is a write that
  is harmless if it is applied twice: a lock request, a vote, or a write that is conditional on one version. Any other
  write without an idempotency key ends with OutcomeUnknown, and is never sent again.
- Any other error is passed to the caller.

A write with an idempotency key is applied once however often it is sent, so it is retried too. If an attempt may have
been applied, the outcome counts as unknown until a retry returns a success or a failed condition.

A weak increment or append has a change id instead, which only the node that received it knows. Once that may have
happened, the write is retried only at the same endpoint. A weak append also stays at a node that is only busy, to keep
its order.
"""

import copy
import math

from kvstore.api.failures.connection_problems import combined_problem_fields
from kvstore.api.failures.outages import READ_OUTAGES
from kvstore.api.failures.retry_advice import RETRY_ONLY_IF_HARMLESS
from kvstore.api.headers.rate_limits import is_rate_limited, retry_after_s
from kvstore.api.idempotency import request_ids
from kvstore.api.paths import GENERATED_KEY_PREFIX
from kvstore.backends.cluster.encoding.responses import NOT_FOUND, is_foreign, rejects_secret, unconfirmed_write_error
from kvstore.backends.cluster.node_request import AlreadyApplied, Request
from kvstore.backends.cluster.pool.node_pool import NodePool
from kvstore.backends.cluster.transport.node_endpoints import reasons_by_url
from kvstore.backends.store import TIMEOUT_S
from kvstore.cluster.runtime.backoff import BackoffSchedule
from kvstore.errors import (
    ConditionFailed,
    KvstoreError,
    NoNodeReachable,
    NotAllowed,
    NotApplied,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    ReadFailed,
    ReadTimedOut,
    VersionLost,
)

BACKOFF = BackoffSchedule(first_s=0.05, max_s=1.0, jitter=(0.5, 1.0))
"""The pauses before a node that failed is tried again. A cluster routes around a lost node in about a second."""
ATTEMPT_S_MIN = 0.005
"""No attempt starts with less time remaining than this, because its response could not arrive in time."""
WRITE_ATTEMPT_S_MIN = 1.0
"""The time that an attempt of a write should get, because cutting it short makes its outcome unknown."""
RATE_LIMIT_SLACK_S = BACKOFF.max_s + WRITE_ATTEMPT_S_MIN
"""How long after its Retry-After a rate limit still explains a timeout. By then, a retry would have had a response."""
OPEN_ENDED_SHARE = 0.7
"""The fraction of its timeout after which a count or a prefix delete counts as slow, and is sent again.

The node starts no further work after half of the timeout, and needs some time to finish.
"""
COUNT_TIMEOUT_S = 2.0
"""The timeout that the first attempt of a count sends to the node, which responds after half of it at the latest.

A long count therefore reports its progress every second. A retry gets the caller's whole timeout, and so does the only
attempt of a client that does not retry.
"""

_MESSAGES: dict[type[KvstoreError], str] = {
    NoNodeReachable: "Cannot connect to any node ({}). Nothing was done.",
    ReadFailed: "Read failed: no node responded ({}). It is safe to retry.",
    ReadTimedOut: "Timeout: no node responded to the read in time ({}). It is safe to retry.",
    OutcomeUnknown: (
        "Outcome unknown: the write was sent but no response arrived ({}). The write may or may not have been applied. "
        f"{RETRY_ONLY_IF_HARMLESS}"
    ),
}
"""The messages for requests that got no response. The placeholder lists each endpoint and why it failed."""


class RetryPolicy:
    """Tracks the deadline and the failures of one request, and decides whether and when the request is retried."""

    def __init__(self, pool: NodePool, request: Request, timeout_s: float) -> None:
        self.pool = pool
        self.request = request
        self.timeout_s = timeout_s
        self._now_s = pool.now_s
        self.began_s = self._now_s()
        self.retry_window_start_s = self.began_s
        """The time at which the request's retry timeout starts. Time spent waiting in a lock's queue is not counted."""
        self.deadline_s = self.began_s + request.wait_s + timeout_s
        self.not_before_s: dict[str, float] = {}
        """The earliest time at which each endpoint that failed may be tried again."""
        self._delays_s: dict[str, float] = {}
        """The current back-off delay of each endpoint that failed, before jitter."""
        self.connection_errors: dict[str, KvstoreError] = {}
        """The last error of each endpoint that gave no response."""
        self.error: KvstoreError | None = None
        self._last_response: KvstoreError | None = None
        """The last error response of a node. It explains more than a later attempt that the deadline cut off."""
        self._was_reached = pool.was_reached
        """Whether an earlier request has found a node at the client's endpoints."""
        self.key = key = request.idempotency_key
        """The idempotency key of the current attempt. After a lost response, the key no longer changes."""
        self.may_be_applied = key is not None and not request.is_key_optional and key.startswith(GENERATED_KEY_PREFIX)
        """Whether an earlier attempt may have been applied.

        This is true from the start if the caller passes an idempotency key that the client generated. The caller can
        only have taken such a key from an earlier OutcomeUnknown error.
        """
        self.only_endpoint: str | None = None
        """The endpoint that may have received a write with a change id."""
        self.outbox_endpoint = request.outbox_endpoint
        """Request.outbox_endpoint, unless the client no longer uses that endpoint."""
        if self.outbox_endpoint is not None and self.outbox_endpoint not in pool.node_endpoints:
            self.outbox_endpoint = None
        self.append_endpoint: str | None = None
        """For a weak append, the endpoint that has the client's earlier ones."""
        self.stays_at_append_endpoint = False
        """Whether that node works, and has only asked the client to wait."""

    @property
    def is_tied_to_secret(self) -> bool:
        """Return True if a node recognizes a retry only if it has the same secret of the access token."""
        return self.key is not None and not self.key.startswith(request_ids.PREFIX)

    def remaining_s(self) -> float:
        """Return the number of seconds during which further attempts may start.

        Until a node has queued a lock request, the request is retried only for the ordinary timeout, and not for the
        whole time that the caller would wait for the lock.
        """
        window_s = max(self.timeout_s, TIMEOUT_S) if self.may_be_applied else self.timeout_s
        return min(self.deadline_s, self.retry_window_start_s + window_s) - self._now_s()

    def has_time_for_attempt(self) -> bool:
        """Return False if another attempt would probably be cut off by the deadline, which would make its outcome
        unknown, or make a rate limit look like a node that does not respond.
        """
        is_known_to_have_failed = self.error is not None and not self.may_be_applied
        needs_known_outcome = self.key is not None or not (self.request.is_read or self.request.is_lease_update)
        needs_margin = (is_known_to_have_failed and needs_known_outcome) or self._current_rate_limit() is not None
        needed_s = min(WRITE_ATTEMPT_S_MIN, self.timeout_s / 10) if needs_margin else ATTEMPT_S_MIN
        return self.remaining_s() >= needed_s

    def attempt_deadline_s(self) -> float:
        """Return the deadline of the next attempt. If a retry is safe, half of the remaining time is reserved for the
        retry.
        """
        half_s = (self.deadline_s - self._now_s()) / 2
        is_split = self.request.may_repeat and not (self.request.wait_s or self.request.renews_lock)
        if self.key or self.request.change_id:
            is_split = half_s >= WRITE_ATTEMPT_S_MIN
        if is_split and self.request.is_open_ended:
            return self._now_s() + 2 * half_s * OPEN_ENDED_SHARE
        return self.deadline_s - half_s if is_split else self.deadline_s

    def node_timeout_s_max(self) -> float:
        """Return the longest timeout that the next attempt of a count or a prefix delete sends to the node."""
        is_first_of_several = self.error is None and self.pool.retry
        return min(self.timeout_s, COUNT_TIMEOUT_S) if self.request.is_read and is_first_of_several else self.timeout_s

    def connect_s(self) -> float:
        """Return how long connecting may take from now. It has all of the call's time, but not that of a lock wait."""
        return min(self.deadline_s - self._now_s(), self.timeout_s)

    def note_failure(self, endpoint: str, error: KvstoreError, is_replay: bool) -> None:
        """Record when this endpoint may be tried again, or raise the error that ends the request.

        `is_replay` means that the error is the stored response to an earlier attempt, which every node would repeat.
        """
        request = self.request
        if error.status == NOT_FOUND and is_foreign(error):
            error = self._interpret_foreign_404(error)
        if error.status is not None:
            self._last_response = error
        # A lost version does not come back, and an unknown outcome has its own rules below.
        may_retry = isinstance(error, READ_OUTAGES) and not isinstance(error, VersionLost)
        if is_rate_limited(error):
            self.pool.last_rate_limit = self._now_s(), error
            may_retry = request.waits_for_rate_limit or self.may_be_applied
        if isinstance(error, OutcomeUnknown):
            may_retry = self._note_unknown_outcome(endpoint, error)
        if self._is_in_doubt:
            is_final = is_replay or error.fields.get("interrupted") or error.code == "idempotency-key-reused"
            if (isinstance(error, ConditionFailed) and self.key) or is_final:
                raise error
            if not may_retry and not rejects_idempotency_key(error):
                raise self._unknown_outcome_error(error) from error
        elif not may_retry:
            if self.may_be_applied and request.done_if is not None and isinstance(error, request.done_if):
                raise AlreadyApplied from error
            is_rejection = isinstance(error, NotApplied) and is_foreign(error)
            if self.may_be_applied and (
                is_rejection or isinstance(error, (NotAllowed, QuotaExceeded, request.unknown_if or ()))
            ):
                detail = (
                    "Outcome unknown: a response was lost, so the write may or may not have been applied. "
                    f"The retry failed with: {error}"
                )
                raise OutcomeUnknown(detail, **error.fields) from error
            raise self._with_endpoint_details(error)
        # A node's response tells the caller more than a failure to reach another node.
        if self.error is None or not isinstance(error, NoNodeReachable) or isinstance(self.error, NoNodeReachable):
            self.error = error
        self._schedule_retry(endpoint, error)

    def _note_unknown_outcome(self, endpoint: str, error: OutcomeUnknown) -> bool:
        """Record that an attempt may have been applied, and return True if a retry can find out."""
        self.may_be_applied = True
        if self.request.change_id is None:
            return self.request.may_repeat or self.key is not None
        was_retry, self.only_endpoint = self.only_endpoint is not None, endpoint
        return not was_retry or error.status is None or is_foreign(error)  # A node that cannot tell now never will.

    def _schedule_retry(self, endpoint: str, error: KvstoreError) -> None:
        self._delays_s[endpoint] = BACKOFF.next_delay_s(self._delays_s.get(endpoint, BACKOFF.first_s))
        pause_s = BACKOFF.with_jitter(self._delays_s[endpoint], self.pool.random.uniform)
        is_limited = is_rate_limited(error)
        if endpoint == self.append_endpoint:
            self.stays_at_append_endpoint = isinstance(error, Overloaded) or "outbox_full" in error.fields
        pause_s = max(pause_s, retry_after_s(error) if is_limited else error.fields.get("retry_after", 0.0))
        is_lasting = "is_lasting" in error.fields or error.code == self.request.lasting_code
        skip_endpoint = not (self.pool.retry or self._is_in_doubt or is_limited) or is_lasting
        self.not_before_s[endpoint] = math.inf if skip_endpoint else self._now_s() + pause_s
        if is_limited and not skip_endpoint and pause_s < self.remaining_s() / 2:
            for other in self.pool.node_endpoints:
                self.not_before_s[other] = max(self.not_before_s.get(other, 0.0), self.not_before_s[endpoint])

    def _interpret_foreign_404(self, error: KvstoreError) -> KvstoreError:
        """Return the error for a 404 that no node wrote.

        If the endpoints have never led to a node, the address is wrong. Otherwise a proxy has sent the 404, possibly
        after it forwarded the request.
        """
        has_clock_of_node = (self.key or "").startswith(request_ids.PREFIX)
        self.pool.was_reached = self._was_reached or has_clock_of_node
        return unconfirmed_write_error(error) if self.pool.was_reached and not self.request.is_read else error

    def final_error(self) -> KvstoreError:
        """Return the error for a request that has run out of time or of nodes to try."""
        if self.error is None:
            detail = f"Timeout: {self.timeout_s:g} s is too short to contact a node. Nothing was sent."
            return self.unsent_error(NotApplied(detail))
        if self._is_in_doubt:
            return self._unknown_outcome_error(self.error)
        error = self._with_endpoint_details(self.error)
        if error.status is None and not self.may_be_applied:
            last = self._last_response
            if isinstance(error, ReadTimedOut) and isinstance(last, ReadTimedOut):
                error = last  # The node said why the read is slow. The last attempt only had less time.
            elif last is not None and "policy" in last.fields:
                error = last  # A read that needs all replicas often ends at the one that does not respond.
            return self._current_rate_limit() or error
        if not self.may_be_applied or isinstance(error, OutcomeUnknown):
            return error
        return OutcomeUnknown(
            f"Outcome unknown: a response was lost and no retry succeeded within {self.timeout_s:g} s, so the write "
            f"may or may not have been applied. The last retry failed with: {error}"
        )

    def unsent_error(self, error: KvstoreError) -> KvstoreError:
        """Return the error for a request that was never sent.

        If the request retries an earlier write whose outcome is unknown, the error is OutcomeUnknown.
        """
        error = self._current_rate_limit() or error
        if not self._is_in_doubt:
            return error
        detail = f"{error} The earlier write with the idempotency key {self.key} may still have been applied."
        return OutcomeUnknown(detail, outcome="unknown", idempotency_key=self.key)

    def _current_rate_limit(self) -> KvstoreError | None:
        """Return the error of a rate limit that holds up this request, or the client's requests ahead of it."""
        if (last := self.pool.last_rate_limit) is None:
            return None
        seen_s, error = last
        is_current = self.began_s <= seen_s and self._now_s() < seen_s + retry_after_s(error) + RATE_LIMIT_SLACK_S
        return copy.copy(error) if is_current else None  # Several callers must not raise the same exception object.

    @property
    def _is_in_doubt(self) -> bool:
        """Return True if the write may have been applied, and a retry with its idempotency key or id can find out."""
        return self.may_be_applied and (self.key is not None or self.only_endpoint is not None)

    def _unknown_outcome_error(self, last: KvstoreError) -> OutcomeUnknown:
        reasons = [self._describe_endpoints()] if last.status is None else []
        if (response := self._last_response) is not None:
            origin = "from a proxy or a server that is not a kvstore node" if is_foreign(response) else response.code
            reasons.append(f"last response: {response.status} {origin}")
        policy = {"policy": response.fields["policy"]} if response is not None and "policy" in response.fields else {}
        if policy:
            reasons.append(f"the policy of the prefix {policy['policy']!r} needs more replicas than confirmed it")
        reason = "; ".join(reasons)
        is_request_id = (self.key or "").startswith(request_ids.PREFIX)
        when = "immediately (later writes to the key can erase its result)" if is_request_id else "within ten minutes"
        advice = f"To find out, repeat the same request {when} with the idempotency key {self.key}"
        if response is not None and response.fields.get("forgotten"):
            advice = f"The idempotency key is too old for a repeat to find out. {RETRY_ONLY_IF_HARMLESS}"
        elif self.is_tied_to_secret and rejects_secret(last):
            advice = f"A call with another secret counts as a new write. {RETRY_ONLY_IF_HARMLESS}"
        detail = (
            f"Outcome unknown: the write was sent but no node confirmed it ({reason}). The write may or may not have "
            f"been applied. {advice if self.key else RETRY_ONLY_IF_HARMLESS}"
        )
        fields = {**last.fields, **policy, "outcome": "unknown", "idempotency_key": self.key}
        status = last.status if isinstance(last, OutcomeUnknown) else None
        return OutcomeUnknown(detail, status=status, receipt=last.receipt, **fields)

    def _with_endpoint_details(self, error: KvstoreError) -> KvstoreError:
        """Return a node's error unchanged. Replace a connection error with one that lists all endpoints that were
        tried.
        """
        if error.status is not None:
            return error
        problem_fields = combined_problem_fields(self.connection_errors.values())
        return type(error)(
            _MESSAGES[type(error)].format(self._describe_endpoints()), tried=self._tried(), **problem_fields
        )

    def _describe_endpoints(self) -> str:
        return "; ".join(f"{url}: {reason}" for url, reason in self._tried().items())

    def _tried(self) -> dict[str, str]:
        return reasons_by_url({endpoint: error.detail for endpoint, error in self.connection_errors.items()})


def rejects_idempotency_key(error: KvstoreError) -> bool:
    """Return True if the error says that the node does not accept an idempotency key for this request at present."""
    return error.code == "bad-parameter" and error.fields.get("parameter") == "idempotency"
