"""Assertions about mirrors that hold however slow the machine is."""

import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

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


@contextmanager
def constant_transfers(db: kvstore.Client, prefix: str, accounts: int = 8) -> Iterator[None]:
    """Run overlapping transactions that keep the sum of the values under a prefix at 0. They must all succeed."""

    def transfer() -> None:
        while not has_ended.is_set():
            source, target = random.sample(range(accounts), 2)
            amount = random.randrange(1, 1_000)
            db.txn([kvstore.Incr(f"{prefix}{source}", -amount), kvstore.Incr(f"{prefix}{target}", amount)], timeout=60)

    has_ended = threading.Event()
    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(transfer) for _ in range(3)]
        try:
            yield
        finally:
            has_ended.set()
    for writer in writers:
        writer.result()


def assert_balanced(snapshot: kvstore.MirrorSnapshot) -> None:
    assert sum(found.json() for found in snapshot.values()) == 0


def follow_transfers(mirror: kvstore.Mirror, states: int = 8) -> None:
    """Wait until the mirror has caught up with constant_transfers(), and has then shown several balanced states."""

    def has_seen_enough() -> bool:
        assert_balanced(snapshot := mirror.snapshot())
        seen[id(snapshot)] = snapshot
        return len(seen) >= states

    seen: dict[int, kvstore.MirrorSnapshot] = {}
    mirror.sync(timeout=60)
    wait_until(has_seen_enough, "the mirror to advance")
