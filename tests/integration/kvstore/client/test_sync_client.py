"""The client without `await`: threads, ends, Ctrl-C, forks; and that it has what the one with `await` has."""

from __future__ import annotations

import asyncio
import gc
import inspect
import pickle
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

import kvstore
from kvstore.backends.cluster.store import HttpStore
from tests.support.scripted_node import (
    GRANTED,
    UNAVAILABLE,
    VALUE,
    WRITTEN,
    Respond,
    ScriptedNode,
    StaySilent,
    problem,
    serve_nodes,
)

Serve = Callable[..., list[str]]
THREADS = 16


@pytest.fixture
def serve() -> Iterator[Serve]:
    """Serves nodes from a thread of their own; their addresses."""
    with ExitStack() as stack:
        loop = asyncio.new_event_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()

        def run(work: object) -> object:
            return asyncio.run_coroutine_threadsafe(work, loop).result()  # type: ignore[arg-type]

        def end() -> None:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.close()

        def start(*given: ScriptedNode) -> list[str]:
            serving = serve_nodes(*given)
            urls = run(serving.__aenter__())
            stack.callback(lambda: run(serving.__aexit__(None, None, None)))
            return urls  # type: ignore[return-value]

        stack.callback(end)
        yield start


def threads_of_clients() -> int:
    return sum(thread.name == "kvstore client" for thread in threading.enumerate())


def test_many_threads_share_one_client_and_its_one_thread(serve: Serve) -> None:
    before = threads_of_clients()
    with kvstore.connect(serve(ScriptedNode(VALUE))) as client, ThreadPoolExecutor(THREADS) as pool:
        values = list(pool.map(client.get, map(str, range(200))))
        assert [value and value.text for value in values] == ["v"] * 200
        assert threads_of_clients() == before + 1
    assert threads_of_clients() == before
    with pytest.raises(RuntimeError, match="closed"):
        client.get("k")
    client.close()


def test_errors_are_those_of_the_client_with_await(serve: Serve) -> None:
    urls = serve(ScriptedNode(problem(412, "exists", version="3")))
    with kvstore.connect(urls) as client, pytest.raises(kvstore.Exists) as caught:
        client.put("k", "v", create=True)
    assert caught.value.version == "3"


def test_nothing_is_started_before_the_first_call() -> None:
    before = threads_of_clients()
    kvstore.connect(["http://127.0.0.1:1"])
    assert threads_of_clients() == before


@pytest.mark.parametrize("endpoints", [[], "", ["http://"], ["ftp://h:1"]])
def test_addresses_that_are_none_are_refused_at_once(endpoints: str | list[str]) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - the text is yarl's in some cases
        kvstore.connect(endpoints)


def test_addresses_may_be_one_text(serve: Serve) -> None:
    with kvstore.connect("127.0.0.1:1," + serve(ScriptedNode(VALUE))[0]) as client:
        assert client.get("k") is not None


async def test_entered_with_async_it_gives_the_client_with_await(serve: Serve) -> None:
    client = kvstore.connect(serve(ScriptedNode(VALUE)))
    async with client as awaited:
        assert isinstance(awaited, kvstore.AsyncClient)
        assert await awaited.get("k") is not None
        with pytest.raises(RuntimeError, match="async with"):
            client.get("k")
    with pytest.raises(RuntimeError, match="in use"):
        await client.__aenter__()


def test_a_client_that_nobody_has_any_more_ends_its_thread(serve: Serve) -> None:
    before = threads_of_clients()
    client = kvstore.connect(serve(ScriptedNode(VALUE)))
    client.get("k")
    entry = client.list()
    del client, entry
    gc.collect()
    deadline = time.monotonic() + 10
    while threads_of_clients() > before:
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_a_lock_keeps_its_client(serve: Serve) -> None:
    lock = kvstore.connect(serve(ScriptedNode(GRANTED))).lock("l")
    gc.collect()
    lock.acquire()
    assert lock.is_held


def test_closing_ends_calls_that_are_under_way(serve: Serve) -> None:
    node = ScriptedNode(StaySilent())
    client = kvstore.connect(serve(node))
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(client.put, "k", "v")
        deadline = time.monotonic() + 10
        while not node.requests:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        client.close()
        with pytest.raises(kvstore.OutcomeUnknown, match="closed"):
            call.result(timeout=10)


