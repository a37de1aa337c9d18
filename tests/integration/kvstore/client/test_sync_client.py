"""Tests the synchronous client: threads, closing, Ctrl-C, forks, pickling, and parity with the asynchronous client."""

import asyncio
import gc
import inspect
import pickle
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import get_type_hints

import pytest

import kvstore
from kvstore.backends.cluster.store import HttpStore
from tests.integration.kvstore.client.conftest import Serve
from tests.support.cluster_harness import wait_until
from tests.support.scripted_node import (
    GRANTED,
    UNAVAILABLE,
    VALUE,
    WRITTEN,
    Respond,
    ScriptedNode,
    StaySilent,
    problem,
    reserve_unreachable_url,
)
from tests.support.tiers import quick_first

THREADS = 16


def client_thread_count() -> int:
    return sum(thread.name == "kvstore client" for thread in threading.enumerate())


def test_threads_share_one_client_and_only_a_lease_starts_a_thread(serve: Serve) -> None:
    before = client_thread_count()
    node = ScriptedNode(lambda request: VALUE if request.method == "GET" else GRANTED)
    with kvstore.connect(serve(node)) as client, ThreadPoolExecutor(THREADS) as pool:
        values = list(pool.map(client.get, map(str, range(200))))
        assert [value and value.text for value in values] == ["v"] * 200
        assert client_thread_count() <= before
        list(pool.map(lambda name: client.lock(name).acquire(), "abcdefgh"))
        assert client_thread_count() == 1
    wait_until(lambda: client_thread_count() <= before, "the client's thread to end", 10)
    with pytest.raises(RuntimeError, match="closed"):
        client.get("k")
    client.close()


@pytest.mark.parametrize("endpoints", [[], "", ["http://"], ["ftp://h:1"]])
def test_invalid_endpoints_are_rejected_by_connect(endpoints: str | list[str]) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - some of the messages come from yarl
        kvstore.connect(endpoints)


def test_endpoints_may_be_a_comma_separated_string(serve: Serve) -> None:
    (url,) = serve(ScriptedNode(VALUE))
    with reserve_unreachable_url() as down, kvstore.connect(f"{down.removeprefix('http://')},{url}") as client:
        assert client.get("k") is not None


async def test_async_with_returns_the_async_client(serve: Serve) -> None:
    client = kvstore.connect(serve(ScriptedNode(VALUE)))
    async with client as async_client:
        assert isinstance(async_client, kvstore.AsyncClient)
        assert await async_client.get("k") is not None
        with pytest.raises(RuntimeError, match="async with"):
            client.get("k")
    with pytest.raises(RuntimeError, match="in use"):
        await client.__aenter__()


def test_garbage_collected_client_stops_its_thread(serve: Serve) -> None:
    before = client_thread_count()
    client = kvstore.connect(serve(ScriptedNode(GRANTED)))
    client.lock("l").acquire()
    entry = client.list()
    del client, entry
    gc.collect()
    wait_until(lambda: client_thread_count() <= before, "the client's thread to end", 10)


def test_lock_keeps_its_client_alive(serve: Serve) -> None:
    lock = kvstore.connect(serve(ScriptedNode(GRANTED))).lock("l")
    gc.collect()
    lock.acquire()
    assert lock.is_held


def test_close_ends_calls_in_progress(serve: Serve) -> None:
    node = ScriptedNode(StaySilent())
    client = kvstore.connect(serve(node))
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(client.put, "k", "v")
        wait_until(lambda: bool(node.requests), "the write to arrive", 10)
        client.close()
        with pytest.raises(kvstore.OutcomeUnknown, match="closed"):
            call.result(timeout=10)


def test_several_threads_may_close_a_client_at_once(tmp_path: Path) -> None:
    for number in range(5):
        client = kvstore.open(tmp_path / f"{number}.db")
        client.put("k", "v")
        closing = [threading.Thread(target=client.close, daemon=True) for _ in range(THREADS)]
        for thread in closing:
            thread.start()
        for thread in closing:
            thread.join(30)
        assert not any(thread.is_alive() for thread in closing)


def test_lost_lock_raises_on_every_use_and_at_the_end_of_its_block(serve: Serve) -> None:
    lost = problem(410, "lock-lost")
    with kvstore.connect(serve(ScriptedNode(GRANTED, lost))) as client:
        lock = client.lock("l", ttl=1)
        reached = []

        def body() -> None:
            with lock:
                while lock.is_held:
                    time.sleep(0.01)
                for use_lock in (lock.check, lambda: lock.fence, lambda: client.put("k", "v", fence=lock), lock.renew):
                    with pytest.raises(kvstore.LockLost):
                        use_lock()
                reached.append("the end")

        with pytest.raises(kvstore.LockLost):
            body()
        assert reached


def test_lock_is_held_inside_its_block_and_released_afterwards(serve: Serve) -> None:
    node = ScriptedNode(GRANTED, WRITTEN, Respond(200, {"name": "l", "fence": 7}))
    with kvstore.connect(serve(node)) as client:
        with client.lock("l", owner="me") as lock:
            assert (lock.fence, lock.owner, lock.name, lock.is_held) == (7, "me", "l", True)
            client.put("k", "v", fence=lock)
        assert not lock.is_held
    assert [request.method for request in node.requests] == ["POST", "PUT", "DELETE"]


