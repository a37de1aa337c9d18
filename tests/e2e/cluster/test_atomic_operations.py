"""Tests of atomic operations, transactions, idempotency keys and sessions over HTTP, on a real cluster."""

import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import cycle
from typing import Any

import pytest

from kvstore.cluster.model import sessions
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import CREATE, JSON, Client, HttpResponse

Send = Callable[..., HttpResponse]


@pytest.fixture
def send(cluster3: ClusterHarness) -> Send:
    """Return a function that sends a request such as "GET kv/key", each time to the next node."""
    names = cycle(cluster3.names)

    def send_to_next_node(line: str, body: Any = None, headers: dict[str, str] | None = None) -> HttpResponse:
        method, path = line.split()
        if isinstance(body, dict):
            body = json.dumps(body).encode()
            headers = {"Content-Type": "application/json", **(headers or {})}
        with closing(Client(cluster3.http_address(next(names)))) as client:
            return client.call(method, f"/v1/{path}", body, headers)

    return send_to_next_node


def test_incr_accepts_any_integer_and_enforces_min_and_max(send: Send) -> None:
    assert [send(f"POST incr/n?by={by}").json()["value"] for by in (5, -7, 10**30)] == [5, -2, 10**30 - 2]
    rejected = send("POST incr/n?max=0")
    assert (rejected.status, rejected.code, rejected.json()["value"]) == (409, "out-of-range", 10**30 - 2)
    assert (send("POST incr/none?by=-1&min=0").status, send("GET kv/none").status) == (409, 404)
    for value, status in ((b"41\r\n", 200), (b"4.5", 409), (b"", 409), (b"1_0", 409)):
        send("PUT kv/n", value)
        assert send("POST incr/n?w=all").status == status
    for query in ("by=1.5", "by=", "min=2&max=1", "consistency=weak&max=5"):
        assert send(f"POST incr/n?{query}").status == 400


def test_atomic_operations_keep_the_ttl_and_touch_replaces_it(send: Send) -> None:
    first = send("POST incr/t?ttl=1h").json()["expires_at"]
    for line in ("POST incr/t?ttl=5h", "POST append/t", "PUT kv/t?keep-ttl=true", "POST getset/t?keep-ttl=true"):
        assert send(line).json()["expires_at"] == first, line
    assert send("POST touch/t?ttl=2h").json()["expires_at"] > first
    send("POST touch/t?ttl=never")
    assert "kv-expires-in" not in send("HEAD kv/t").headers
    assert (send("POST touch/t").status, send("POST touch/absent?ttl=1s").status) == (400, 404)


@pytest.mark.extended
@pytest.mark.alone  # On a busy machine, admission control rejects requests that wait for a hot key.
def test_concurrent_atomic_operations_are_each_applied_once(send: Send) -> None:
    def apply_operations(number: int) -> tuple[Any, Any]:
        idempotency = [{"Idempotency-Key": f"{kind}{number}"} if number % 4 else {} for kind in "abc"]
        send("POST append/log", b"%d " % number, idempotency[0])
        old = send("POST getset/last", b"%d" % number, idempotency[1]).json()["old"]
        counted = send("POST incr/hot", None, idempotency[2])
        assert not idempotency[2] or send("POST incr/hot", None, idempotency[2]).body == counted.body
        return (counted.version, counted.json()["value"]), old and old["value"]

    with ThreadPoolExecutor(12) as pool:
        counts, olds = zip(*pool.map(apply_operations, range(60)), strict=True)
    assert [count for _, count in sorted(dict(counts).items())] == list(range(1, 61))
    assert {*olds, send("GET kv/last").body.decode()} == {None, *map(str, range(60))}
    assert sorted(map(int, send("GET kv/log").body.split())) == list(range(60))


def test_newer_than_returns_304_unless_the_value_is_newer(send: Send) -> None:
    old, new = (send("PUT kv/news", value).version for value in (b"1", b"2"))
    assert [send(f"GET kv/news?newer-than={version}").status for version in (old, new)] == [200, 304]


def test_keys_under_a_prefix_can_be_counted_and_deleted_with_or_without_a_limit(send: Send) -> None:
    send("POST batch", {"operations": [{"op": "put", "key": key, "value": ""} for key in ("p/1", "p/2", "p/3", "pp")]})
    assert send("GET count?prefix=p/").json() == {"count": 3}
    assert send("DELETE kv?prefix=p/&limit=1").json() == {"deleted": 1, "next": "p/1"}
    assert [send(line).status for line in ("DELETE kv", "DELETE kv?prefix=")] == [400, 400]
    assert send("DELETE kv?prefix=p/", None, CREATE).status == 400
    assert (send("DELETE kv?prefix=p/").json(), send("GET count?prefix=p").json()) == ({"deleted": 2}, {"count": 1})


