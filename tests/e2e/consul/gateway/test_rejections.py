"""Tests the requests and the settings that the gateway rejects."""

import asyncio
import http.client
import socket
import ssl

import pytest
from aiohttp import ClientError, web
from aiohttp.test_utils import RawTestServer, TestClient

from kvstore.tls.authority import Authority
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.http import sending
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import wait_until
from tests.support.consul_gateway import CALLER_TOKEN, GatewayProcess

VALUE_BYTES_MAX = 512 << 10


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory):
    return [f"file:{tmp_path_factory.mktemp('consul')}/store.db"]


def txn_with(**fields):
    return [{"KV": {"Verb": "set", "Key": "rejected"}}, {"KV": {"Verb": "set", "Key": "k", **fields}}]


REJECTED_REQUESTS = [
    ("GET", "catalog/services", None, 501, "service discovery"),
    ("PUT", "agent/service/register", {}, 501, "service discovery"),
    ("PUT", "agent/service/register", {"ID": "web:10.0.0.1:80"}, 501, "service discovery"),
    ("GET", "catalog/service/vault", None, 501, "service discovery"),
    ("GET", "health/service/web", None, 501, "health checks"),
    ("PUT", "agent/check/pass/web", None, 501, "health checks"),
    ("PUT", "acl/bootstrap", None, 501, "ACL API"),
    ("GET", "nothing", None, 404, "no route"),
    ("PUT", "kv/rejected?dc=west", b"", 500, "No path to datacenter"),
    ("PUT", "kv/rejected?ns=team", b"", 400, "namespaces"),
    ("GET", "session/list?filter=x", None, 400, "filter"),
    ("PUT", "session/create", {"Checks": ["service:web"]}, 501, "health checks"),
    ("PUT", "session/create", {"ServiceChecks": [{"ID": "web"}]}, 501, "health checks"),
    ("PUT", "session/create", {"Node": "another node"}, 501, "another node"),
    ("PUT", "session/create", {"TTL": "25h"}, 500, "Invalid Session TTL"),
    ("PUT", "session/create", {"TTL": "9" * 30 + "h"}, 400, "not a duration"),
    ("PUT", "session/create", b'{"LockDelay": 1e400}', 400, "Failed to parse body"),
    ("PUT", "session/destroy/" + "x" * 36, None, 500, "UUID"),
    ("PUT", "txn", txn_with(Verb="delete-tree"), 501, "atomic"),
    ("PUT", "txn", [*txn_with(), {"Service": {"Verb": "get"}}], 501, "service catalog"),
    ("PUT", "txn", txn_with(Flags=2**64), 400, "Failed to parse body"),
    ("PUT", "txn", txn_with(Key="k" * 1025), 400, "1,024 bytes"),
    ("PUT", "txn", txn_with(Key="\ud800"), 400, "Failed to parse body"),
    ("PUT", "txn", txn_with() * 33, 413, "too many operations"),
    ("PUT", "txn", b"[" * 100_000, 400, "Failed to parse body"),
    ("PUT", "kv/rejected", bytes(VALUE_BYTES_MAX + 1), 413, "too large"),
    ("PUT", "kv/rejected", [bytes(VALUE_BYTES_MAX), b"chunked"].__iter__, 413, "too large"),
    ("PUT", "kv/rejected?flags=-1", b"", 400, "Invalid flags"),
    ("PUT", "kv/rejected?acquire=" + "%00" * 1000, b"", 500, "invalid session"),
    ("PUT", "kv/%ff", b"", 400, "UTF-8"),
    ("PUT", "kv/a%0d%0aX:1", b"", 400, "not printable"),
    ("GET", "kv/a?index=1&wait=soon", None, 400, "Invalid wait time"),
    ("POST", "kv/rejected", b"", 405, "not allowed"),
]


