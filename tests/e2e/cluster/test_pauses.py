"""Tests of nodes that are paused with SIGSTOP, so that they keep their connections but do not respond."""

import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import JSON, Client, if_match, key_with_primary, kv_path, until_ok, wait_all_alive
from tests.support.readiness import unready_reason
from tests.support.tiers import quick_first
from tests.support.write_stream import WriteStream, check_strong


@pytest.fixture
def n1_alone(cluster3: ClusterHarness, clients: dict[str, Client]) -> Iterator[Client]:
    """Pause n2 and n3, and yield a client for n1 once it suspects both. Resume them after the test."""
    for number in range(12):
        assert clients["n1"].put(f"alone/{number}", b"before").status == 200
    for name in ("n2", "n3"):
        cluster3.pause(name)
    wait_until(lambda: list(clients["n1"].states().values()).count("self") == 1, "n1 to respond")
    wait_until(lambda: "alive" not in clients["n1"].states().values(), "n1 to suspect both peers")
    yield clients["n1"]
    for name in ("n2", "n3"):
        cluster3.resume(name)
    cluster3.wait_ready()
    wait_all_alive(clients)


@pytest.mark.extended
def test_strong_requests_fail_immediately_without_a_majority(cluster3: ClusterHarness, n1_alone: Client) -> None:
    written = n1_alone.put("alone/0", b"refused")
    assert written.status == 503
    problem = written.json()
    assert (problem["code"], problem["outcome"]) == ("quorum-unavailable", "not-applied")
    assert (problem["needed"], problem["got"]) == (2, 1)
    deleted = n1_alone.delete("alone/1")
    assert (deleted.status, deleted.json()["outcome"]) == (503, "not-applied")
    read = n1_alone.get("alone/2")
    assert (read.status, read.code, read.json()["outcome"]) == (503, "quorum-unavailable", "none")
    page = n1_alone.page(prefix="alone/")
    assert (page.status, page.code) == (503, "quorum-unavailable")
    host, _, port = cluster3.http_address("n1").partition(":")
    assert "majority" in (unready_reason(host, int(port)) or "")


@pytest.mark.parametrize("level", quick_first(1, ["weak", "eventual"]))
def test_weak_and_eventual_requests_succeed_without_a_majority(n1_alone: Client, level: str) -> None:
    for number in range(12):  # These keys have promises from earlier strong writes.
        read = n1_alone.get(f"alone/{number}", consistency=level)
        assert (read.status, read.replicas) == (200, ["n1"])
        written = n1_alone.put(f"alone/{number}", b"%s %d" % (level.encode(), number), consistency=level)
        assert (written.status, written.replicas) == (200, ["n1"]), written
        read = n1_alone.get(f"alone/{number}", consistency=level)
        assert (read.body, read.version) == (b"%s %d" % (level.encode(), number), written.version)
    assert n1_alone.put("alone/fresh", b"new", consistency=level).status == 200
    assert len(n1_alone.page(prefix="alone/", consistency=level).json()["keys"]) == 13


@pytest.mark.extended
@pytest.mark.parametrize("paused", quick_first(1, ["n1", "n2", "n3"]))
def test_one_paused_node_blocks_no_write(cluster3: ClusterHarness, clients: dict[str, Client], paused: str) -> None:
    others = cluster3.others(paused)
    keys = [f"silent/{paused}/{number}" for number in range(6)]
    for key in keys:
        assert clients["n1"].put(key, b"before").status == 200  # Leaves promises that weak writes must pass.
    cluster3.pause(paused)
    for name in others:
        wait_until(lambda name=name: clients[name].states()[paused] != "alive", f"{name} to suspect the paused node")
    for number, key in enumerate(keys):
        client = clients[others[number % 2]]
        for level in ("strong", "weak", "eventual", "strong"):
            written = client.put(key, level.encode(), consistency=level)
            assert (written.status, paused in written.replicas) == (200, False), written
            written = client.put(key, level.encode(), consistency=level, w=2)
            assert (written.status, written.replicas) == (200, others), written
            assert client.get(key, consistency=level, r=2).body == level.encode()
    cluster3.resume(paused)
    cluster3.wait_ready()
    wait_all_alive(clients)


@pytest.mark.extended
def test_rejected_write_never_becomes_visible(cluster3: ClusterHarness, clients: dict[str, Client]) -> None:
    keys = [f"refused/{number}" for number in range(6)]
    versions = {key: clients["n1"].put(key, b"before").version for key in keys}
    with WriteStream([cluster3.http_address("n1")], keys) as stream:
        stream.wait_acknowledged(3)
        cluster3.pause("n2")
        cluster3.pause("n3")
        wait_until(
            lambda: all(history.rejected for history in stream.histories.values()), "a rejected write on every key"
        )
        cluster3.resume("n2")
        cluster3.resume("n3")
        stream.wait_acknowledged(1)
    for key in keys:
        history = stream.histories[key]
        assert history.newest > versions[key]
        for client in clients.values():
            check_strong(client, history)
    wait_all_alive(clients)


