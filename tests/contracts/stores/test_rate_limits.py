"""The storage for the `limits` library counts exactly on every store."""

import asyncio
import json
import multiprocessing
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest
from limits import parse
from limits.aio.strategies import STRATEGIES as ASYNC_STRATEGIES
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

import kvstore
from kvstore.integrations import limits as adapter

each_strategy = pytest.mark.parametrize("strategy", STRATEGIES)


@pytest.fixture
def storage(address: str, key: str) -> Iterator[adapter.KvstoreStorage]:
    with closing(storage_from_string(f"kvstore+{address}", key_prefix=key, timeout=30)) as opened:
        yield opened


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Give the storage a clock that shows `clock.now`. The store's TTLs still follow the real time."""
    clock = SimpleNamespace(now=1000.0)
    monkeypatch.setattr(adapter, "_now", lambda: clock.now)
    return clock


@pytest.mark.quick_on("nodes")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_competing_processes_together_get_exactly_the_limit(storage: adapter.KvstoreStorage) -> None:
    fork = multiprocessing.get_context("fork")
    ready, admitted = fork.Barrier(3), fork.SimpleQueue()

    def compete() -> None:
        assert storage.check()
        for strategy, kind in STRATEGIES.items():
            ready.wait(timeout=120)
            with ThreadPoolExecutor(2) as pool:
                hits = [pool.submit(kind(storage).hit, parse("25/day"), "user", cost=2) for _ in range(8)]
            admitted.put([strategy] * sum(hit.result() for hit in hits))

    workers = [fork.Process(target=compete, daemon=True) for _ in range(3)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()

    assert [worker.exitcode for worker in workers] == [0, 0, 0]
    counts = Counter(strategy for _ in range(3 * len(STRATEGIES)) for strategy in admitted.get())
    assert counts == dict.fromkeys(STRATEGIES, 12)


@pytest.mark.quick_on("nodes")
@each_strategy
def test_costs_are_counted_until_the_limit_is_cleared(storage: adapter.KvstoreStorage, strategy: str) -> None:
    limiter, limit = STRATEGIES[strategy](storage), parse("5/day")

    assert not limiter.hit(limit, "other", cost=6)
    assert limiter.hit(limit, "user", cost=3)
    assert limiter.get_window_stats(limit, "user").remaining == 2
    assert [limiter.test(limit, "user", cost=cost) for cost in (2, 3)] == [True, False]
    assert [limiter.hit(limit, "user", cost=cost) for cost in (2, 1)] == [True, False]

    limiter.clear(limit, "user")
    assert limiter.get_window_stats(limit, "user").remaining == 5


@pytest.mark.quick_on("nodes")
async def test_asynchronous_storage_shares_the_limits(storage: adapter.KvstoreStorage, address: str, key: str) -> None:
    shared, limit = storage_from_string(f"async+kvstore+{address}", key_prefix=key, timeout=30), parse("3/day")
    for strategy, kind in ASYNC_STRATEGIES.items():
        limiter = kind(shared)
        assert STRATEGIES[strategy](storage).hit(limit)
        assert sum(await asyncio.gather(*(limiter.hit(limit) for _ in range(4)))) == 2
        assert (await limiter.get_window_stats(limit)).remaining == 0
    assert await shared.reset() == 3
    await shared.close()


@pytest.mark.quick_on("file")
def test_any_text_names_its_own_limit(storage: adapter.KvstoreStorage) -> None:
    names = ["", "a", "a\0", "a\0b", "\ud800", "a/../a", "é" * 5000, "é" * 5000 + "x"]
    names.append(storage._key("", "a\0").rpartition("/")[2])

    assert [storage.incr(name, 3600) for name in names] == [1] * len(names)
    assert storage.reset() == len(names)


@pytest.mark.quick_on("file")
def test_reset_leaves_other_keys_alone(storage: adapter.KvstoreStorage, db: kvstore.Client, key: str) -> None:
    others = [f"{key}fixed-window", f"{key}other/fixed-window/user"]
    for other in others:
        db.put(other, "1")
    storage.incr("user", 3600)

    assert storage.reset() == 1
    assert [entry.key for entry in db.list(key)] == others


def test_fixed_window_may_be_shorter_than_the_shortest_ttl(
    storage: adapter.KvstoreStorage, address: str, db: kvstore.Client, key: str, clock: SimpleNamespace
) -> None:
    expiry = 1 if address.startswith("etcd") else 0.0625
    db.put(f"{key}fixed-window/user", '{"count": 2, "end": 1000.05}')  # Another process started this window.

    assert (storage.get("user"), storage.get_expiry("user")) == (2, 1000.05)
    assert storage.incr("user", expiry, 2) == 4
    clock.now = 1000.05
    assert storage.get("user") == 0
    assert storage.incr("user", expiry) == 1
    assert storage.incr("new", expiry) == 1


def test_reset_time_is_never_before_the_end_of_a_fixed_window(storage: adapter.KvstoreStorage) -> None:
    for name in "abc":
        earliest_end = time.time() + 600 - 0.001  # The store counts whole milliseconds.
        storage.incr(name, 600)
        assert earliest_end <= storage.get_expiry(name)


def test_hits_leave_a_moving_window_one_by_one(storage: adapter.KvstoreStorage, clock: SimpleNamespace) -> None:
    def hit(at: float, cost: int) -> bool:
        clock.now = at
        return storage.acquire_entry("user", 5, 600, cost)

    assert [hit(1000, 2), hit(1300, 3), hit(1599, 1), hit(1600, 3), hit(1600, 2)] == [True, True, False, False, True]
    assert storage.get_moving_window("user", 5, 600) == (1300, 5)


def test_previous_sliding_window_counts_less_and_less(storage: adapter.KvstoreStorage, clock: SimpleNamespace) -> None:
    def hit(at: float, cost: int) -> bool:
        clock.now = at
        return storage.acquire_sliding_window_entry("user", 10, 600, cost)

    assert [hit(1000, 10), hit(1600, 1), hit(1900, 6), hit(1900, 5)] == [True, False, False, True]
    assert storage.get_sliding_window("user", 600) == (10, 300, 5, 900)
    assert not hit(1590, 1)  # A process whose clock is behind does not start the window again.
    assert hit(2800, 10)


def test_stored_format_is_stable(
    storage: adapter.KvstoreStorage, db: kvstore.Client, key: str, clock: SimpleNamespace
) -> None:
    storage.incr("user\0", 600, 2)
    storage.acquire_entry("user", 5, 600, 2)
    storage.acquire_sliding_window_entry("user", 5, 600, 2)

    entries = list(db.list(key, values=True))
    assert {entry.key.removeprefix(key): json.loads(entry.value) for entry in entries} == {
        "fixed-window/#5a203624ac6abef592f212ad9e003b672d2e98871b5a48276348127761961b6b": 2,
        "moving-window/user": {"hits": {"1000.0": 2}},
        "sliding-window-counter/user": {"previous": 0, "current": 2, "end": 1600.0},
    }
    assert all(entry.expires_in is not None for entry in entries)