def test_candidate_is_leader_only_inside_the_election_block(serve: Serve) -> None:
    with kvstore.connect(serve(ScriptedNode(GRANTED, Respond(200, {"name": "l", "fence": 7})))) as client:
        election = client.election("e", candidate="me")
        with election:
            assert (election.term, election.is_leader, election.candidate) == (7, True, "me")
        assert not election.is_leader


def test_second_acquire_fails_and_keeps_the_lock(serve: Serve) -> None:
    with kvstore.connect(serve(ScriptedNode(GRANTED))) as client:
        lock = client.lock("l")
        lock.acquire()
        with pytest.raises(RuntimeError, match="already"):
            lock.acquire()
        assert lock.is_held


def test_ctrl_c_interrupts_a_lock_wait(serve: Serve) -> None:
    node = ScriptedNode(StaySilent())
    program = f"""
import kvstore, sys
client = kvstore.connect({serve(node)!r})
try:
    client.lock("l", wait=60).acquire()
except KeyboardInterrupt:
    sys.exit(42)
"""
    process = subprocess.Popen([sys.executable, "-c", program])
    try:
        wait_until(lambda: bool(node.requests), "the lock request to arrive", 30)
        process.send_signal(signal.SIGINT)
        assert process.wait(10) == 42
    finally:
        process.kill()
        process.wait()


FORKING_PROGRAM = """
import ctypes, kvstore, os, sys
from kvstore.scheduling.threads import let_threads_fall_asleep  # Under uWSGI, the client calls it itself.

def succeeds_in_child(work):
    child = FORK()
    if child == 0:
        try:
            os._exit(0 if work() else 1)
        finally:
            os._exit(2)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0

def works(client):
    client.put("k", "v")
    return client.get("k").text == "v"

def closes():
    client.close()
    return True

client = OPEN
assert succeeds_in_child(lambda: works(client)), "first used after the fork"
assert works(client)
assert succeeds_in_child(lambda: works(client) and succeeds_in_child(lambda: works(client))), "used before the fork"
assert succeeds_in_child(closes), "closed in the child"
assert succeeds_in_child(lambda: works(client) and closes()) and works(client), "used and closed in the child"
child = FORK()
if child == 0:
    works(client)
    sys.exit(0)  # Unlike os._exit(), this runs the interpreter's exit handlers.
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
assert works(client)
"""


FORKS = pytest.mark.parametrize(
    "fork",
    ["os.fork", "(lambda: let_threads_fall_asleep() or ctypes.PyDLL(None).fork())"],
    ids=["with Python's hooks", "without them, as in uWSGI"],
)


def run_without_errors(program: str) -> None:
    """Run a Python program, and check that it succeeds without output on stderr."""
    # Python warns about a fork in a process that has threads.
    command = [sys.executable, "-W", "ignore:This process:DeprecationWarning", "-c", program]
    process = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    # gevent fails to stop its own threads after the program has ended.
    is_gevent_warning = process.stderr.startswith("Exception ignored on threading shutdown")
    assert process.returncode == 0
    assert not process.stderr or is_gevent_warning, process.stderr


@pytest.mark.quick_on("os.fork")
@FORKS
def test_forked_processes_use_their_own_connections(serve: Serve, fork: str) -> None:
    node = ScriptedNode(lambda request: VALUE if request.method == "GET" else WRITTEN)
    run_without_errors(FORKING_PROGRAM.replace("FORK", fork).replace("OPEN", f"kvstore.connect({serve(node)!r})"))


@pytest.mark.quick_on("os.fork")
@FORKS
def test_forked_child_takes_its_own_locks_and_leaves_those_of_its_parent(tmp_path: Path, fork: str) -> None:
    locked = """
lock = client.lock("l", ttl=60)
lock.acquire()
held = lock.fenced
assert succeeds_in_child(lambda: client.put("k", "v", fence=held) and not lock.release() and works(client) and closes())
if (child := FORK()) == 0:
    with client.lock("of the child"):
        sys.exit(0)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
assert [each.name for each in client.locks()] == ["l"]
lock.release()
"""
    program = (FORKING_PROGRAM + locked).replace("FORK", fork)
    run_without_errors(program.replace("OPEN", f"kvstore.open({str(tmp_path / 'app.db')!r})"))


async def test_retries_stay_disabled_after_pickling(serve: Serve) -> None:
    node = ScriptedNode(UNAVAILABLE, VALUE)
    async with kvstore.AsyncClient(pickle.loads(pickle.dumps(HttpStore(serve(node), retry=False)))) as client:
        with pytest.raises(kvstore.QuorumUnavailable):
            await client.get("k")


