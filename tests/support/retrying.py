"""A retry loop for tests of timing measurements, in which a busy machine can spoil any single attempt."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

from tests.support.cluster_harness import POLL_INTERVAL_MAX_S, READY_TIMEOUT_S


def until_it_passes(attempt: Callable[[], object]) -> None:
    """Repeat `attempt` until its assertions pass. After the timeout, the last attempt's error fails the test."""
    deadline_s = time.monotonic() + READY_TIMEOUT_S
    while time.monotonic() < deadline_s:
        with suppress(AssertionError):
            attempt()
            return
        time.sleep(POLL_INTERVAL_MAX_S)
    attempt()
