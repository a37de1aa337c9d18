"""The Consul gateway reads the keys and sessions that commit c600f83 stored, and has the routes of every release."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.contracts.released.contents import assert_includes
from tests.contracts.released.facts import response_facts
from tests.contracts.released.pins import assert_pinned_facts_hold
from tests.support.consul_gateway import GatewayProcess
from tests.support.http_client import HttpResponse


@pytest.fixture
def expected(open_sample) -> dict[str, Any]:
    return open_sample("c600f83").expected["consul"]


@pytest.fixture
def gateway(expected) -> Iterator[GatewayProcess]:
    with GatewayProcess(["file:data/consul.db"], "--node-name", "web-1") as process:
        yield process


def test_keys_and_sessions_are_unchanged_and_still_work(gateway, expected):
    for path, body in (expected["lasting"] | expected["for two days"]).items():
        assert_includes(gateway.get(path).json(), body)

    sessions, new_session = expected["sessions"], gateway.new_session(TTL="1h")
    index = expected["lasting"]["kv/app/?recurse"][0]["ModifyIndex"]
    assert gateway.put(f"kv/app/config?cas={index}", b"new") is True
    assert gateway.put(f"kv/app/leader?acquire={new_session}", b"late") is False
    assert_includes(gateway.put(f"session/renew/{sessions['releasing']}"), [{"ID": sessions["releasing"]}])
    for behaviour in ("releasing", "deleting"):
        assert gateway.put(f"session/destroy/{sessions[behaviour]}") is True
    assert gateway.entry("app/member") is None
    assert gateway.put(f"kv/app/leader?acquire={new_session}", b"next") is True
    assert_includes(gateway.entry("app/leader"), {"Session": new_session, "LockIndex": 2})


def test_routes_respond_as_released(gateway):
    facts = {}

    def send(line: str, body: Any = None, session: str = "", case: str = "") -> HttpResponse:
        method, path = line.split()
        sent = gateway.send(method, path.removeprefix("/v1/").replace("ID", session), body)
        response = HttpResponse(sent.status, {name.lower(): value for name, value in sent.headers.items()}, sent.body)
        short_body = [f"returns {sent.body.strip()!r}"] if 0 < len(sent.body) < 7 else []  # Such as true or false.
        facts[line + (f" ({case})" if case else "")] = response_facts(response) + short_body
        return response

    session = {"Name": "tour", "TTL": "1h", "LockDelay": "0s"}
    holder, other = (send("PUT /v1/session/create", session).json()["ID"] for _ in range(2))
    send("PUT /v1/kv/tour/a?flags=7&cas=0", b"1")
    send("PUT /v1/kv/tour/a?cas=0", b"2", case="exists")
    send("PUT /v1/kv/tour/b/lock?acquire=ID", b"1", holder)
    send("PUT /v1/kv/tour/b/lock?acquire=ID", b"2", other, case="held")
    for path in ("a", "a?raw", "a?index=1&wait=1s", "none", "?recurse", "?keys&separator=/"):
        send(f"GET /v1/kv/tour/{path}")
    for path in ("kv/_consul/a", "agent/self", "status/leader", "status/peers"):
        send(f"GET /v1/{path}")
    for path in ("info/ID", "list", "node/web-1"):
        send(f"GET /v1/session/{path}", None, holder)
    steps = [{"Verb": "set", "Key": "tour/c", "Value": "MQ=="}, {"Verb": "get", "Key": "tour/a"}]
    send("PUT /v1/txn", [{"KV": step} for step in steps])
    send("PUT /v1/txn", [{"KV": {"Verb": "check-not-exists", "Key": "tour/a"}}], case="a check fails")
    for path in ("kv/tour/b/lock?release=ID", "session/renew/ID", "session/destroy/ID"):
        send(f"PUT /v1/{path}", None, holder)
    send("DELETE /v1/kv/tour/a")
    send("DELETE /v1/kv/tour/?recurse")
    send("PUT /v1/session/renew/ID", None, holder, case="destroyed")
    send("PUT /v1/agent/service/register", {"ID": "vault:127.0.0.1:8200", "Name": "vault"}, case="of Vault")
    send("PUT /v1/agent/check/pass/vault:127.0.0.1:8200:vault-sealed-check")
    assert_pinned_facts_hold("consul", facts)
