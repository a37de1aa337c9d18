"""Tests the synchronous calls that run on the caller's thread: retries, name lookups and interruptions."""

import asyncio
import copy
import gc
import os
import signal
import socket
import sqlite3
import threading
import time
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

import kvstore
from kvstore.api.idempotency import request_ids
from kvstore.backends.cluster import nodes
from kvstore.backends.cluster.transport import blocking, known_addresses
from tests.support.cluster_harness import wait_until
from tests.support.interruptions import at_each_point
from tests.support.scripted_node import (
    VALUE,
    WRITTEN,
    Disconnect,
    Respond,
    ScriptedNode,
    StaySilent,
    reserve_unreachable_url,
    serve_nodes,
)
from tests.support.tiers import extended, quick_first


class CurrentNode(ScriptedNode):
    """A node that sends its clock, as a node with request ids does. It responds only while `is_running` is set."""

    def __init__(self, *actions, headers=None):
        super().__init__(*actions)
        self.headers = headers or {}
        self.is_running = threading.Event()
        self.is_running.set()

    async def handle(self, request):
        response = await super().handle(request)
        await asyncio.to_thread(self.is_running.wait, 30)
        response.headers.update({request_ids.CLUSTER_TIME: str(time.time_ns() // 10**6), **self.headers})
        return response


def test_slow_and_large_writes_are_sent_once(serve):
    node = CurrentNode(WRITTEN)
    value = os.urandom(1 << 19)
    with kvstore.connect(serve(node), idempotent=False, timeout=30) as client:
        client.put("k", "first")
        node.is_running.clear()
        threading.Timer(0.3, node.is_running.set).start()
        assert client.put("k", "second").version == client.put("k", value).version == "1"
    assert [request.body for request in node.requests] == [b"first", b"second", value]


def test_concurrent_writes_have_different_request_ids(serve):
    node = CurrentNode(WRITTEN)
    with kvstore.connect(serve(node), timeout=30) as client, ThreadPoolExecutor(16) as pool:
        list(pool.map(client.put, ["k"] * 200, ["v"] * 200))
    assert len({request.headers["Idempotency-Key"] for request in node.requests}) == 200


def test_calls_above_the_concurrency_limit_wait_for_their_turn(serve, monkeypatch):
    monkeypatch.setattr(nodes, "REQUESTS_MAX", 2)
    node = CurrentNode(WRITTEN)
    node.is_running.clear()
    with kvstore.connect(serve(node), timeout=30, idempotent=False) as client, ThreadPoolExecutor(6) as pool:
        writes = pool.map(client.put, "abcdef", "123456")
        wait_until(lambda: len(node.requests) >= 2, "the first writes to arrive")
        with pytest.raises(kvstore.Overloaded, match="Nothing was sent"):
            client.put("late", "v", timeout=0.1)
        assert len(node.requests) == 2
        node.is_running.set()
        assert len(list(writes)) == len(node.requests) == 6


def test_surplus_idle_connections_are_closed_when_another_node_needs_a_connection(serve, monkeypatch):
    monkeypatch.setattr(blocking, "IDLE_CONNECTIONS_MAX", 0)
    first = CurrentNode(VALUE, Respond(503))
    urls = serve(first, CurrentNode(VALUE))
    with kvstore.connect(urls, routing=False, timeout=30) as client:
        client.get("k")
        client.get("k")
        assert not client._async._store._nodes.blocking._idle[urls[0]]


def test_proxy_gets_its_password_instead_of_the_token(serve):
    node = ScriptedNode(WRITTEN)
    (url,) = serve(node)
    with kvstore.connect(url.replace("//", "//me:p%40ss@"), token="secret") as client:
        client.put("k", "v", content_type="text/plain; title=café")
    assert node.requests[0].headers["Authorization"] == f"Basic {b64encode(b'me:p@ss').decode()}"
    assert node.requests[0].headers["Content-Type"] == "text/plain; title=café"


def test_slow_lookup_is_not_repeated_and_a_dead_address_is_skipped(serve, monkeypatch):
    (url,) = serve(CurrentNode(VALUE, headers={"Connection": "close"}))
    lookups = []
    with reserve_unreachable_url() as down:
        found = [socket.getaddrinfo(*each[7:].split(":"), type=socket.SOCK_STREAM)[0] for each in (down, url)]
        monkeypatch.setattr(socket, "getaddrinfo", lambda host, *_: lookups.append(host) or time.sleep(0.5) or found)
        with kvstore.connect("http://node.test:7001", timeout=30) as client:
            assert [client.get("k").text for _ in range(3)] == ["v"] * 3
    assert lookups == ["node.test"]


@pytest.mark.parametrize("error", [extended(ArithmeticError), TimeoutError])
def test_client_works_after_an_exception_at_any_point_of_a_request(serve, error):
    """Each response names its key, so a connection that is reused with a response still due would show."""
    node = CurrentNode(lambda request: Respond(200, request.path.encode(), VALUE.headers))
    with kvstore.connect(serve(node), timeout=30) as client:
        client.get("next")
        for interrupted in at_each_point(error):
            interrupted(lambda: client.get("interrupted"))
            assert client.get("next").text == "/v1/kv/next"
        assert not client._async._store._nodes._blocking_requests


@pytest.mark.parametrize(
    "call", quick_first(1, [lambda db: db.incr("n"), lambda db: list(db.list())]), ids=["write", "listing"]
)
def test_file_is_unlocked_after_an_exception_at_any_point_of_a_call(tmp_path, call):
    path = tmp_path / "app.db"
    with kvstore.open(path) as db, ThreadPoolExecutor(1) as thread:
        db.put_many({"a": "1", "n": "0"})
        db._async._store._file._connection.execute("PRAGMA synchronous = OFF")  # The test makes hundreds of commits.
        with closing(sqlite3.connect(path, timeout=0, isolation_level=None)) as other:
            for number, interrupted in enumerate(at_each_point(TimeoutError), 1):
                interrupted(lambda: call(db))
                other.executescript("BEGIN EXCLUSIVE; ROLLBACK")
                assert thread.submit(db.incr, "later").result() == number


def test_locks_work_after_an_exception_at_any_point_of_an_acquisition(tmp_path):
    with kvstore.open(tmp_path / "app.db") as db:
        locks = [db.lock("starts the thread")]  # A dropped lock would run a finalizer, which ignores exceptions.
        locks[0].acquire()
        for number, interrupted in enumerate(at_each_point(ArithmeticError)):
            locks.append(lock := db.lock(f"lock {number}", wait=30))
            interrupted(lock.acquire)
            if not lock.is_held:  # The interrupted call has given the lock back.
                lock.acquire()
            lock.release()


def test_write_in_a_signal_handler_does_not_damage_the_write_to_a_file_that_it_interrupts(tmp_path):
    def handler():
        with suppress(kvstore.Overloaded):  # A statement that is still running keeps the file locked.
            results.append(db.incr("n", timeout=0.1))

    with kvstore.open(tmp_path / "app.db") as db:
        db.put("n", "0")
        results = []
        for interrupted in at_each_point(handler, step=5):
            interrupted(lambda: results.append(db.incr("n")))
        assert sorted(results) == list(range(1, int(db.get("n").text) + 1))


@pytest.mark.extended
@pytest.mark.parametrize(("method", "step"), [("get", 5), ("incr", 25)])
def test_signal_handler_may_close_a_file_with_a_held_lock_at_any_point_of_a_call(tmp_path, method, step):
    def close():
        db.close()

    def call_until_closed():
        with suppress(RuntimeError, kvstore.KvstoreError):
            getattr(db, method)("n")

    for number, interrupted in enumerate(at_each_point(close, step)):
        with kvstore.open(tmp_path / "app.db") as db:
            lock = db.lock(f"job {number}")
            lock.acquire()
            interrupted(call_until_closed)
        with pytest.raises(RuntimeError, match="closed"):
            db.get("n")


def test_dropped_copy_leaves_the_client_open(tmp_path):
    with kvstore.open(tmp_path / "app.db") as db:
        copy.copy(db)
        gc.collect()
        assert db.incr("n") == 1


def test_write_with_a_lost_response_is_retried_only_with_its_request_id(serve):
    node = CurrentNode(WRITTEN, Disconnect(), WRITTEN)
    with kvstore.connect(serve(node)) as client:
        client.put("k", "first")
        client.put("k", "second")
    first, lost, retry = (request.headers["Idempotency-Key"] for request in node.requests)
    assert first.startswith(request_ids.PREFIX), "a new client learns the cluster's time before its first write"
    assert lost.startswith(request_ids.PREFIX)
    assert first != lost == retry

    node = CurrentNode(WRITTEN, Disconnect(), WRITTEN)
    with kvstore.connect(serve(node), idempotent=False) as client:
        client.put("k", "first")
        with pytest.raises(kvstore.OutcomeUnknown):
            client.put("k", "second")
    assert len(node.requests) == 2


def test_read_fails_over_when_the_first_node_does_not_respond(serve):
    first = CurrentNode(VALUE, StaySilent())
    second = CurrentNode(Respond(200, b"other", VALUE.headers))
    with kvstore.connect(serve(first, second), routing=False, timeout=30) as client:
        client.get("k")
        assert client.get("k").text == "other"


def test_signal_handler_may_use_the_client_and_interrupt_a_call(serve):
    def signal_the_caller(_):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        return StaySilent()

    def handler(*_):
        raise KeyboardInterrupt(client.get("k").text)

    previous_handler = signal.signal(signal.SIGUSR1, handler)
    try:
        with kvstore.connect(serve(CurrentNode(VALUE, signal_the_caller, VALUE))) as client:
            client.get("k")
            with pytest.raises(KeyboardInterrupt, match="v"):
                client.get("k")
            assert client.get("k").text == "v"
    finally:
        signal.signal(signal.SIGUSR1, previous_handler)


def test_sent_write_has_an_unknown_outcome_if_the_client_is_closed(serve):
    def close_the_client(_):
        client.close()
        return Disconnect()

    with kvstore.connect(serve(CurrentNode(WRITTEN, close_the_client))) as client:
        client.put("k", "first")
        with pytest.raises(kvstore.OutcomeUnknown):
            client.put("k", "second")


def test_prefix_delete_has_an_unknown_outcome_if_the_client_is_closed_between_its_pages(serve):
    node = ScriptedNode(Respond(200, {"deleted": 1, "next": "a/1"}))
    with kvstore.connect(serve(node)) as client, pytest.raises(kvstore.OutcomeUnknown, match="closed"):
        client.delete_prefix("a/", progress=lambda _: client.close())


async def test_new_connections_follow_a_changed_dns_record(monkeypatch):
    old = CurrentNode(VALUE, headers={"Connection": "close"})
    new = CurrentNode(Respond(200, b"new", VALUE.headers))
    resolve = socket.getaddrinfo
    async with serve_nodes(old, new), kvstore.connect("http://node.test:7001") as client:
        target = old
        monkeypatch.setattr(known_addresses, "DNS_CACHE_S", 0.0)
        monkeypatch.setattr(
            socket, "getaddrinfo", lambda *_: resolve("127.0.0.1", target.url.rsplit(":")[-1], type=socket.SOCK_STREAM)
        )
        assert [(await client.get("k")).text for _ in range(2)] == ["v", "v"]
        target = new
        assert (await client.get("k")).text == "new"