def test_a_rejected_request_names_the_reason_and_changes_nothing(gateway, client):
    for method, path, body, status, reason in REJECTED_REQUESTS:
        response = gateway.send(method, path, body() if callable(body) else body)
        assert (response.status, reason in response.body.decode()) == (status, True), (path[:80], response.body)
    assert not client.exists("rejected")
    assert gateway.put("kv/largest?dc=dc1", bytes(VALUE_BYTES_MAX)) is True


def test_a_malformed_request_is_rejected_and_not_logged(gateway):
    with socket.create_connection(("127.0.0.1", gateway.port), 90) as caller:
        caller.sendall(f"GET /v1/kv/a?token={CALLER_TOKEN} x HTTP/1.1\r\n\r\n".encode())
        assert b" 400 " in caller.recv(100)
    assert CALLER_TOKEN not in gateway.log()


@pytest.mark.extended
async def test_unread_responses_are_bounded_and_their_callers_are_disconnected(monkeypatch):
    monkeypatch.setattr(sending, "UNSENT_BYTES_MAX", 1)
    monkeypatch.setattr(sending, "SLOW_READER_S", 3600)
    sender = sending.Sender()

    async def handle(request):
        try:
            return await sender.send(request, web.Response(body=request.path.encode() * (16 << 20)))
        except GatewayError as error:
            return web.Response(status=error.status)

    async with RawTestServer(handle) as server, TestClient(server) as caller:
        unread = await caller.get("/a")
        assert (await caller.get("/b")).status == 429
        assert await (await caller.get("/a")).read() == await unread.read() == b"/a" * (16 << 20)
        monkeypatch.setattr(sending, "SLOW_READER_S", 0)
        stalled = await caller.get("/b")
        await asyncio.to_thread(wait_until, lambda: not sender._bodies, "the caller is disconnected")
        with pytest.raises(ClientError):
            await stalled.read()


def test_caller_that_closes_its_sending_side_gets_a_response_unless_its_query_blocks(endpoints):
    def response_to(request):
        with socket.create_connection(("127.0.0.1", gateway.port), 30) as caller:
            caller.sendall(request)
            caller.shutdown(socket.SHUT_WR)
            return caller.makefile("rb").read()

    with GatewayProcess(endpoints) as gateway:
        put = b"PUT /v1/kv/half?&flags=1& HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\nvalue"
        assert response_to(put[:-1]) == b""
        assert response_to(put).startswith(b"HTTP/1.1 200 ")
        index = gateway.get("kv/half").index
        assert response_to(b"GET /v1/kv/half?index=%d HTTP/1.1\r\nHost: localhost\r\n\r\n" % index) == b""


def test_web_pages_cannot_use_the_gateway(endpoints):
    with GatewayProcess(endpoints, "--allowed-hosts", "consul.example") as gateway:
        expected = [
            ({"Host": "rebound.example:8500"}, 403),
            ({"Host": "localhost.example"}, 403),
            ({"Origin": "http://page.example"}, 403),
            ({"Origin": "http://127.0.0.1:1"}, 403),
            ({"Origin": "null"}, 403),
            ({"Host": "localhost:8500"}, 200),
            ({"Host": "[::1]:8500"}, 200),
            ({"Host": "Consul.example:8500"}, 200),
            ({"Origin": "https://consul.example"}, 200),
            ({"Origin": f"http://127.0.0.1:{gateway.port}"}, 200),
        ]
        assert [(headers, gateway.send("PUT", "kv/a", b"", headers).status) for headers, _ in expected] == expected