def test_several_threads_may_close_it_at_once(tmp_path: Path) -> None:
    for number in range(5):
        client = kvstore.open(tmp_path / f"{number}.db")
        client.put("k", "v")
        closing = [threading.Thread(target=client.close, daemon=True) for _ in range(THREADS)]
        for thread in closing:
            thread.start()
        for thread in closing:
            thread.join(30)
        assert not any(thread.is_alive() for thread in closing)


def test_a_lock_that_is_lost_is_told_wherever_it_is_asked_and_at_the_end(serve: Serve) -> None:
    lost = problem(410, "lock-lost")
    with kvstore.connect(serve(ScriptedNode(GRANTED, lost))) as client:
        lock = client.lock("l", ttl=1)
        reached = []

        def body() -> None:
            with lock:
                while lock.is_held:
                    time.sleep(0.01)
                for ask in (lock.check, lambda: lock.fence, lambda: client.put("k", "v", fence=lock), lock.renew):
                    with pytest.raises(kvstore.LockLost):
                        ask()
                reached.append("the end")

        with pytest.raises(kvstore.LockLost):
            body()
        assert reached


def test_a_lock_is_held_for_the_body_and_given_back(serve: Serve) -> None:
    node = ScriptedNode(GRANTED, WRITTEN, Respond(200, {"name": "l", "fence": 7}))
    with kvstore.connect(serve(node)) as client:
        with client.lock("l", owner="me") as lock:
            assert (lock.fence, lock.owner, lock.name, lock.is_held) == (7, "me", "l", True)
            client.put("k", "v", fence=lock)
        assert not lock.is_held
    assert [heard.method for heard in node.requests] == ["POST", "PUT", "DELETE"]


def test_an_election_without_await(serve: Serve) -> None:
    with kvstore.connect(serve(ScriptedNode(GRANTED, Respond(200, {"name": "l", "fence": 7})))) as client:
        election = client.election("e", candidate="me")
        with election:
            assert (election.term, election.is_leader, election.candidate) == (7, True, "me")
        assert not election.is_leader


def test_taking_twice_with_one_object_does_not_give_the_first_back(serve: Serve) -> None:
    with kvstore.connect(serve(ScriptedNode(GRANTED))) as client:
        lock = client.lock("l")
        lock.acquire()
        with pytest.raises(RuntimeError, match="already"):
            lock.acquire()
        assert lock.is_held


def test_ctrl_c_ends_a_wait_at_once(serve: Serve) -> None:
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
        deadline = time.monotonic() + 30
        while not node.requests:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        process.send_signal(signal.SIGINT)
        assert process.wait(10) == 42
    finally:
        process.kill()
        process.wait()


FORKS = """
import kvstore, os, sys

def child_says(work):
    child = os.fork()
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
assert child_says(lambda: works(client)), "made before the fork, used after it"
assert works(client) and child_says(lambda: works(client) and child_says(lambda: works(client))), "used before it"
assert child_says(closes) and child_says(lambda: works(client) and closes()) and works(client), "closed in the child"
child = os.fork()
if child == 0:
    works(client)
    sys.exit(0)  # an end with all that the interpreter does at its end
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
assert works(client)
"""


def run_quietly(program: str) -> None:
    command = [sys.executable, "-W", "ignore:This process:DeprecationWarning", "-c", program]  # of Python 3.12 on forks
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    is_gevents = sys.version_info >= (3, 13) and done.stderr.startswith("Exception ignored on threading shutdown")
    assert done.returncode == 0
    assert not done.stderr or is_gevents, done.stderr  # which fails to end its own threads there, behind the program


def test_each_process_has_connections_of_its_own(serve: Serve) -> None:
    node = ScriptedNode(lambda heard: VALUE if heard.method == "GET" else WRITTEN)
    run_quietly(FORKS.replace("OPEN", f"kvstore.connect({serve(node)!r})"))


def test_each_process_opens_the_file_for_itself_and_a_lock_stays_with_who_took_it(tmp_path: Path) -> None:
    locked = """
lock = client.lock("l", ttl=60)
lock.acquire()
assert child_says(lambda: client.put("k", "v", fence=lock) and not lock.release() and works(client) and closes())
assert [held.name for held in client.locks()] == ["l"]
lock.release()
"""
    run_quietly(FORKS.replace("OPEN", f"kvstore.open({str(tmp_path / 'app.db')!r})") + locked)


