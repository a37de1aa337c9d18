"""Tests what the comparison with a real Consul cannot show: time, concurrency, and the use of kvstore's own API."""

import base64
import itertools
import socket
import threading
import time
from concurrent.futures import Future

import pytest

from kvstore import Delete, Put
from tests.e2e.consul.gateway.conftest import SHORT_SESSIONS
from tests.support.cluster_harness import wait_until
from tests.support.consul_gateway import ConsulResponse, GatewayProcess
from tests.support.etcd import EtcdCluster
from tests.support.tiers import quick_first


def step(verb, key, value=b"", **fields):
    return {"KV": {"Verb": verb, "Key": key, "Value": base64.b64encode(value).decode(), **fields}}


def block_on(gateway, threads, query) -> Future[ConsulResponse]:
    """Start a blocking query. A second query with a short wait shows that the index does not change by itself."""
    index = gateway.get(query).index
    waiter = threads.submit(gateway.get, f"{query}&index={index}&wait=100s")
    assert gateway.get(f"{query}&index={index}&wait=50ms").index == index
    assert not waiter.done()
    return waiter


@pytest.mark.quick_on("file")
def test_both_apis_share_keys_and_versions(gateway, client, folder):
    key = f"{folder}a"
    assert gateway.put(f"kv/{key}?flags={2**64 - 1}&cas=0", b"\xff one") is True
    stored = client.get(key)
    assert stored.value == b"\xff one"
    assert gateway.entry(key)["Flags"] == 2**64 - 1
    assert gateway.get(f"kv/{key}").index == gateway.entry(key)["ModifyIndex"] == int(stored.version, 16)

    written = client.put(key, "<script>", content_type="text/html", ttl="1h")
    assert gateway.put(f"kv/{key}?cas={int(stored.version, 16)}", b"late") is False
    raw = gateway.get(f"kv/{key}?raw")
    assert (raw.body, raw.headers.get_content_type()) == (b"<script>", "text/plain")
    assert gateway.put(f"kv/{key}?cas={int(written.version, 16)}", b"<script>") is True
    assert client.get(key).expires_in is None


@pytest.mark.quick_on("file")
@pytest.mark.parametrize("query", quick_first(1, ["kv/{}?recurse", "kv/{}a?", "kv/{}?keys&separator=/"]))
def test_a_blocking_query_wakes_on_every_kind_of_change(gateway, other_gateway, client, threads, folder, query):
    key = f"{folder}a"
    changes = [
        (lambda: other_gateway.put(f"kv/{key}", b"1"), {200}),
        (lambda: client.put(key, "2"), {200}),
        (lambda: other_gateway.send("DELETE", f"kv/{key}"), {404}),
        (lambda: client.put(key, "3"), {200}),
        (lambda: client.touch(key, 0.1), {200, 404}),
    ]
    for change, statuses in changes:
        waiters = [block_on(gateway, threads, query.format(folder)) for _ in range(2)]
        change()
        assert {waiter.result(90).status for waiter in waiters} <= statuses
    if (last := waiters[0].result()).status == 200:  # The waiter woke before the value expired.
        started = time.monotonic()
        assert gateway.get(f"{query.format(folder)}&index={last.index}&wait=100s").status == 404
        assert time.monotonic() - started < 100


@pytest.mark.quick_on("file")
@pytest.mark.parametrize("behavior", ["release", "delete"])
def test_an_expired_session_loses_all_its_keys_although_nobody_reads_them(gateway, client, folder, behavior):
    session = gateway.new_session(TTL="1h", Behavior=behavior, LockDelay="60s")
    keys = [f"{folder}{number}" for number in range(30)]
    gateway.put("txn", [step("lock", key, b"mine", Session=session) for key in keys])
    assert gateway.entry(keys[0])["Session"] == session

    client.touch(f"_consul/sessions/{session}", 0.1)
    wait_until(lambda: client.count(f"_consul/held/{session}/") == 0, "the sweeper has released the keys")
    stored = list(client.list(folder, values=True))
    assert [entry.value for entry in stored] == ([b"mine"] * 30 if behavior == "release" else [])
    assert not any(session in entry.content_type for entry in stored)
    assert gateway.send("PUT", f"session/renew/{session}").status == 404
    assert gateway.send("PUT", f"kv/{folder}new?acquire={session}").body.startswith(b"invalid session")
    assert gateway.put(f"kv/{keys[0]}?acquire={gateway.new_session()}") is False


