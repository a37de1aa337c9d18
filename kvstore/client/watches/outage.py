"""Tracks whether a watch is connected to its store, and reports an outage that lasts."""

import logging
from collections.abc import Awaitable

from kvstore.api.headers.rate_limits import RATE_LIMITED, is_rate_limited
from kvstore.errors import KvstoreError, Overloaded, Unavailable
from kvstore.process.redaction import redact_key, redact_message
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers

WARN_AFTER_S = 2.0
"""How long a watch is disconnected before it logs a warning. An ordinary failover takes less time."""
log = logging.getLogger("kvstore.client")


class Outage:
    """The connection state of one watch. Its event loop changes it; any thread may read it."""

    def __init__(self, prefix: str, limit_s: float | None) -> None:
        """Track the watch of `prefix`. `limit_s` is the longest outage to tolerate, or None for no limit."""
        self._prefix = prefix
        self._limit_s = limit_s
        self._began_s: float | None = None
        self._error: KvstoreError | None = None
        self._warning: timers.Timer | None = None
        self._has_warned = False

    @property
    def duration_s(self) -> float | None:
        """The seconds since the outage was noticed, or None while the watch is connected."""
        began_s = self._began_s
        return None if began_s is None else monotonic() - began_s

    def failed(self, error: KvstoreError) -> None:
        """Record a failed attempt to reach the store. The first one starts an outage. With a limit of 0, raise it."""
        if self._limit_s == 0:
            raise error
        self._error = error
        if self._began_s is None:
            self._began_s = monotonic()
            self._warning = timers.call_later(WARN_AFTER_S, self._warn)

    def succeeded(self) -> None:
        """Record a response from the store, which ends the outage if there is one."""
        if self._has_warned:
            log.warning("the watch of %s is connected again after %.0f s", redact_key(self._prefix), self.duration_s)
        self.cancel_warning()
        self._began_s = None
        self._error = None
        self._has_warned = False

    def cancel_warning(self) -> None:
        """Cancel the scheduled log warning about a disconnected watch, because the outage or the watch has ended."""
        if self._warning is not None:
            self._warning.cancel()
            self._warning = None

    async def within_limit[T](self, attempt: Awaitable[T]) -> T:
        """Await an attempt to reach the store. Raises Unavailable if the outage exceeds its limit meanwhile."""
        if self._limit_s is None or (duration_s := self.duration_s) is None:
            return await attempt
        try:
            async with timers.timeout(self._limit_s - duration_s):
                return await attempt
        except TimeoutError:
            if is_rate_limited(self._error):
                raise Overloaded(
                    f"Rate limit exceeded: the watch of {self._prefix!r} could not catch up for more than "
                    f"{self._limit_s:g} s and has ended, so the data that it delivered may be stale. Watch again.",
                    code=RATE_LIMITED,
                ) from self._error
            raise Unavailable(
                f"Watch ended: the watch of {self._prefix!r} was disconnected for more than {self._limit_s:g} s, so "
                f"the data that it delivered may be stale. Start a new watch. The last error was: {self._error}"
            ) from self._error

    def _warn(self) -> None:
        self._has_warned = True
        state = "waits for a rate limit" if is_rate_limited(self._error) else "is disconnected and keeps retrying"
        log.warning(
            "the watch of %s %s; its data may be stale: %s",
            redact_key(self._prefix),
            state,
            redact_message(self._error),
        )
