"""Counts the requests of each access token at this node, and enforces the token's rate limit.

The limit is a token bucket that holds one second of requests, kept as the time at which it is full again (GCRA). A
request with many operations may overdraw the bucket, so a batch of any size can succeed. The access token's next
requests are then rejected until the debt is repaid.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from kvstore.server.auth.keyring import Caller, Keyring
from kvstore.server.http.admission.rejection_delay import RejectionDelay
from kvstore.server.http.responses.problems import Problem

BURST_S = 1.0
"""The size of the bucket. Retry-After counts whole seconds, so a client that obeys it needs this much to reach its
rate.
"""
_ROUNDING_S = 1e-7


class TokenUsage:
    """The counters and the bucket of one access token."""

    __slots__ = ("_full_at_s", "delay", "rate_per_s", "rejected", "requests")

    def __init__(self, rate_per_s: int | None, delay: RejectionDelay) -> None:
        self.rate_per_s = rate_per_s
        self.delay = delay
        """Slows down clients that ignore Retry-After. The delay counts only the rejected requests, so it limits them
        to a fixed rate, however many requests are served.
        """
        self.requests = 0
        """The number of requests and operations, including the rejected ones."""
        self.rejected = 0
        self._full_at_s = 0.0

    def wait_s(self, now_s: float, count: int = 1) -> float:
        """Return the seconds until the bucket holds `count` requests. The result is not positive if it does now."""
        assert self.rate_per_s is not None
        return self._full_at_s + count / self.rate_per_s - BURST_S - _ROUNDING_S - now_s

    def take(self, now_s: float, count: int) -> None:
        assert self.rate_per_s is not None
        self._full_at_s = max(self._full_at_s, now_s) + count / self.rate_per_s

    def rejects_again(self, now_s: float) -> bool:
        """Return whether another request can be rejected at once, and count the rejection if so."""
        if self.rate_per_s is None or self.delay.delay_s or self.wait_s(now_s) <= 0:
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
        super().__init__("rate-limited", detail, headers=header, retry_after_s=math.ceil(wait_s * 1000) / 1000)
        self.usage = usage


class RateLimiter:
    """Keeps the usage of each access token. It forgets revoked tokens, so the token table bounds its size."""

    def __init__(self, keyring: Keyring, connections_opened: Callable[[], int]) -> None:
        self._keyring = keyring
        self._connections_opened = connections_opened
        self._usage: dict[str | None, TokenUsage] = {}

    def admit(self, caller: Caller, now_s: float) -> None:
        """Count a request, and raise RateLimited if the caller's bucket is empty."""
        usage = self._usage.get(caller.name)
        if usage is None or usage.rate_per_s != caller.rate_per_s:
            usage = self._start_counting(caller)
        usage.requests += 1
        if usage.rate_per_s is not None:
            if usage.wait_s(now_s) > 0:
                usage.rejected += 1
                raise RateLimited(caller.name, usage, usage.wait_s(now_s))
            usage.take(now_s, 1)

    def admit_operations(self, caller: Caller, operations: int, now_s: float) -> None:
        """Count the operations of a request for which admit() has counted one.

        Raises RateLimited if another request has overdrawn the bucket in the meantime. Otherwise many batches that
        arrive together would all run.
        """
        usage = self._usage.get(caller.name)
        if usage is None or operations <= 1:
            return
        usage.requests += operations - 1
        if usage.rate_per_s is not None:
            if usage.wait_s(now_s, 0) > 0:
                usage.rejected += operations
                raise RateLimited(caller.name, usage, usage.wait_s(now_s))
            usage.take(now_s, operations - 1)

    def usage_by_name(self) -> dict[str, TokenUsage]:
        """Return the usage of each existing token that has sent a request to this node."""
        return {name: self._usage[name] for name in self._keyring.rates_by_name() if name in self._usage}

    def _start_counting(self, caller: Caller) -> TokenUsage:
        usage = TokenUsage(caller.rate_per_s, RejectionDelay(self._connections_opened))
        existing = self._keyring.rates_by_name()
        self._usage = {name: kept for name, kept in self._usage.items() if name in existing}
        self._usage[caller.name] = usage
        return usage