@pytest.mark.parametrize("session", ["a" * 36, "0A" * 17 + "--", "00000000-0000-0000-0000-000000000000"])
def test_a_placeholder_session_id_is_an_unknown_session(gateway, folder, session):
    assert gateway.get(f"session/info/{session}").json() == []
    assert gateway.send("PUT", f"session/renew/{session}").status == 404
    assert gateway.put(f"session/destroy/{session}") is True
    assert gateway.put(f"kv/{folder}key?release={session}") is False
    assert gateway.send("PUT", f"kv/{folder}key?acquire={session}").body.startswith(b"invalid session")


@pytest.mark.quick_on("file")
@pytest.mark.parametrize(("lock_delay", "allowance_s"), [("0s", 90), ("60s", 30)])
def test_a_session_lives_twice_its_ttl_plus_the_allowance_that_its_lock_delay_leaves(
    endpoints, client, lock_delay, allowance_s
):
    lifetime_s = 4 * 3600 + allowance_s
    with GatewayProcess(endpoints, "--clock-allowance", "90s") as gateway:
        started = time.monotonic()
        session = gateway.new_session(TTL="2h", LockDelay=lock_delay)
        key = f"_consul/sessions/{session}"
        assert -1 <= lifetime_s - client.get(key).expires_in <= time.monotonic() - started + 1
        client.touch(key, "1h")
        assert gateway.put(f"session/renew/{session}")[0]["TTL"] == "2h"
        assert -1 <= lifetime_s - client.get(key).expires_in <= time.monotonic() - started + 1


def test_vaults_registration_is_accepted_with_one_warning(gateway):
    service, check = "vault:10.0.0.1:8200", "vault:10.0.0.1:8200:vault-sealed-check"
    requests = [("service/register", {"ID": service}), ("check/register", {"ID": check})]
    requests += [
        (path, None) for path in (f"check/fail/{check}", f"check/pass/{check}", f"service/deregister/{service}")
    ]
    assert {gateway.send("PUT", f"agent/{path}", body).status for path, body in requests} == {200}
    assert gateway.log().count("disable_registration") == 1


def test_a_session_expires_by_itself(gateway):
    session = gateway.new_session(TTL="100ms")
    wait_until(lambda: gateway.get(f"session/info/{session}").json() == [], "the session has expired")


@pytest.mark.quick_on("file")
def test_the_end_of_a_session_wakes_waiters_and_starts_the_lock_delay(gateway, other_gateway, threads, folder):
    key = f"{folder}leader"
    holder, successor = gateway.new_session(LockDelay="500ms"), gateway.new_session()
    assert gateway.put(f"kv/{key}?acquire={holder}") is True
    waiters = [block_on(other_gateway, threads, query) for query in (f"kv/{key}?", f"session/info/{holder}?")]
    before_end = time.monotonic()
    gateway.put(f"session/destroy/{holder}")
    assert "Session" not in waiters[0].result(90).json()[0]
    assert waiters[1].result(90).json() == []
    wait_until(lambda: other_gateway.put(f"kv/{key}?acquire={successor}"), "the lock-delay has ended")
    assert time.monotonic() - before_end >= 0.49
    assert gateway.entry(key)["LockIndex"] == 2


