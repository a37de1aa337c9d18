"""Tracks the lock tokens of a request that acquires a lock.

Each attempt has its own token, so that one whose response was lost can be released without affecting a later attempt.
"""

import os

from kvstore.api.bodies.shared_calls import Call
from kvstore.backends.cluster.retries.retry_policy import RetryPolicy
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.cluster.transport.small_client import Exchange
from kvstore.errors import KvstoreError, NoNodeReachable, OutcomeUnknown

QUEUED_S_MIN = 1.0
"""If a lock request was open for this long before its connection broke, assume that a node had queued it."""
RELEASE_TIMEOUT_S = 2.0
"""The timeout for releasing a lock that a lost attempt may have acquired. If the release fails, the lease expires
anyway.
"""
NEW_TOKEN = "KV-New-Token"


class LockTokens:
    """Records the tokens that may hold the lock, as described at Request.lock_tokens."""

    def __init__(self, policy: RetryPolicy, tokens: dict[str, NodeResponse | None]) -> None:
        self._policy = policy
        self._pool = policy.pool
        self._tokens = tokens

    @staticmethod
    def token_for(started: Exchange | None) -> str:
        """Return the token of an attempt that has already started, or else a new token."""
        return os.urandom(24).hex() if started is None else started.call.headers[NEW_TOKEN]

    def attach(self, token: str, call: Call) -> None:
        """Add the token to a call. From now on, it may hold the lock."""
        self._tokens[token] = None
        call.headers[NEW_TOKEN] = token

    def note_granted(self, token: str, response: NodeResponse) -> None:
        self._tokens[token] = response

    def note_failure(self, token: str, error: KvstoreError, waited_s: float) -> None:
        """Forget the token if the lock was certainly not granted.

        Also record whether the failure shows that a node exists at the address.
        """
        if isinstance(error, OutcomeUnknown):
            self._pool.was_reached |= waited_s > QUEUED_S_MIN
            return
        self._tokens.pop(token, None)
        is_down = isinstance(error, NoNodeReachable) and not {"is_there", "is_lasting"} & set(error.fields)
        self._pool.was_reached |= is_down and self._policy.may_be_applied

    async def release(self, token: str) -> None:
        """Release the lock in case this token holds it, and forget the token if that succeeds."""
        release_token = self._policy.request.release_token
        if release_token and await release_token(token, min(RELEASE_TIMEOUT_S, self._policy.remaining_s() / 2)):
            self._tokens.pop(token, None)