def test_a_transaction_changes_all_of_its_keys_or_none(send: Send) -> None:
    version = send("PUT kv/guard", b"open").version
    puts = [{"op": "put", "key": f"x/{n}", "value": ""} for n in range(101)]
    for wrong in ({"value": "shut"}, {"exists": False}, {"version": None}, {"version": "0" * 15 + "1"}):
        rejected = send("POST txn", {"compare": [{"key": "guard", **wrong}], "operations": puts[:3]})
        assert (rejected.status, rejected.json()["compare"], rejected.json()["version"]) == (412, 0, version)
    rejected = send("POST txn", {"operations": [*puts[:3], {"op": "incr", "key": "guard"}]}).json()
    assert (rejected["code"], rejected["operation"], rejected["outcome"]) == ("not-a-number", 3, "not-applied")
    assert (send("POST txn", {"operations": puts}).status, send("GET count?prefix=x/").json()) == (413, {"count": 0})

    gets = [{"op": "get", "key": key} for key in ("x/0", "guard", "nothing")]
    done = send("POST txn?w=all", {"compare": [{"key": "guard", "version": version}], "operations": puts[:100] + gets})
    results = done.json()["results"]
    assert [item["version"] for item in results[100:]] == [send("GET kv/x/0").version, version, None]
    assert (send("GET kv/guard").version, send("GET count?prefix=x/&consistency=weak").json()) == (
        version,
        {"count": 100},
    )


@pytest.mark.parametrize(
    ("line", "body", "headers"),
    [
        ("PUT kv/again?consistency=eventual", b"1", {}),
        ("PUT kv/again?idempotency=auto", b"1", CREATE),
        ("PUT kv/again?ttl=1h", b"1", {"If-None-Match": '"0000000000000001", "0000000000000002"'}),
        ("DELETE kv/again", None, {}),
        ("DELETE kv?prefix=again", None, {}),
        ("POST incr/again", None, {}),
        ("POST txn", {"operations": [{"op": "incr", "key": "again"}, {"op": "incr", "key": "beside"}]}, {}),
        ("POST batch", {"operations": [{"op": "put", "key": "again", "value": "1"}]}, {}),
        ("POST locks/again", {"owner": "me"}, {}),
    ],
)
def test_retry_with_an_idempotency_key_replays_the_first_response(
    send: Send, line: str, body: Any, headers: dict[str, str]
) -> None:
    send("DELETE kv/again")
    headers = headers | {"Idempotency-Key": line}
    with ThreadPoolExecutor(3) as pool:
        responses = list(pool.map(lambda _: send(line, body, headers), range(3)))
    later_version = send("PUT kv/again", b"7").version
    responses += [send(line, body, headers) for _ in range(3)]

    assert {(item.status // 100, item.body) for item in responses} == {(2, responses[0].body)}
    assert sum("idempotent-replayed" in item.headers for item in responses) == 5
    assert send("GET kv/again").version == later_version


def test_full_session_reads_untracked_keys_at_the_strong_level(send: Send) -> None:
    full = sessions.SessionVersions(
        send("PUT kv/s?consistency=weak", b"1", {"KV-Session": "new"}).headers["kv-session"]
    )
    for number in range(sessions.KEYS_MAX):
        full.record(b"%d" % number, 1)
    levels = [send(f"GET kv/{key}?consistency=weak", None, {"KV-Session": str(full)}) for key in ("s", "other")]
    assert [(item.status, item.receipt["consistency"]) for item in levels] == [(200, "weak"), (404, "strong")]
    assert send("GET kv/s", None, {"KV-Session": "v1.cut"}).status == 400


def test_batch_interrupted_by_a_coordinator_crash_is_not_run_again(cluster3: ClusterHarness) -> None:
    puts = [
        {"op": "put", "key": "interrupted", "value": str(number)} for number in range(1000)
    ]  # These run in sequence.
    body = json.dumps({"operations": puts}).encode()
    headers = JSON

    def send_batch(name: str) -> HttpResponse:
        with closing(Client(cluster3.http_address(name))) as client:
            return client.call("POST", "/v1/batch?timeout=60s", body, headers | {"Idempotency-Key": "interrupted"})

    with ThreadPoolExecutor(1) as pool, closing(Client(cluster3.http_address("n2"))) as reader:
        pool.submit(send_batch, "n1")
        wait_until(lambda: reader.call("GET", "/v1/kv/interrupted").status == 200, "the batch to begin")
        cluster3.kill("n1")
    again = send_batch("n2")
    cluster3.restart("n1")
    cluster3.wait_ready()
    assert (again.status, json.loads(again.body)["interrupted"]) == (504, True)


def test_batch_rejected_without_quorum_is_applied_on_retry(cluster3: ClusterHarness) -> None:
    body = b'{"operations": [{"op": "put", "key": "paused", "value": ""}]}'
    others = cluster3.others("n1")

    def send_batch(number: int, timeout: str = "300ms") -> int:
        headers = {"Content-Type": "application/json", "Idempotency-Key": f"paused {number}"}
        with closing(Client(cluster3.http_address("n1"))) as client:
            return client.call("POST", f"/v1/batch?timeout={timeout}", body, headers).status

    with ThreadPoolExecutor(6) as pool:
        list(map(cluster3.pause, others))
        first = set(pool.map(send_batch, range(6)))
        list(map(cluster3.resume, others))
        assert first == {503}
        wait_until(lambda: set(pool.map(send_batch, range(6), ["5s"] * 6)) == {200}, "all retries to succeed")