@pytest.mark.quick_on("file")
def test_a_new_gateway_releases_keys_and_counts_the_delay_from_the_end_of_the_session(endpoints, client, folder):
    flags = (*SHORT_SESSIONS, "--state-prefix", f"{folder}state/")
    with GatewayProcess(endpoints, *flags) as killed:
        sessions = [killed.new_session(TTL="1h", LockDelay="60s") for _ in range(2)]
        for number, session in enumerate(sessions):
            assert killed.put(f"kv/{folder}{number}?acquire={session}") is True
    # While no gateway runs, both sessions expire. The lock-delay of the first runs out too.
    for key in (f"sessions/{sessions[0]}", f"sessions/{sessions[1]}", f"session-delays/{sessions[0]}"):
        client.delete(f"{folder}state/{key}")
    with GatewayProcess(endpoints, *flags) as gateway:
        wait_until(lambda: client.count(f"{folder}state/held/") == 0, "the sweeper has released the keys")
        successor = gateway.new_session()
        assert [gateway.put(f"kv/{folder}{number}?acquire={successor}") for number in range(2)] == [True, False]


@pytest.mark.quick_on("file")
@pytest.mark.parametrize("query", ["a", "?recurse"])
def test_a_read_never_shows_an_ended_holder_even_before_a_sweep(gateway, client, folder, query):
    session = gateway.new_session()
    gateway.put(f"kv/{folder}a?acquire={session}")
    client.delete_prefix(f"_consul/held/{session}/")  # This hides the key from the sweepers.
    gateway.put(f"session/destroy/{session}")
    assert "Session" not in gateway.get(f"kv/{folder}{query}").json()[0]


@pytest.mark.quick_on("file")
def test_a_gateway_with_another_state_prefix_leaves_a_lock_alone(gateway, endpoints, folder):
    session = gateway.new_session()
    assert gateway.put(f"kv/{folder}keys/leader?acquire={session}") is True
    with GatewayProcess(endpoints, "--state-prefix", f"{folder}state/") as stranger:
        assert stranger.get(f"kv/{folder}keys/?recurse").json()[0]["Session"] == session
        assert stranger.put(f"kv/{folder}keys/leader?acquire={stranger.new_session()}") is False
        assert stranger.put(f"session/destroy/{session}") is True
    assert gateway.entry(f"{folder}keys/leader")["Session"] == session


@pytest.mark.quick_on("file")
def test_concurrent_writers_on_two_gateways_lose_no_update(gateway, other_gateway, threads, folder):
    key = f"{folder}counter"
    gateway.put(f"kv/{key}", b"0")

    def increment(api) -> None:
        for _ in range(5):
            read = api.get(f"kv/{key}?raw")
            while not api.put(f"kv/{key}?cas={read.index}", str(int(read.body) + 1)):
                read = api.get(f"kv/{key}?raw")

    list(threads.map(increment, [gateway, other_gateway] * 3))
    assert gateway.get(f"kv/{key}?raw").body == b"30"


@pytest.mark.quick_on("file")
@pytest.mark.parametrize("writer", quick_first(1, ["native move", "move", "update"]))
def test_a_listing_never_shows_half_of_a_transaction(endpoints, other_gateway, client, threads, folder, writer):
    """The two keys are on different pages, around the state keys. A move deletes one and creates the other."""
    first, last = f"{folder}a", f"{folder}z"
    client.put_many({f"{folder}m{number}": "" for number in range(120)})
    client.put_many({first: "0", last: "0"} if writer == "update" else {first: "0"})
    stop = threading.Event()

    def write() -> None:
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count(1)):
            old, new = (first, last) if number % 2 else (last, first)
            if writer == "native move":  # The third key makes every listing differ from the one before.
                client.txn([Delete(old), Put(new, str(number)), Put(f"{folder}n{number}", "")])
            else:
                change = step("delete", old) if writer == "move" else step("set", old, b"%d" % number)
                other_gateway.put("txn", [change, step("set", new, b"%d" % number)])

    writing = threads.submit(write)
    seen = set()
    try:
        with GatewayProcess(endpoints, "--state-prefix", f"{folder}state/") as gateway:
            gateway.new_session()
            while len(seen) < 5 and not writing.done():
                listing = gateway.get(f"kv/{folder}?recurse")
                values = [entry["Value"] for entry in listing.json() if entry["Key"] in (first, last)]
                assert len(values) == (2 if writer == "update" else 1)
                assert len(set(values)) == 1
                seen.add(values[0])
    finally:
        stop.set()
    writing.result()


