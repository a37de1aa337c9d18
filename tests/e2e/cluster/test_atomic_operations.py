"""Edits, transactions, repeated requests and sessions, as real nodes answer them over HTTP."""

from __future__ import annotations

import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import cycle
from typing import Any

import pytest

from kvstore.api import sessions
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import CREATE, Client, HttpResponse, if_match

Ask = Callable[..., HttpResponse]


@pytest.fixture
def ask(cluster3: ClusterHarness) -> Ask:
    """Each request goes to the next node."""
    names = cycle(cluster3.names)

    def send(line: str, body: Any = None, headers: dict[str, str] | None = None) -> HttpResponse:
        method, path = line.split()
        if isinstance(body, dict):
            body = json.dumps(body).encode()
            headers = {"Content-Type": "application/json", **(headers or {})}
        with closing(Client(cluster3.http_address(next(names)))) as client:
            return client.call(method, f"/v1/{path}", body, headers)

    return send


def test_counters_take_any_whole_number_within_their_limits(ask: Ask) -> None:
    assert [ask(f"POST incr/n?by={by}").json()["value"] for by in (5, -7, 10**30)] == [5, -2, 10**30 - 2]
    refused = ask("POST incr/n?max=0")
    assert (refused.status, refused.code, refused.json()["value"]) == (409, "out-of-range", 10**30 - 2)
    assert (ask("POST incr/none?by=-1&min=0").status, ask("GET kv/none").status) == (409, 404)
    for value, status in ((b"41\r\n", 200), (b"4.5", 409), (b"", 409), (b"1_0", 409)):
        ask("PUT kv/n", value)
        assert ask("POST incr/n?w=all").status == status
    for query in ("by=1.5", "by=", "min=2&max=1", "consistency=weak"):
        assert ask(f"POST incr/n?{query}").status == 400


def test_a_time_to_live_is_kept_or_given_anew(ask: Ask) -> None:
    first = ask("POST incr/t?ttl=1h").json()["expires_at"]
    for line in ("POST incr/t?ttl=5h", "POST append/t", "PUT kv/t?keep-ttl=true", "POST getset/t?keep-ttl=true"):
        assert ask(line).json()["expires_at"] == first, line
    assert ask("POST touch/t?ttl=2h").json()["expires_at"] > first
    ask("POST touch/t?ttl=never")
    assert "kv-expires-in" not in ask("HEAD kv/t").headers
    assert (ask("POST touch/t").status, ask("POST touch/absent?ttl=1s").status) == (400, 404)


def test_edits_of_many_at_once_are_each_applied_once(ask: Ask) -> None:
    def edit(number: int) -> tuple[Any, Any]:
        once = [{"Idempotency-Key": f"{kind}{number}"} if number % 4 else {} for kind in "abc"]
        ask("POST append/log", b"%d " % number, once[0])
        old = ask("POST getset/last", b"%d" % number, once[1]).json()["old"]
        counted = ask("POST incr/hot", None, once[2])
        assert not once[2] or ask("POST incr/hot", None, once[2]).body == counted.body
        return (counted.version, counted.json()["value"]), old and old["value"]

    with ThreadPoolExecutor(12) as pool:
        counts, olds = zip(*pool.map(edit, range(60)), strict=True)
    assert [count for _, count in sorted(dict(counts).items())] == list(range(1, 61))
    assert {*olds, ask("GET kv/last").body.decode()} == {None, *map(str, range(60))}
    assert sorted(map(int, ask("GET kv/log").body.split())) == list(range(60))


def test_a_value_is_sent_only_if_it_is_newer(ask: Ask) -> None:
    old, new = (ask("PUT kv/news", value).version for value in (b"1", b"2"))
    assert [ask(f"GET kv/news?newer-than={version}").status for version in (old, new)] == [200, 304]


def test_a_prefix_is_counted_and_deleted_whole_or_in_steps(ask: Ask) -> None:
    ask("POST batch", {"operations": [{"op": "put", "key": key, "value": ""} for key in ("p/1", "p/2", "p/3", "pp")]})
    assert ask("GET count?prefix=p/").json() == {"count": 3}
    assert ask("DELETE kv?prefix=p/&limit=1").json() == {"deleted": 1, "next": "p/1"}
    assert [ask(line).status for line in ("DELETE kv", "DELETE kv?prefix=")] == [400, 400]
    assert ask("DELETE kv?prefix=p/", None, CREATE).status == 400
    assert (ask("DELETE kv?prefix=p/").json(), ask("GET count?prefix=p").json()) == ({"deleted": 2}, {"count": 1})


