"""Assertions about mirrors that hold however slow the machine is."""

from __future__ import annotations

import time
from contextlib import suppress

import kvstore
from tests.support.cluster_harness import wait_until

BOUND_S = 0.5


def texts(mirror: kvstore.Mirror) -> dict[str, str] | None:
    """Return the contents of a mirror, or None if it is stale."""
    with suppress(kvstore.Unavailable):
        return {key: found.text for key, found in mirror.items()}
    return None


def assert_reaches(mirror: kvstore.Mirror, expected: dict[str, str], *, may_stay_stale: bool = False) -> None:
    """Wait for the state that the store has now. After BOUND_S, a read must return that state or raise Unavailable."""
    due_s = time.monotonic() + BOUND_S

    def has_arrived() -> bool:
        is_due = time.monotonic() > due_s
        found = texts(mirror)
        assert not is_due or found in (None, expected)
        return found == expected or (is_due and may_stay_stale)

    wait_until(has_arrived, f"the mirror to show {expected}")