async def test_a_store_that_asks_each_node_once_still_does_so_after_pickling(serve: Serve) -> None:
    node = ScriptedNode(UNAVAILABLE, VALUE)
    async with kvstore.AsyncClient(pickle.loads(pickle.dumps(HttpStore(serve(node), retry=False)))) as client:
        with pytest.raises(kvstore.QuorumUnavailable):
            await client.get("k")


def test_a_client_is_handed_to_a_process_that_does_not_fork(serve: Serve, tmp_path: Path) -> None:
    urls = serve(ScriptedNode(VALUE))
    path = tmp_path / "app.db"
    with kvstore.connect(urls) as client, kvstore.open(path) as file:
        assert client.get("k") is not None
        file.put("k", "v")
        given: list[kvstore.Client] = pickle.loads(pickle.dumps([client, file]))
        for one in given:
            found = one.get("k")
            assert found is not None
            assert found.text == "v"
            one.close()
        assert file.get("k") is not None
    for made in (kvstore.connect_async(urls, consistency="weak"), kvstore.open_async(path)):
        assert isinstance(pickle.loads(pickle.dumps(made)), kvstore.AsyncClient)


def test_under_gevent_greenlets_share_clients_or_have_their_own(serve: Serve) -> None:
    """Nothing else of the program's runs while they wait, and it ends without closing them."""
    pytest.importorskip("gevent")
    urls = [
        url.replace("127.0.0.1", "localhost") for url in serve(ScriptedNode(VALUE))
    ]  # names are looked up in threads
    run_quietly(f"""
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


def test_a_client_with_await_follows_from_one_event_loop_to_the_next(serve: Serve) -> None:
    client = kvstore.connect_async(serve(ScriptedNode(VALUE)))

    async def read() -> str | None:
        found = await client.get("k")
        return found and found.text

    async def read_elsewhere() -> None:
        assert await read() == "v"
        with pytest.raises(RuntimeError, match=r"another event loop\. Create one client for each"):
            await asyncio.to_thread(asyncio.run, read())

    assert [asyncio.run(read()) for _ in range(2)] == ["v", "v"]
    asyncio.run(read_elsewhere())
    asyncio.run(client.close())


@pytest.mark.parametrize(
    "uses",
    [
        "client = kvstore.connect(URLS); client.get('k')",
        """
threads = [threading.Thread(target=lambda: kvstore.connect(URLS).get("k")) for _ in range(20)]
for thread in threads: thread.start()
for thread in threads: thread.join()
""",
    ],
    ids=["one", "one in each thread"],
)
def test_a_program_that_never_closes_ends_quietly(serve: Serve, uses: str) -> None:
    program = f"import kvstore, threading; URLS = {serve(ScriptedNode(VALUE))!r}\n{uses}"
    done = subprocess.run(
        [sys.executable, "-W", "always::ResourceWarning", "-c", program],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_a_call_gives_up_at_its_deadline(serve: Serve) -> None:
    with kvstore.connect(serve(ScriptedNode(UNAVAILABLE)), timeout=0.3) as client:
        began = time.monotonic()
        with pytest.raises(kvstore.QuorumUnavailable):
            client.get("k")
        assert time.monotonic() - began < 2


@pytest.mark.parametrize(
    ("plain", "awaited"),
    [
        (kvstore.Client, kvstore.AsyncClient),
        (kvstore.Lock, kvstore.AsyncLock),
        (kvstore.Election, kvstore.AsyncElection),
    ],
    ids=lambda kind: kind.__name__,
)
def test_it_has_the_methods_and_arguments_of_the_one_with_await(plain: type, awaited: type) -> None:
    below = {"pages", "take", "give_back", "leave", "abandon", "until_lost"}
    names = {name for name in dir(awaited) if not name.startswith("_")} - below
    assert names <= set(dir(plain)) | {"owner", "candidate", "name"}
    for name in names - {"owner", "candidate", "name"}:
        theirs = getattr(awaited, name)
        ours = getattr(plain, name)
        assert ours.__doc__
        if not isinstance(theirs, property):
            assert inspect.signature(ours).parameters == inspect.signature(theirs).parameters, name


def test_an_update_says_when_it_gives_up(tmp_path: Path) -> None:
    with kvstore.open(tmp_path / "app.db") as db:

        def too_slow(found: kvstore.Value | None) -> str:
            db.put("k", "another's")
            return "mine"

        with pytest.raises(kvstore.VersionMismatch, match=r"once in 0 s.*Nothing was written"):
            db.update("k", too_slow, timeout=0)
        assert db.get("k").text == "another's"  # type: ignore[union-attr]
