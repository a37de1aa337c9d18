"""The client library on real nodes: its guarantees hold while nodes are killed, paused and restarted."""

import asyncio
import gc
import signal
import statistics
import subprocess
import sys
import time
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack

import pytest

import kvstore
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.http_client import Client, wait_all_alive
from tests.support.lock_waiters import lock_managers_of

WAITERS = 300


@pytest.fixture
def client(cluster3: ClusterHarness) -> Iterator[kvstore.Client]:
    """Yield a client that knows all nodes."""
    with kvstore.connect(cluster3.endpoints) as opened:
        yield opened


def restart_and_wait(cluster: ClusterHarness, clients: dict[str, Client], name: str) -> None:
    """Restart a killed node, and wait until all nodes see each other."""
    cluster.restart(name)
    wait_all_alive(clients)


# -- keys and values -----------------------------------------------------------------------------------------------


@pytest.mark.extended
async def test_sent_values_are_freed_without_the_garbage_collector(cluster3: ClusterHarness) -> None:
    """Large requests create few objects, so a restore can send a gigabyte between two collections."""
    batches, value_bytes = 20, 200_000
    async with kvstore.connect(cluster3.endpoints, timeout=30) as client:
        await client.put_many({"freed": b""})
        gc.disable()
        tracemalloc.start()
        try:
            for _ in range(batches):
                await client.put_many({"freed": bytes(value_bytes)})
            held_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
            gc.enable()
    assert held_bytes < batches * value_bytes / 2


@pytest.mark.parametrize("level", ["strong", "weak", "eventual"])
def test_written_value_is_read_back_at_every_consistency_level(
    client: kvstore.Client, level: kvstore.values.Consistency
) -> None:
    key = f"levels/{level}/ä b"
    value = bytes(range(256))
    written = client.put(key, value, consistency=level, w="all", content_type="x/y", ttl=60)
    found = client.get(key, consistency=level, r="all")
    assert found is not None
    assert (found.value, found.version, found.content_type) == (value, written.version, "x/y")
    assert found.expires_in is not None
    assert 50 < found.expires_in <= 60
    assert written.receipt is not None
    assert (written.level, written.acks, written.replicas, written.receipt.needed) == (level, 3, 3, 3)
    assert sorted(written.receipt.replicas) == ["n1", "n2", "n3"]
    assert found.receipt is not None
    assert (found.receipt.age is None) == (level == "strong")
    client.delete(key, consistency=level, w="all")
    assert client.get(key, consistency=level, r="all") is None


def test_connecting_to_the_peer_port_fails_at_once_and_names_the_http_address(cluster3: ClusterHarness) -> None:
    with (
        kvstore.connect([cluster3.peer_address(name) for name in cluster3.names], timeout=9_999) as client,
        pytest.raises(kvstore.NoNodeReachable, match=f"is the peer port.*http://{cluster3.http_address('n1')}"),
    ):
        client.put("k", "v")


# -- nodes that fail -----------------------------------------------------------------------------------------------


@pytest.mark.extended
def test_writes_continue_while_a_node_is_killed(
    cluster3: ClusterHarness, clients: dict[str, Client], client: kvstore.Client
) -> None:
    acknowledged = {}
    for number in range(120):
        if number == 20:
            cluster3.kill("n1")
        try:
            acknowledged[f"killed/{number}"] = client.put(f"killed/{number}", str(number)).version
        except kvstore.OutcomeUnknown:
            continue
    assert len(acknowledged) >= 118, "only writes in flight may have an unknown outcome"
    for key, version in acknowledged.items():
        found = client.get(key)
        assert found is not None
        assert found.version == version
    restart_and_wait(cluster3, clients, "n1")


@pytest.mark.extended
def test_paused_node_blocks_no_request(cluster3: ClusterHarness, clients: dict[str, Client]) -> None:
    """Only non-idempotent requests that reached the paused node may have an unknown outcome. Later ones succeed."""
    calls: list[Callable[[kvstore.Client, str], object]] = [
        lambda client, name: client.put(name, "1"),
        lambda client, name: client.put(name, "2", if_match=client.put(name, "1")),
        lambda client, name: client.get(name),
        lambda client, name: list(client.list("stopped/")),
        lambda client, name: client.vote(name, "winner"),
        lambda client, name: client.batch([kvstore.Get(name)]),
        lambda client, name: client.lock(name, wait=0).acquire(),
    ]
    with (
        kvstore.connect(cluster3.endpoints, timeout=60) as used,
        kvstore.connect(cluster3.endpoints, timeout=60) as new,
    ):
        for number in range(20):
            used.put(f"stopped/{number}", "0")
        cluster3.pause("n1")
        start_s = time.monotonic()
        unknown = 0
        for client in (used, new):
            if client is new:
                wait_until(
                    lambda: "n1" not in alive_nodes(clients["n2"]) | alive_nodes(clients["n3"]), "n1 to be suspected"
                )
            for number, call in enumerate(calls * 3):
                try:
                    call(client, f"stopped/{'new' if client is new else 'used'}/{number}")
                except kvstore.OutcomeUnknown:
                    assert client is used
                    unknown += 1
        assert unknown <= 2, "at most one request sent to n1 and one forwarded to n1 may be unknown"
        assert time.monotonic() - start_s < 50, "the client waited for the paused node"
        cluster3.resume("n1")
    wait_all_alive(clients)


