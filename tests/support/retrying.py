"""For tests of what the product itself times, where a busy machine can spoil any single try."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

from tests.support.cluster_harness import POLL_INTERVAL_MAX_S, READY_TIMEOUT_S


def until_it_passes(attempt: Callable[[], object]) -> None:
    """Repeats it while one of its assertions fails. The last try fails the test with its own words."""
    deadline_s = time.monotonic() + READY_TIMEOUT_S
    while time.monotonic() < deadline_s:
        with suppress(AssertionError):
            attempt()
            return
        time.sleep(POLL_INTERVAL_MAX_S)
    attempt()
