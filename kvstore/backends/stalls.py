"""Lets a job of many requests, such as a prefix delete, outlast failures for as long as it makes progress."""

import logging
import math
from collections.abc import Awaitable, Callable
from http import HTTPStatus

from kvstore.api.failures.outages import OUTAGES, READ_OUTAGES
from kvstore.api.headers.rate_limits import retry_after_s
from kvstore.api.limits import PREFIX_DELETE_TIMEOUTS
from kvstore.errors import DiskFull, KvstoreError, OutcomeUnknown, VersionLost
from kvstore.scheduling import waits

STALL_TIMEOUTS = 4
"""A job gives up when its requests have failed for this many timeouts, and it has made no progress meanwhile.

That leaves time for a new request after the longest wait for one whose node has crashed (RequestInDoubt).
"""
PAUSE_SHARE = 0.1
PAUSE_S_MAX = 0.5
"""The pause after a failure is that fraction of the timeout, up to this limit. Most failures are timeouts anyway."""

log = logging.getLogger("kvstore.client")


class StallLimit:
    """Decides whether a job sends another request after a failure. `timeout_s` is the timeout of each request."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._give_up_at_s: float | None = None
        self._has_progress = False

    def note_progress(self) -> None:
        self._give_up_at_s = None
        self._has_progress = True

    async def pause_after(self, error: KvstoreError) -> bool:
        """Pause and return True if the job should go on. Return False for a lasting error, or if the job is stalled."""
        if isinstance(error, OutcomeUnknown) and isinstance(error.__cause__, KvstoreError):
            error = error.__cause__  # A retry was rejected, for example because the token has been revoked.
        if not isinstance(error, OUTAGES) or isinstance(error, (DiskFull, VersionLost)) or "is_lasting" in error.fields:
            return False
        pause_s = max(min(PAUSE_SHARE * self._timeout_s, PAUSE_S_MAX), retry_after_s(error))
        if self._give_up_at_s is None:  # The last request may have used up a rate limit for a long time.
            self._give_up_at_s = waits.now_s() + pause_s + STALL_TIMEOUTS * self._timeout_s
        elif waits.now_s() + pause_s > self._give_up_at_s:
            return False
        log.info("a request has failed (%s); continuing in %.1f s", error.code, pause_s)
        await waits.sleep(pause_s)
        return True

    async def read[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Return the result of the job's next read. The first read is not repeated, so an outage is reported soon."""
        while True:
            try:
                result = await request()
            except READ_OUTAGES as error:
                if not (self._has_progress and await self.pause_after(error)):
                    raise
            else:
                self.note_progress()
                return result


class RequestInDoubt:
    """Finds out when a request that deletes many keys has ended, although its outcome is unknown.

    Until then, it could delete what is written after its job has ended, so no new request may take its place. The job
    repeats it with its idempotency key instead, which usually also recovers its result.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._ends_by_s = math.inf

    async def has_ended(self, error: OutcomeUnknown) -> bool:
        """Return True if the request has ended, given the error of its latest attempt."""
        if error.status != HTTPStatus.GATEWAY_TIMEOUT or "request_id" not in error.fields:
            return False
        # A node has begun the request, so no delayed attempt with the same idempotency key can begin it again.
        self._ends_by_s = min(self._ends_by_s, waits.now_s() + PREFIX_DELETE_TIMEOUTS * self._timeout_s)
        if error.fields.get("interrupted"):  # Its node is unreachable, but may still be working.
            await waits.sleep(self._ends_by_s - waits.now_s())
        return error.idempotency_key is None or waits.now_s() >= self._ends_by_s