@pytest.mark.extended
@pytest.mark.alone
async def test_paused_node_does_not_delay_lock_waiters(cluster3: ClusterHarness, clients: dict[str, Client]) -> None:
    """All waiters have been waiting at n1 for some seconds when it is paused, and n1 manages the locks."""
    names = [f"paused/{number}" for number in range(6)]
    assert {lock_managers_of(cluster3, name)[0] for name in names} == {"n1"}
    async with AsyncExitStack() as stack:
        holder_client = await stack.enter_async_context(kvstore.connect_async(f"http://{cluster3.http_address('n2')}"))
        held = [holder_client.lock(name, ttl=60) for name in names]
        waiting = []
        for lock in held:
            await lock.acquire()
            waiter_client = await stack.enter_async_context(kvstore.connect_async(cluster3.endpoints))  # uses n1
            waiting.append(asyncio.ensure_future(waiter_client.lock(lock.name, ttl=60).acquire()))
            await _wait_for_waiters(holder_client, lock.name, 1)
            await asyncio.sleep(0.35)  # spreads the waiters' liveness probes over time
        await asyncio.sleep(4)
        cluster3.pause("n1")
        start_s = time.monotonic()
        took_s = list[float]()
        for future in waiting:
            future.add_done_callback(lambda _: took_s.append(time.monotonic() - start_s))
        await asyncio.gather(*(lock.release() for lock in held), *waiting)
        cluster3.resume("n1")
        assert statistics.median(took_s) < 1, took_s
    wait_all_alive(clients)


def alive_nodes(client: Client) -> set[str]:
    """Return the names of the nodes that the client's node considers alive."""
    return {name for name, state in client.states().items() if state == "alive"}