def test_a_transaction_with_the_most_operations_is_accepted(gateway, folder):
    keys = [f"{folder}{number // 2}/{number % 2}" for number in range(64)]
    assert len(gateway.put("txn", [step("set", key) for key in keys])["Results"]) == 64
    assert gateway.get(f"kv/{folder}?keys").json() == sorted(keys)


@pytest.mark.quick_on("file")
def test_callers_can_neither_see_nor_change_the_state_keys(endpoints, client, folder):
    state = f"{folder}m/state/"
    with GatewayProcess(endpoints, "--state-prefix", state) as gateway:
        session = gateway.new_session()
        for key in ("a", "z"):
            gateway.put(f"kv/{folder}{key}")
        for query in ("keys", "keys&separator=/"):
            assert gateway.get(f"kv/{folder}?{query}").json() == [f"{folder}a", f"{folder}z"]
        client.put_many({f"{folder}m/{name}": "" for name in "az"})
        assert gateway.get(f"kv/{folder}?keys&separator=/").json() == [f"{folder}a", f"{folder}m/", f"{folder}z"]
        assert gateway.get(f"kv/{folder}m/?keys&separator=/").json() == [f"{folder}m/a", f"{folder}m/z"]
        requests = [(method, f"kv/{state}sessions/{session}", None) for method in ("GET", "PUT", "DELETE")]
        requests += [("DELETE", f"kv/{state}?recurse", None), ("PUT", "txn", [step("delete", f"{state}x")])]
        assert {gateway.send(*request).status for request in requests} == {403}
        assert gateway.send("DELETE", f"kv/{folder}?recurse").json() is True
        assert [entry.key for entry in client.list(folder)] == [f"{state}sessions/{session}"]


@pytest.mark.quick_on("file")
def test_many_sessions_that_end_together_are_swept_despite_garbage_in_the_state(gateway, client, threads, folder):
    def hold_a_key(number):
        session = gateway.new_session(Behavior="delete")
        assert gateway.put(f"kv/{folder}{number}?acquire={session}") is True
        return session

    sessions = list(threads.map(hold_a_key, range(30)))
    garbage = {f"held/{sessions[0]}/a": b"\xff", f"held/{sessions[1]}/a": b"", f"session-delays/{sessions[2]}": b"?"}
    client.put_many({f"_consul/{key}": value for key, value in {**garbage, f"sessions/{sessions[3]}": b"{"}.items()})
    assert sessions[3] not in [session["ID"] for session in gateway.get("session/list").json()]
    assert gateway.put(f"session/destroy/{sessions[3]}") is True
    client.batch([Delete(f"_consul/sessions/{session}") for session in sessions])
    wait_until(lambda: client.count(folder) == 0, "the sweeper has deleted the keys")


@pytest.mark.extended
def test_sessions_end_on_etcd_despite_its_shortest_ttl_and_its_small_transactions(tmp_path):
    with EtcdCluster(tmp_path, 1, ["--max-txn-ops=16"]) as etcd, GatewayProcess([etcd.address], *SHORT_SESSIONS) as api:
        session = api.new_session(LockDelay="100ms")
        for number in range(6):
            assert api.put(f"kv/{number}?acquire={session}") is True
        assert api.put(f"session/destroy/{session}") is True
        assert [entry.get("Session") for entry in api.get("kv/?recurse").json()] == [None] * 6


def test_sigterm_lets_blocking_queries_respond(endpoints, folder):
    with GatewayProcess(endpoints) as gateway, socket.create_connection(("127.0.0.1", gateway.port), 90) as waiter:
        waiter.sendall(f"GET /v1/kv/{folder}?index=1 HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        assert gateway.get(f"kv/{folder}").status == 404  # Reads of one key finish in order, so the query now waits.
        gateway.process.terminate()
        assert gateway.process.wait(90) == 0
        assert waiter.recv(100).startswith(b"HTTP/1.1 404")