def test_a_caller_token_is_required_on_every_route_and_accepted_over_https(endpoints, tmp_path):
    (tmp_path / "token").write_text(f"{CALLER_TOKEN}\r\n")
    authority = Authority(tmp_path / "tls")
    issued = authority.node("gateway", ["127.0.0.1"])
    flags = [
        "--caller-token-file",
        str(tmp_path / "token"),
        "--tls-cert",
        str(issued.cert),
        "--tls-key",
        str(issued.key),
    ]
    context = ssl.create_default_context(cafile=authority.cert)
    with GatewayProcess(endpoints, *flags) as gateway:

        def status(path, **headers):
            connection = http.client.HTTPSConnection("127.0.0.1", gateway.port, context=context)
            connection.request("GET", f"/v1/{path}", headers=headers)
            with connection.getresponse() as response:
                connection.close()
                return response.status

        assert {status(path) for path in ("kv/?keys", "agent/self", "nothing", "kv/?keys&token=%C3%A9")} == {403}
        assert status("kv/?keys", **{"X-Consul-Token": CALLER_TOKEN[:-1]}) == 403
        assert status("kv/?keys", **{"X-Consul-Token": CALLER_TOKEN}) == 200
        assert status("kv/?keys", Authorization=f"Bearer {CALLER_TOKEN}") == 200
        assert status(f"kv/?keys&token={CALLER_TOKEN}") == 200
        assert CALLER_TOKEN not in gateway.log()


def test_waiters_are_bounded_and_a_disconnect_frees_a_place(endpoints):
    with GatewayProcess(endpoints, "--waiters-max", "1") as gateway:
        query = "kv/absent?index=1&wait=1ms"
        with socket.create_connection(("127.0.0.1", gateway.port)) as waiter:
            waiter.sendall(b"GET /v1/kv/absent?index=1 HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert gateway.get("kv/absent").status == 404  # Reads of one key finish in order, so the query now waits.
            assert gateway.get(query).status == 429
            assert gateway.put("kv/writes-still-work") is True
        wait_until(lambda: gateway.get(query).status == 404, "the place is free")


def test_a_session_is_destroyed_although_its_caller_does_not_wait(endpoints):
    with GatewayProcess(endpoints) as gateway:
        for number in range(10):
            session = gateway.new_session()
            assert gateway.put(f"kv/left/{number}?acquire={session}") is True
            with socket.create_connection(("127.0.0.1", gateway.port)) as caller:
                caller.sendall(f"PUT /v1/session/destroy/{session} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        wait_until(lambda: gateway.get("session/list").json() == [], "the sessions have ended")
        assert ["Session" in entry for entry in gateway.get("kv/left/?recurse").json()] == [False] * 10


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        (["--listen", "0.0.0.0:0"], "--caller-token-file"),
        (["--listen", "127.0.0.1:0", "--caller-token-file", "/dev/null"], "access token must be"),
        (["--listen", "127.0.0.1:0", "--state-prefix", "state"], "end with /"),
        (["--listen", "127.0.0.1:0", "--tls-cert", "/dev/null"], "--tls-cert"),
    ],
)
def test_unsafe_or_invalid_settings_are_refused(endpoints, flags, reason):
    result = Cli(endpoints)("consul", *flags)
    assert (result.code, reason in result.err) == (2, True), result.err


def test_reachable_port_without_tls_needs_allow_insecure(endpoints, tmp_path):
    (tmp_path / "token").write_text("0123456789abcdef")
    flags = ("consul", "--listen", "0.0.0.0:0", "--caller-token-file", str(tmp_path / "token"), "--timeout", "1ms")
    assert "in plain text" in Cli(endpoints)(*flags).err
    assert "--timeout must be" in Cli(endpoints)(*flags, "--allow-insecure").err  # The next check is reached.


@pytest.mark.parametrize(
    ("address", "variables"),
    [
        ("http://127.0.0.1:1", {"KVSTORE_TOKEN": "the-token-of-the-gateway"}),
        ("etcd://user:password@127.0.0.1:1", {}),
        ("etcd://127.0.0.1:1", {"ETCDCTL_USER": "user:password"}),
    ],
)
def test_a_gateway_with_credentials_needs_a_caller_token(address, variables):
    result = Cli([address], variables)("consul", "--listen", "127.0.0.1:0")
    assert (result.code, "Add --caller-token-file" in result.err) == (2, True), result.err


def test_a_busy_port_is_reported(endpoints, gateway):
    result = Cli(endpoints)("consul", "--listen", f"127.0.0.1:{gateway.port}")
    assert (result.code, "Cannot listen on" in result.err) == (1, True), result.err