def test_a_transaction_changes_all_of_its_keys_or_none(ask: Ask) -> None:
    version = ask("PUT kv/guard", b"open").version
    puts = [{"op": "put", "key": f"x/{n}", "value": ""} for n in range(101)]
    for wrong in ({"value": "shut"}, {"exists": False}, {"version": None}, {"version": "0" * 15 + "1"}):
        refused = ask("POST txn", {"compare": [{"key": "guard", **wrong}], "operations": puts[:3]})
        assert (refused.status, refused.json()["compare"], refused.json()["version"]) == (412, 0, version)
    refused = ask("POST txn", {"operations": [*puts[:3], {"op": "incr", "key": "guard"}]}).json()
    assert (refused["code"], refused["operation"], refused["outcome"]) == ("not-a-number", 3, "not-applied")
    assert (ask("POST txn", {"operations": puts}).status, ask("GET count?prefix=x/").json()) == (413, {"count": 0})

    gets = [{"op": "get", "key": key} for key in ("x/0", "guard", "nothing")]
    done = ask("POST txn?w=all", {"compare": [{"key": "guard", "version": version}], "operations": puts[:100] + gets})
    results = done.json()["results"]
    assert [one["version"] for one in results[100:]] == [ask("GET kv/x/0").version, version, None]
    assert (ask("GET kv/guard").version, ask("GET count?prefix=x/&consistency=weak").json()) == (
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
def test_the_same_request_again_gets_the_first_answer(ask: Ask, line: str, body: Any, headers: dict[str, str]) -> None:
    ask("DELETE kv/again")
    headers = headers | {"Idempotency-Key": line}
    with ThreadPoolExecutor(3) as pool:
        answers = list(pool.map(lambda _: ask(line, body, headers), range(3)))
    since = ask("PUT kv/again", b"7").version
    answers += [ask(line, body, headers) for _ in range(3)]

    assert {(one.status // 100, one.body) for one in answers} == {(2, answers[0].body)}
    assert sum("idempotent-replayed" in one.headers for one in answers) == 5
    assert ask("GET kv/again").version == since


def test_a_refusal_is_repeated_too_and_a_key_is_for_one_request(ask: Ask) -> None:
    once = {"Idempotency-Key": "refused"}
    version = ask("PUT kv/taken", b"").version
    assert ask("PUT kv/taken", b"1", CREATE | once).code == "exists"
    ask("DELETE kv/taken", None, if_match(version))
    assert ask("PUT kv/taken", b"1", CREATE | once).code == "exists"
    assert [ask(f"PUT kv/{key}", b"2", once).status for key in ("taken", "another")] == [422, 422]
    assert [ask(f"GET kv/{key}").status for key in ("taken", "another")] == [404, 404]


def test_a_session_that_is_full_goes_on_at_the_strong_level(ask: Ask) -> None:
    full = sessions.SessionVersions(ask("PUT kv/s?consistency=weak", b"1", {"KV-Session": "new"}).headers["kv-session"])
    for number in range(sessions.KEYS_MAX):
        full.record(b"%d" % number, 1)
    levels = [ask(f"GET kv/{key}?consistency=weak", None, {"KV-Session": str(full)}) for key in ("s", "other")]
    assert [(one.status, one.receipt["consistency"]) for one in levels] == [(200, "weak"), (404, "strong")]
    assert ask("GET kv/s", None, {"KV-Session": "v1.cut"}).status == 400


def test_a_batch_whose_node_has_died_is_not_carried_out_again(cluster3: ClusterHarness) -> None:
    puts = [{"op": "put", "key": "interrupted", "value": str(number)} for number in range(1000)]  # one after another
    body = json.dumps({"operations": puts}).encode()
    headers = {"Content-Type": "application/json"}

    def send(name: str) -> HttpResponse:
        with closing(Client(cluster3.http_address(name))) as client:
            return client.call("POST", "/v1/batch?timeout=60s", body, headers | {"Idempotency-Key": "interrupted"})

    with ThreadPoolExecutor(1) as pool, closing(Client(cluster3.http_address("n2"))) as reader:
        pool.submit(send, "n1")
        wait_until(lambda: reader.call("GET", "/v1/kv/interrupted").status == 200, "the batch to begin")
        cluster3.kill("n1")
    again = send("n2")
    cluster3.restart("n1")
    cluster3.wait_ready()
    assert (again.status, json.loads(again.body)["interrupted"]) == (504, True)


def test_a_batch_that_met_a_pause_is_carried_out_when_it_comes_again(cluster3: ClusterHarness) -> None:
    body = b'{"operations": [{"op": "put", "key": "paused", "value": ""}]}'
    others = cluster3.others("n1")

    def send(number: int, timeout: str = "300ms") -> int:
        headers = {"Content-Type": "application/json", "Idempotency-Key": f"paused {number}"}
        with closing(Client(cluster3.http_address("n1"))) as client:
            return client.call("POST", f"/v1/batch?timeout={timeout}", body, headers).status

    with ThreadPoolExecutor(6) as pool:
        list(map(cluster3.pause, others))
        first = set(pool.map(send, range(6)))
        list(map(cluster3.resume, others))
        assert first == {503}
        wait_until(lambda: set(pool.map(send, range(6), ["5s"] * 6)) == {200}, "all to be carried out")