@pytest.mark.extended
def test_greenlets_may_share_a_client_or_have_their_own(serve: Serve) -> None:
    """No other greenlet runs while the calls wait, and the program exits without closing its clients."""
    # A host name makes the client call the resolver.
    urls = [url.replace("127.0.0.1", "localhost") for url in serve(ScriptedNode(VALUE))]
    run_without_errors(f"""
from gevent import monkey
monkey.patch_all()
import asyncio, gevent, kvstore

def connect():
    return kvstore.connect({urls!r})

async def awaited():
    async with connect() as client:
        return (await client.get("k")).text

shared, kept = connect(), [connect(), connect()]
users = [gevent.spawn(client.get, "k") for client in [shared] * 5 + kept]
gevent.joinall(users, raise_error=True)
assert {{user.value.text for user in users}} == {{"v"}}
assert asyncio.run(awaited()) == "v"
for _ in range(2):
    with connect() as client:
        assert client.get("k").text == "v"
""")


def test_async_client_works_in_successive_event_loops_but_not_in_two_at_once(serve: Serve) -> None:
    client = kvstore.connect_async(serve(ScriptedNode(VALUE)))

    async def read() -> str | None:
        found = await client.get("k")
        return found and found.text

    async def read_in_two_loops() -> None:
        assert await read() == "v"
        with pytest.raises(RuntimeError, match=r"another event loop\. Create one client for each"):
            await asyncio.to_thread(asyncio.run, read())

    assert [asyncio.run(read()) for _ in range(2)] == ["v", "v"]
    asyncio.run(read_in_two_loops())
    asyncio.run(client.close())


@pytest.mark.parametrize(
    "usage",
    quick_first(
        1,
        [
            "client = kvstore.connect(URLS); client.get('k')",
            """
threads = [threading.Thread(target=lambda: kvstore.connect(URLS).get("k")) for _ in range(20)]
for thread in threads: thread.start()
for thread in threads: thread.join()
""",
        ],
    ),
    ids=["one", "one in each thread"],
)
def test_program_that_never_closes_its_clients_exits_without_warnings(serve: Serve, usage: str) -> None:
    program = f"import kvstore, threading; URLS = {serve(ScriptedNode(VALUE))!r}\n{usage}"
    process = subprocess.run(
        [sys.executable, "-W", "always::ResourceWarning", "-c", program],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (process.returncode, process.stderr) == (0, "")


@pytest.mark.alone
def test_call_fails_at_its_deadline(serve: Serve) -> None:
    with kvstore.connect(serve(ScriptedNode(UNAVAILABLE)), timeout=0.3) as client:
        start_s = time.monotonic()
        with pytest.raises(kvstore.QuorumUnavailable):
            client.get("k")
        assert time.monotonic() - start_s < 2


@pytest.mark.parametrize(
    ("sync_class", "async_class"),
    [
        (kvstore.Client, kvstore.AsyncClient),
        (kvstore.Lock, kvstore.AsyncLock),
        (kvstore.Election, kvstore.AsyncElection),
    ],
    ids=lambda kind: kind.__name__,
)
def test_sync_class_has_the_methods_and_parameters_of_the_async_class(sync_class: type, async_class: type) -> None:
    async_only = {"pages", "take", "give_back", "leave", "abandon", "until_lost"}
    names = {name for name in dir(async_class) if not name.startswith("_")} - async_only
    assert names <= set(dir(sync_class)) | {"owner", "candidate", "name"}
    for name in names - {"owner", "candidate", "name"}:
        async_member = getattr(async_class, name)
        sync_member = getattr(sync_class, name)
        assert sync_member.__doc__
        if not isinstance(async_member, property):
            assert inspect.signature(sync_member).parameters == inspect.signature(async_member).parameters, name
            assert get_type_hints(sync_member).keys() == get_type_hints(async_member).keys(), name


@pytest.mark.parametrize("name", ["list", "history", "prefix_history", "plan_rollback"])
def test_async_iterators_are_async_generator_functions(name: str) -> None:
    assert inspect.isasyncgenfunction(getattr(kvstore.AsyncClient, name))


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("found", "condition"), [(VALUE, "If-Match"), (problem(404, "not-found"), "If-None-Match")])
def test_update_is_strong_and_conditional_on_a_weak_client(
    serve: Serve, is_async: bool, found: Respond, condition: str
) -> None:
    node = ScriptedNode(found, WRITTEN)
    url = serve(node)

    async def update() -> None:
        async with kvstore.connect_async(url, consistency="weak") as client:
            await client.update("k", lambda _: "new")

    if is_async:
        asyncio.run(update())
    else:
        with kvstore.connect(url, consistency="weak") as client:
            client.update("k", lambda _: "new")
    read, write = node.requests
    assert read.query["consistency"] == write.query["consistency"] == "strong"
    assert condition in write.headers


def test_update_reports_its_attempts_when_it_times_out(tmp_path: Path) -> None:
    with kvstore.open(tmp_path / "app.db") as db:

        def update_with_conflict(found: kvstore.Value | None) -> str:
            db.put("k", "concurrent")
            return "mine"

        with pytest.raises(kvstore.VersionMismatch, match=r"once in 0 s.*Nothing was written"):
            db.update("k", update_with_conflict, timeout=0)
        assert db.get("k").text == "concurrent"  # type: ignore[union-attr]
