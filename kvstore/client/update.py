"""What update() of both clients has in common: when it tries again, and what it says when it gives up."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvstore.backends.arguments import to_seconds
from kvstore.errors import OutcomeUnknown, VersionMismatch
from kvstore.values import Data, Value

UpdateFunction = Callable[[Value | None], Data | None]
"""Told what the key holds, None where that is nothing; returns what it is to hold. None leaves it as it is."""
UPDATE_TIMEOUT_S = 30.0
"""For all tries together. Many may want the same key; who has tried for longest is next."""


class UpdateAttempts:
    """Those of one call."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = to_seconds("timeout", timeout_s)
        self._end_s = time.monotonic() + self._timeout_s
        self._count = 0

    def record_conflict(self, error: VersionMismatch) -> None:
        """Somebody else wrote in between. Raises VersionMismatch when the time is over."""
        self._count += 1
        if time.monotonic() >= self._end_s:
            tried = "once" if self._count == 1 else f"{self._count} times"
            detail = f"Others wrote the key each time before this update could ({tried} in {self._timeout_s:g} s)"
            raise VersionMismatch(f"{detail}; nothing of it was written.", **error.fields) from error


@contextmanager
def without_idempotency_key() -> Iterator[None]:
    """Around a write that follows from a read: the same call again would be another write, so its key is of no use."""
    try:
        yield
    except OutcomeUnknown as error:
        if error.idempotency_key is None:
            raise
        detail = "No node said in time what became of the write, so it may be applied. Read before you repeat it."
        raise OutcomeUnknown(detail, status=error.status, receipt=error.receipt) from error
