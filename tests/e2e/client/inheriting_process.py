"""A process that forks while it has leases, streams or calls. It takes a store's address and a situation."""

# ruff: noqa: E402 - monkey-patching must precede the other imports
import sys

ADDRESS, SITUATION = sys.argv[1:]
if SITUATION == "gevent":
    from gevent import monkey

    monkey.patch_all()
elif SITUATION == "eventlet":
    import eventlet

    eventlet.monkey_patch()

import asyncio
import gc
import math
import os
import selectors
import sqlite3
import threading
import time
import traceback
from contextlib import ExitStack
from functools import partial

import limits
import pytest

import kvstore
from kvstore.integrations.limits import KvstoreStorage

client = kvstore.connect(ADDRESS, timeout=60).namespace(f"{SITUATION}/")
refused = partial(pytest.raises, match="parent process")


def in_child(work):
    if (child := os.fork()) == 0:
        try:
            work()
            gc.collect()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def wait_until(condition):
    while not condition():
        time.sleep(0.01)


def assert_inactive(holders, registration, watch, observer):
    for holder in holders:
        assert not holder.is_held
        for use in (holder.check, partial(getattr, holder, "token"), partial(client.put, "k", "v", fence=holder)):
            with refused(kvstore.LockLost):
                use()
    assert not holders[-1].is_leader
    assert not registration.is_registered
    assert (watch.is_connected, watch.disconnected_for, observer.is_connected) == (False, math.inf, False)


def assert_leases_exist():
    assert [held.name for held in client.locks()] == ["election", "lock", "semaphore"]
    assert client.exists("registered")


def new_holders(owner):
    return [owner.lock("lock", ttl=60, wait=0), owner.lock("semaphore", ttl=60, permits=2), owner.election("election")]


def sync_objects():
    def child():
        assert_inactive(holders, registration, watch, observer)
        for use in (watch.next, watch.initial_events, observer.next, registration.start):
            with refused(RuntimeError):
                use()
        with refused(kvstore.LockLost):
            holders[0].renew()
        with pytest.raises(kvstore.LockHeld):
            holders[0].acquire()
        client.put("fenced", "v", fence=fence)
        assert [entry.key for entry in listing] == keys[1:]
        blocks.close()

    keys = [f"keys/{number:03}" for number in range(150)]
    client.put_many(dict.fromkeys(keys, "v"))
    with ExitStack() as blocks:
        holders = [blocks.enter_context(holder) for holder in new_holders(client)]
        registration = blocks.enter_context(client.register("registered", "v", ttl=60))
        watch = blocks.enter_context(client.watch("keys/", initial=True))
        observer = blocks.enter_context(holders[-1].observe())
        listing = client.list("keys/")
        assert watch.next().key == next(listing).key == keys[0]
        fence = holders[0].fenced
        in_child(child)
        assert_leases_exist()
        for holder in holders:
            holder.renew()
        client.put("keys/last", "v")
        assert [watch.next().key for _ in keys] == [*keys[1:], "keys/last"]
        assert observer.next().term == holders[-1].term


def async_objects():
    async def child(holders, registration, watch, observer, unstarted):
        assert_inactive(holders, registration, watch, observer)
        for use in (watch.begin, watch.next, watch.initial_events, observer.next, registration.start):
            with refused(RuntimeError):
                await use()
        assert (await unstarted.next()).key == "registered"
        for each in (*holders, registration, watch, observer, unstarted):
            await each.__aexit__(None, None, None)

    async def parent():
        async with kvstore.connect_async(ADDRESS, timeout=60) as root:
            db = root.namespace(f"{SITUATION}/")
            holders = [await holder.__aenter__() for holder in new_holders(db)]
            async with (
                db.register("registered", "v", ttl=60) as registration,
                db.watch("keys/") as watch,
                holders[-1].observe() as observer,
            ):
                unstarted = db.watch("registered", initial=True)
                in_child(lambda: asyncio.run(child(holders, registration, watch, observer, unstarted)))
                assert_leases_exist()
                await db.put("keys/last", "v")
                assert (await watch.next()).key == "keys/last"
                assert (await observer.next()).term == holders[-1].term

    asyncio.run(parent())