@pytest.mark.extended
def test_writes_succeed_after_a_paused_primary_resumes(cluster3: ClusterHarness, clients: dict[str, Client]) -> None:
    """The primary's earlier promises are void, because other nodes have used higher ballots during the pause."""
    client = clients["n2"]
    keys = [key_with_primary(client, "n1", f"proxy/{number}") for number in range(20)]
    for key in keys:
        assert client.put(key, b"by n1").status == 200
    cluster3.pause("n1")
    wait_until(lambda: client.states()["n1"] != "alive", "n2 to suspect the paused node")
    for key in keys:
        assert client.put(key, b"in its place").status == 200
    cluster3.resume("n1")
    wait_until(lambda: client.states()["n1"] == "alive", "n2 to see n1 as alive")
    assert {key: client.put(key, b"by n1 again").status for key in keys} == dict.fromkeys(keys, 200)
    wait_all_alive(clients)


@pytest.mark.extended
def test_paused_primary_never_applies_an_increment_twice(cluster3: ClusterHarness, clients: dict[str, Client]) -> None:
    """Each acknowledged compare-and-set counts exactly once, and each with an unknown outcome counts at most once."""
    primary = "n1"
    key = key_with_primary(clients["n2"], primary, "counter")
    assert clients["n2"].put(key, b"0").status == 200
    stopped = threading.Event()
    coordinators = cluster3.others(primary)

    def count(name: str) -> tuple[int, int]:
        client = Client(cluster3.http_address(name))
        done = 0
        unknown = 0
        while not stopped.is_set():
            read = client.get(key, timeout="1s")
            if read.status != 200:
                assert read.status in {503, 504}, read
                continue
            written = client.put(key, b"%d" % (int(read.body) + 1), if_match(read.version), timeout="1s")
            assert written.status in {200, 412, 503, 504}, written
            done += written.status == 200
            unknown += written.status == 504
        client.close()
        return done, unknown

    with ThreadPoolExecutor(4) as pool:
        counting = [pool.submit(count, coordinators[number % 2]) for number in range(4)]
        for _ in range(2):
            start = int(until_ok(lambda: clients["n2"].get(key)).body)
            wait_until(lambda start=start: int(clients["n2"].get(key).body or b"0") > start, "the counter to increase")
            cluster3.pause(primary)
            wait_until(lambda: clients["n2"].states()[primary] != "alive", f"{primary} to be suspected")
            start = int(until_ok(lambda: clients["n2"].get(key)).body)
            wait_until(
                lambda start=start: _read_counter(clients["n2"], key) > start, "an increment without the primary"
            )
            cluster3.resume(primary)
            wait_all_alive(clients)
        stopped.set()
        totals = [future.result() for future in counting]
    done = sum(total[0] for total in totals)
    unknown = sum(total[1] for total in totals)
    final = {int(until_ok(lambda client=client: client.get(key)).body) for client in clients.values()}
    assert len(final) == 1
    assert done <= final.pop() <= done + unknown


def _read_counter(client: Client, key: str) -> int:
    read = client.get(key)
    return int(read.body) if read.status == 200 else -1


@pytest.mark.extended
def test_requests_forwarded_to_a_paused_primary_do_not_wait_for_their_timeout(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    """A forwarded write soon fails with an unknown outcome. A fenced read is safe to retry at another node."""
    client = clients["n3"]
    address = cluster3.http_address("n3")
    key = key_with_primary(client, "n1", "held")
    assert client.put(key, b"before").status == 200
    granted = client.call("POST", "/v1/locks/held", b'{"owner": "o", "ttl": "60s"}', JSON).json()
    cluster3.pause("n1")
    started_s = time.monotonic()
    with ThreadPoolExecutor(3) as pool:  # All three requests start before n3 detects the pause.
        put = pool.submit(Client(address).put, key, b"late", timeout="60s")
        operations = json.dumps({"operations": [{"op": "put", "key": key, "value": "late"}]}).encode()
        batch = pool.submit(Client(address).call, "POST", "/v1/batch?timeout=60s", operations, JSON)
        read = client.call("GET", kv_path(key, timeout="60s"), headers={"KV-Fence": f"held={granted['fence']}"})
    assert (read.status, read.body) == (200, b"before")
    assert (put.result().status, put.result().code) == (504, "outcome-unknown")
    assert [result["code"] for result in batch.result().json()["results"]] == ["outcome-unknown"]
    assert time.monotonic() - started_s < 30, "a request waited for the paused node"
    cluster3.resume("n1")
    wait_all_alive(clients)


def test_resumed_primary_drops_a_forwarded_write_whose_deadline_has_passed(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    key = key_with_primary(clients["n3"], "n1", "stale")
    # The key has never been written, so n1 would run a prepare phase, and its write would win.
    cluster3.pause("n1")
    late = clients["n3"].put(key, b"late", timeout="300ms")  # n3 has not detected the pause yet.
    assert (late.status, late.json()["outcome"]) == (504, "unknown")
    wait_until(lambda: clients["n3"].states()["n1"] != "alive", "n1 to be suspected")
    after = until_ok(lambda: clients["n3"].put(key, b"after"))
    cluster3.resume("n1")
    wait_all_alive(clients)
    # The forwarded write precedes these requests on the same connection, so n1 has handled it once it replies.
    wait_until(lambda: "unreachable" not in clients["n3"].replica_versions(key), "all replicas to respond")
    for client in (clients["n1"], clients["n3"], clients["n2"]):
        read = until_ok(lambda client=client: client.get(key))
        assert (read.body, read.version) == (b"after", after.version)