@pytest.mark.extended
def test_strong_requests_fail_without_quorum_and_eventual_ones_succeed(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    with kvstore.connect(cluster3.endpoints, timeout=1.5) as client:
        client.put("minority", "1")
        cluster3.kill("n1", "n2")

        def is_rejected() -> bool:
            # The outcome is unknown until n3 has noticed that its peers are down.
            with pytest.raises((kvstore.QuorumUnavailable, kvstore.OutcomeUnknown)) as error:
                client.put("minority", "2")
            return isinstance(error.value, kvstore.QuorumUnavailable) and error.value.fields["needed"] == 2

        wait_until(is_rejected, "the write to be rejected with QuorumUnavailable")
        with pytest.raises((kvstore.QuorumUnavailable, kvstore.ReadTimedOut)):
            client.get("minority")
        assert client.get("minority", consistency="eventual") is not None
        assert client.put("minority/eventual", "3", consistency="eventual").acks >= 1
        with pytest.raises((kvstore.Unavailable, kvstore.OutcomeUnknown)):
            client.lock("minority", wait=0).acquire()
        cluster3.kill("n3")
        with pytest.raises(kvstore.NoNodeReachable):
            client.get("minority", consistency="eventual")
    for name in cluster3.names:
        cluster3.spawn(name)
    cluster3.wait_ready()
    wait_all_alive(clients)


# -- locks, votes, elections ---------------------------------------------------------------------------------------


@pytest.mark.extended
async def test_lock_stays_held_when_the_node_that_granted_it_is_killed(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    async with kvstore.connect_async(cluster3.endpoints) as client, client.lock("survives", ttl=3) as lock:
        cluster3.kill("n1")
        await asyncio.sleep(3 * 3)  # three leases, so the lock is lost unless renewals succeed
        lock.check()
        info = await client.lock_info("survives")
        assert info is not None
        assert (info.holder, info.fence) == (lock.owner, lock.fence)
        await client.put("survives", "still", fence=lock)
    restart_and_wait(cluster3, clients, "n1")  # not in a thread: a node dies with the thread that started it


PAUSED_HOLDER_SCRIPT = """
import sys, time, kvstore
with kvstore.connect(sys.argv[1:]) as client:
    try:
        with client.lock("paused", ttl=1, owner="paused") as lock:
            fence = lock.fenced
            print("held", flush=True)
            sys.stdin.readline()  # the process is paused here until its lease has expired
            try:
                client.put("paused", "late", fence=fence)
            except kvstore.Fenced:
                print("fenced", flush=True)
            try:
                client.put("paused", "late", fence=lock)
            except kvstore.LockLost:
                print("lost", flush=True)
    except kvstore.LockLost:
        print("lost on exit", flush=True)
"""


async def test_fenced_read_locks_out_the_previous_holder(cluster3: ClusterHarness) -> None:
    async with kvstore.connect(cluster3.endpoints) as client:
        await client.put("read first", "5")
        async with client.lock("read first") as lock:
            old = lock.fenced
            assert await client.get("read first", fence=lock) is not None
        async with client.lock("read first") as lock:
            found = await client.get("read first", fence=lock, r="all")
            assert found is not None
            assert found.receipt is not None
            assert (found.text, found.receipt.acks) == ("5", 3)
            for late in (client.put("read first", "6", fence=old), client.get("read first", fence=old)):
                with pytest.raises(kvstore.Fenced) as fenced:
                    await late
                assert (fenced.value.fence, fenced.value.version) == (lock.fence, found.version)
            (rejected,) = await client.batch([kvstore.Get("read first", fence=old)])
            assert isinstance(rejected, kvstore.Fenced)
            assert await client.get("nothing there", fence=lock) is None
            (again,) = await client.batch([kvstore.Get("read first", fence=lock)])
            assert isinstance(again, kvstore.Value)
            with pytest.raises(kvstore.Fenced):
                await client.put("nothing there", "6", fence=old)
            with pytest.raises(kvstore.BadFence):
                await client.get("read first", fence=kvstore.Fence("read first", lock.fence + 10**6))
            with pytest.raises(kvstore.NeedsStrong):
                await client.get("read first", fence=lock, consistency="weak")


@pytest.mark.extended
def test_paused_holder_is_fenced_off_and_gets_lock_lost(cluster3: ClusterHarness, client: kvstore.Client) -> None:
    process = subprocess.Popen(
        [sys.executable, "-c", PAUSED_HOLDER_SCRIPT, *cluster3.endpoints],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=clean_environment(),
    )
    try:
        assert process.stdout is not None
        assert process.stdin is not None
        assert process.stdout.readline() == "held\n"
        process.send_signal(signal.SIGSTOP)
        with client.lock("paused", ttl=5, owner="next", wait=30) as lock:
            client.put("paused", "next", fence=lock)
            process.send_signal(signal.SIGCONT)
            rest, _ = process.communicate("\n", timeout=30)
        assert rest.splitlines() == ["fenced", "lost", "lost on exit"]
        found = client.get("paused")
        assert found is not None
        assert found.text == "next"
    finally:
        process.kill()
        process.wait()


@pytest.mark.extended
@pytest.mark.timeout(300)
async def test_many_lock_waiters_do_not_block_other_requests(cluster3: ClusterHarness) -> None:
    async with kvstore.connect_async(cluster3.endpoints) as client:
        async with client.lock("crowded", ttl=30):
            waiting = [asyncio.ensure_future(client.lock("crowded", ttl=30).acquire()) for _ in range(WAITERS)]
            await _wait_for_waiters(client, "crowded", WAITERS)
            start_s = time.monotonic()
            await client.put("crowded", "through")
            assert time.monotonic() - start_s < 20, "the write was blocked by the waiters"
            for task in waiting:
                task.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)
        async with client.lock("crowded", ttl=30, wait=30):
            pass


def test_concurrent_voters_agree_on_one_winner(cluster3: ClusterHarness, client: kvstore.Client) -> None:
    assert client.vote_result("colour") is None

    def propose(number: int) -> kvstore.Decision:
        return client.vote("colour", f"c{number}", {"number": number})

    with ThreadPoolExecutor(10) as pool:
        decisions = list(pool.map(propose, range(30)))
    assert len({decision.winner for decision in decisions}) == 1
    assert sum(decision.is_new for decision in decisions) == 1
    result = client.vote_result("colour")
    assert result is not None
    assert f"c{result.value['number']}" == result.winner == decisions[0].winner


def test_next_candidate_is_elected_when_the_leader_resigns(client: kvstore.Client) -> None:
    first = client.election("office", candidate="first")
    second = client.election("office", candidate="second", wait=30)
    assert first.leader() is None
    with ThreadPoolExecutor(1) as pool:
        with first:
            assert first.leader() == kvstore.Leader("office", "first", first.term)
            waiting = pool.submit(second.campaign)
            with pytest.raises(kvstore.LockHeld):
                client.election("office", candidate="third", wait=0).campaign()
            term = first.term
            client.put("office", "first", fence=first)
        waiting.result(30)
    assert second.is_leader
    assert second.term > term
    client.put("office", "second", fence=second)
    with pytest.raises(kvstore.Fenced):
        client.put("office", "first", fence=kvstore.Fence("office", term))
    second.resign()


async def _wait_for_waiters(client: kvstore.AsyncClient, name: str, count: int) -> None:
    async with asyncio.timeout(150):
        while True:
            info = await client.lock_info(name)
            if info is not None and info.waiters >= count:
                return
            await asyncio.sleep(0.2)
