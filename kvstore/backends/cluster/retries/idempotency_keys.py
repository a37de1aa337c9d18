"""Chooses the idempotency key for each attempt of a write.

A key that the caller chose is sent unchanged. For a key that the client generated, there are three choices, and the
write falls back to the next if a node rejects one: a request id (pool/request_ids.py), a dated key, and no key. Once
an attempt may have been applied, the key no longer changes.
"""

from kvstore.api.bodies.shared_calls import Call
from kvstore.api.idempotency import generated_keys, request_ids, secret_checksums
from kvstore.api.paths import TXN
from kvstore.api.rules.validation import invalid_parameter
from kvstore.backends.cluster.node_request import UNDRAWN_KEY
from kvstore.backends.cluster.pool.request_ids import IssuedRequestId
from kvstore.backends.cluster.retries.retry_policy import RetryPolicy, rejects_idempotency_key
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.errors import KvstoreError, OutcomeUnknown


class IdempotencyKeys:
    """Sets RetryPolicy.key for a request that has an idempotency key. The owner must call finish() in the end."""

    def __init__(self, policy: RetryPolicy) -> None:
        """Raises OutcomeUnknown if the caller repeats a write whose generated key belongs to another secret."""
        self._policy = policy
        self._pool = policy.pool
        self._request = request = policy.request
        self._authorization: dict[str, str] | None = None
        """The Authorization header for all attempts with an idempotency key, or None before the first of them.

        Idempotency keys are scoped to an access token. If a retry used a newly rotated access token, the write would be
        applied again.
        """
        self._may_have_id = request.may_have_id and request.is_key_optional
        self._key = request.idempotency_key
        self._has_corrected_time = False
        self._id: IssuedRequestId | None = None
        self._rejected_by: tuple[str, ...] = ()
        if request.path == TXN and (self._key or "").startswith(request_ids.PREFIX):  # It would count as a new write.
            raise invalid_parameter("idempotency_key", "it belongs to a single write; repeat that write instead")
        repeated_key = policy.key if policy.may_be_applied and policy.is_tied_to_secret else None
        if repeated_key and secret_checksums.belongs_to_other_secret(repeated_key, self._pinned_secret()):
            raise OutcomeUnknown(secret_checksums.OTHER_SECRET, outcome="unknown", idempotency_key=repeated_key)

    def drop_or_restore(self, endpoint: str) -> None:
        """Drop a generated key if this node has recently rejected one, and restore the request's key otherwise."""
        if not self._policy.may_be_applied:
            self._policy.key = None if self.is_rejected_by(endpoint) else self._key

    def is_rejected_by(self, endpoint: str) -> bool:
        return endpoint in self._rejected_by or self._pool.keyless.includes(endpoint, self._request, self._pool.now_s())

    def needs_clock(self, endpoint: str) -> bool:
        """Return True if the client must fetch the cluster's time to give this write a timestamped request id."""
        wants_id = self._may_have_id and self._id is None and self._policy.key and not self._policy.may_be_applied
        return bool(wants_id) and self._pool.ids.needs_time(endpoint)

    def choose(self, endpoint: str) -> None:
        """Replace a generated key with a request id if possible, or else give it a time and the secret's checksum."""
        pool = self._pool
        policy = self._policy
        if policy.key and self._may_have_id and not policy.may_be_applied:
            self._id = self._id or pool.ids.issue(endpoint)
            if self._id is not None:
                policy.key = self._id.key
                return
        if policy.key == UNDRAWN_KEY and self._request.is_key_optional:
            policy.key = self._key = self._draw_key(endpoint)  # Later attempts keep it, because a proxy may repeat any.
        if policy.key and policy.is_tied_to_secret and self._request.is_key_optional and not policy.may_be_applied:
            policy.key = secret_checksums.with_checksum(policy.key, self._pinned_secret())

    def pin_access_token(self, call: Call, endpoint: str) -> None:
        if self._policy.is_tied_to_secret and self._pool.connections.uses_token(endpoint):
            call.headers |= self._pinned_headers()

    def pin_new_secret(self) -> bool:
        """Switch to a new secret and return True, if there is one and the write was certainly not applied."""
        current = self._pool.connections.credentials.headers()
        if self._policy.may_be_applied or current == self._authorization:
            return False
        self._authorization = current
        return True

    def fall_back(self, endpoint: str, error: KvstoreError) -> bool:
        """Switch to another key if the error rejects a generated one or its time, and return True in that case."""
        key = self._policy.key
        may_change = self._request.is_key_optional and not self._policy.may_be_applied
        if not (key and may_change):
            return False
        if "cluster_time_ms" in error.fields and self._policy.is_tied_to_secret and not self._has_corrected_time:
            self._has_corrected_time = True
            self._policy.key = self._key = generated_keys.dated_key(error.fields["cluster_time_ms"])
            return True
        if not rejects_idempotency_key(error):
            return False
        if key.startswith(request_ids.PREFIX) and "weak_prefix" not in error.fields:
            self._may_have_id = False
        elif self._request.needs_level:
            return False
        else:
            self._rejected_by += (endpoint,)
            self._pool.keyless.note_rejection(endpoint, self._request, error, self._pool.now_s())
        return True

    def finish(self, *, is_outcome_known: bool) -> None:
        if self._id is not None:
            self._pool.ids.finish(self._id, is_known=is_outcome_known)

    def _draw_key(self, endpoint: str) -> str:
        """Date a new key by the cluster's clock if that is known. Otherwise a node checks this machine's time."""
        now_ms = self._pool.ids.node_ms(endpoint)
        if now_ms is not None and self._request.path == TXN:
            return request_ids.with_creation_time(generated_keys.random_key(), now_ms)
        return generated_keys.dated_key(now_ms or SystemClock().wall_ms())

    def _pinned_headers(self) -> dict[str, str]:
        if self._authorization is None:
            self._authorization = self._pool.connections.credentials.headers()
        return self._authorization

    def _pinned_secret(self) -> str:
        return self._pinned_headers().get("Authorization", "").removeprefix("Bearer ")
