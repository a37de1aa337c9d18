"""Counts the requests of each access token at this node, and enforces the token's rate limit.

The limit is a token bucket that holds one second of requests. A request with many operations may overdraw the bucket,
so a batch of any size can succeed. The access token's next requests are then rejected until the debt is repaid.

The requests that keep a key or a watch alive must pass even then, so they have limits of their own.
"""

import math
from collections.abc import Callable, Hashable

from kvstore.api.headers.rate_limits import RATE_LIMITED
from kvstore.server.auth.keyring import Caller, Keyring
from kvstore.server.http.admission.rejection_delay import RejectionDelay
from kvstore.server.http.admission.token_bucket import TokenBucket
from kvstore.server.http.responses.problems import Problem

BURST_S = 1.0
"""The size of the bucket. Retry-After counts whole seconds, so a client that obeys it needs this much to reach its
rate.
"""
RENEWAL_INTERVAL_FRACTION = 0.1
"""A key is renewed without being counted at most once in this fraction of its TTL. Clients renew after a third or a
quarter of the TTL, so this leaves room for retries.
"""


class _Intervals:
    """Remembers the earliest time at which each key may be renewed again without being counted."""

    def __init__(self) -> None:
        self._next_s: dict[Hashable, float] = {}
        self._prune_at = 0

    def wait_s(self, renewal: Hashable, now_s: float) -> float:
        return self._next_s.get(renewal, now_s) - now_s

    def start(self, renewal: Hashable, now_s: float, interval_s: float) -> None:
        if len(self._next_s) >= self._prune_at:
            self._next_s = {name: next_s for name, next_s in self._next_s.items() if next_s > now_s}
            self._prune_at = 2 * len(self._next_s) + 1
        self._next_s[renewal] = now_s + interval_s


class TokenUsage:
    """The counters and the bucket of one access token."""

    def __init__(self, rate_per_s: int | None, delay: RejectionDelay) -> None:
        self.rate_per_s = rate_per_s
        self.delay = delay
        """Slows down clients that ignore Retry-After. The delay counts only the rejected requests, so it limits them
        to a fixed rate, however many requests are served.
        """
        self.requests = 0
        """The number of requests and operations, including the rejected ones."""
        self.rejected = 0
        self.bucket = TokenBucket(rate_per_s or math.inf, BURST_S)
        self.renewals = _Intervals()
        self.reconnects = TokenBucket(rate_per_s or math.inf, BURST_S)
        """A second bucket of the same size, for the watches that resume while the first one is empty."""

    def rejects_again(self, now_s: float, is_overdue: bool) -> bool:
        """Return whether another request can be rejected at once, and count the rejection if so."""
        if self.delay.delay_s or self.bucket.wait_s(now_s) <= 0:
            return False
        self.requests += 1
        self.rejected += 1
        self.delay.on_rejection(now_s)
        return True


class RateLimited(Problem):
    """The HTTP error for a request that exceeds the rate limit of its access token."""

    def __init__(self, name: str | None, usage: TokenUsage, wait_s: float) -> None:
        detail = (
            f"Rate limit exceeded: the token {name} may send {usage.rate_per_s:,} requests per second to each node. "
            "Nothing was done. Retry after the time in Retry-After, or use a token with a higher `--rate`."
        )
        header = f"Retry-After: {math.ceil(wait_s)}\r\n"
        super().__init__(RATE_LIMITED, detail, headers=header, retry_after_s=math.ceil(wait_s * 1000) / 1000)
        self.usage = usage


class RateLimiter:
    """Keeps the usage of each access token. It forgets revoked tokens, so the token table bounds its size."""

    def __init__(self, keyring: Keyring, connections_opened: Callable[[], int]) -> None:
        self._keyring = keyring
        self._connections_opened = connections_opened
        self._usage: dict[str | None, TokenUsage] = {}

    def admit(self, caller: Caller, now_s: float, wait_s_max: float = math.inf) -> None:
        """Count a request, and raise RateLimited if the caller's bucket is empty.

        `wait_s_max` is the time after which a retry would pass without being counted.
        """
        usage = self._usage_of(caller)
        usage.requests += 1
        if usage.rate_per_s is not None and not usage.bucket.take(now_s):
            usage.rejected += 1
            raise RateLimited(caller.name, usage, min(usage.bucket.wait_s(now_s), wait_s_max))

    def admit_renewal(self, caller: Caller, renewal: Hashable, ttl_s: float | None, now_s: float) -> None:
        """Let the renewal of a key pass, or treat it like any other request if it follows the previous one too soon.

        `renewal` identifies the key and the kind of request. `ttl_s` is None if the request renews nothing.
        """
        renewals = self._usage_of(caller).renewals
        if ttl_s is None:
            self.admit(caller, now_s)
        elif (wait_s := renewals.wait_s(renewal, now_s)) > 0:
            self.admit(caller, now_s, wait_s)
        else:
            renewals.start(renewal, now_s, ttl_s * RENEWAL_INTERVAL_FRACTION)

    def admit_reconnect(self, caller: Caller, now_s: float) -> None:
        """Count a watch that resumes, and raise RateLimited only if both of the caller's buckets are empty."""
        usage = self._usage_of(caller)
        if usage.bucket.wait_s(now_s) > 0 and usage.reconnects.take(now_s):
            usage.requests += 1
        else:
            self.admit(caller, now_s, usage.reconnects.wait_s(now_s))

    def admit_operations(self, caller: Caller, operations: int, now_s: float) -> None:
        """Count the operations of a request for which admit() has counted one.

        Raises RateLimited if another request has overdrawn the bucket in the meantime. Otherwise many batches that
        arrive together would all run.
        """
        usage = self._usage.get(caller.name)
        if usage is None or operations <= 1:
            return
        usage.requests += operations - 1
        if usage.rate_per_s is not None and not usage.bucket.take(now_s, operations - 1, needed=0):
            usage.rejected += operations
            raise RateLimited(caller.name, usage, usage.bucket.wait_s(now_s))

    def usage_by_name(self) -> dict[str, TokenUsage]:
        """Return the usage of each existing token that has sent a request to this node."""
        return {name: self._usage[name] for name in self._keyring.rates_by_name() if name in self._usage}

    def _usage_of(self, caller: Caller) -> TokenUsage:
        usage = self._usage.get(caller.name)
        if usage is not None and usage.rate_per_s == caller.rate_per_s:
            return usage
        usage = TokenUsage(caller.rate_per_s, RejectionDelay(self._connections_opened))
        existing = self._keyring.rates_by_name()
        self._usage = {name: kept for name, kept in self._usage.items() if name in existing}
        self._usage[caller.name] = usage
        return usage