def async_listing():
    """The parent forks at several points, so that at some of them it has requested the next page ahead of time."""

    async def read_rest(listing, position):
        assert [entry.key async for entry in listing] == keys[position + 1 :]

    async def parent():
        async with kvstore.connect_async(ADDRESS, timeout=60) as root:
            listing = root.namespace(f"{SITUATION}/").list()
            for position, key in enumerate(keys):
                assert (await anext(listing)).key == key
                if position % 1000 == 100:
                    in_child(lambda position=position: asyncio.run(read_rest(listing, position)))

    keys = [f"{number:04}" for number in range(5000)]
    client.put_many(dict.fromkeys(keys, "v"))
    asyncio.run(parent())


def inherited_loop():
    """The child runs its parent's event loop, on which a write is waiting for the file."""

    def child():
        with refused(kvstore.OutcomeUnknown):
            loop.run_until_complete(call)

    loop = asyncio.SelectorEventLoop(selectors.PollSelector())  # Unlike epoll, it shares no state with the child.
    db = kvstore.connect_async(ADDRESS, timeout=60)
    loop.run_until_complete(db.put("opened", "v"))
    other = sqlite3.connect(ADDRESS.removeprefix("file:"))
    other.execute("BEGIN IMMEDIATE")
    call = loop.create_task(db.incr(f"{SITUATION}/counter", timeout=2))
    loop.run_until_complete(asyncio.sleep(0))
    in_child(child)


def greenlets():
    """Monkey-patching has turned each thread into a greenlet, which continues in the child."""

    def start(name, call):
        def run():
            began.add(name)
            try:
                outcomes[name] = call()
            except Exception as error:
                outcomes[name] = error

        (eventlet.spawn if SITUATION == "eventlet" else sys.modules["gevent"].spawn)(run)

    def add_one(found):
        began.add("the update function")
        may_update.wait()
        return str(int(found.text) + 1)

    def child():
        may_update.set()
        wait_until(lambda: len(outcomes) == 10)
        for name, error in outcomes.items():
            assert isinstance(error, RuntimeError if name in ("watch", "observer") else kvstore.OutcomeUnknown), name
            assert "parent process" in str(error)
        assert not waiter.is_held
        client.incr("of the child")

    began, outcomes, may_update = set(), {}, threading.Event()
    client.put("updated", "0")
    holder, waiter = client.lock("lock", ttl=60), client.lock("lock", ttl=60, wait=60)
    holder.acquire()
    watch, observer = client.watch("watched"), client.election("election").observe()
    assert observer.next() is None
    start("lock", waiter.acquire)
    start("watch", watch.next)
    start("observer", observer.next)
    start("update", partial(client.update, "updated", add_one))
    wait_until(lambda: len(began) == 5)
    for number in range(4):
        start(number, partial(client.incr, "counter"))
    limiter = limits.strategies.MovingWindowRateLimiter(KvstoreStorage(f"kvstore+{ADDRESS}", timeout=60))
    rate = limits.parse("10/hour")
    for name in ("first hit", "queued hit"):
        start(name, partial(limiter.hit, rate, SITUATION))
    while len(began) < 11:
        time.sleep(0)
    assert not outcomes
    in_child(child)
    may_update.set()
    holder.release()
    client.put("watched", "v")
    with client.election("election"):
        wait_until(lambda: len(outcomes) == 10)
    assert not [outcome for outcome in outcomes.values() if isinstance(outcome, Exception)]
    assert waiter.is_held
    assert limiter.get_window_stats(rate, SITUATION).remaining == 8
    assert [client.get(key).text for key in ("counter", "updated", "of the child")] == ["4", "1", "1"]


globals()["greenlets" if SITUATION in ("gevent", "eventlet") else SITUATION]()
