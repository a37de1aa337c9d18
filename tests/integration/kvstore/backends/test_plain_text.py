"""Tests that a client sends a token or a password over a network in plain text only if the user asks for that."""

import asyncio
import socket

import pytest

import kvstore
from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.client.stores import member_addresses
from kvstore.loadtest.node_selector import fetch_cluster_overview
from tests.support.scripted_node import WRITTEN, Respond, ScriptedNode, serve_nodes

TOKEN = Credentials(token="secret")


@pytest.mark.parametrize(
    ("address", "credentials", "expected"),
    [
        ("db:1,10.0.0.1:1,[2001:db8::1]:1", TOKEN, "https://db:1 https://10.0.0.1:1 https://[2001:db8::1]:1"),
        ("localhost:1,127.0.0.2:1,[::1]:1", TOKEN, "http://localhost:1 http://127.0.0.2:1 http://[::1]:1"),
        ("localhost.example:1", TOKEN, "https://localhost.example:1"),
        ("db:1", Credentials(token_file="app.token"), "https://db:1"),
        ("http://a:1,b:1", TOKEN, "http://a:1 https://b:1"),
        ("kvstore://db:1", TOKEN, "https://db:1"),
        ("kvstore+http://a:1,b:1", TOKEN, "http://a:1 http://b:1"),
        ("db:1", NO_CREDENTIALS, "http://db:1"),
        ("me:pw@db:1", NO_CREDENTIALS, "https://me:pw@db:1"),
        ("etcd://me:pw@localhost,db", NO_CREDENTIALS, "etcds://me:pw@localhost etcds://me:pw@db"),
        ("etcd://me:pw@localhost", NO_CREDENTIALS, "etcd://me:pw@localhost"),
        ("etcd+http://me:pw@db", NO_CREDENTIALS, "etcd+http://me:pw@db"),
        ("etcd://db", TOKEN, "etcd://db"),  # etcd never gets the token.
    ],
)
def test_remote_address_without_a_scheme_uses_tls_for_a_secret(address, credentials, expected):
    members = member_addresses(address, credentials)
    assert members == tuple(expected.split())
    assert member_addresses(members, credentials) == members


def test_etcd_login_from_the_environment_counts_as_a_secret(monkeypatch):
    monkeypatch.setenv("ETCDCTL_USER", "me:pw")
    assert member_addresses("etcd://db") == ("etcds://db",)
    assert member_addresses("etcd+http://db") == ("etcd+http://db",)


@pytest.mark.parametrize(
    ("configured", "credentials", "advertised", "scheme"),
    [
        ("db1:1", TOKEN, "db2:1", "https"),
        ("https://db1:1,http://db3:1", NO_CREDENTIALS, "db2:1", "https"),
        ("http://127.0.0.1:1", TOKEN, "db2:1", "https"),
        ("http://127.0.0.1:1", TOKEN, "[::1]:2", "http"),
        ("http://127.0.0.1:1", NO_CREDENTIALS, "db2:1", "http"),
        ("http://db1:1", TOKEN, "db2:1", "http"),
    ],
)
def test_advertised_address_does_not_downgrade_the_client(configured, credentials, advertised, scheme):
    assert Nodes(configured, credentials).endpoint_at(advertised) == f"{scheme}://{advertised}"


async def test_node_without_tls_gets_the_token_only_after_the_user_writes_http(monkeypatch):
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _host, *rest: resolve("127.0.0.1", *rest))

    def put(address):
        with kvstore.connect(address, token="secret") as client:
            client.put("k", "v")

    node = ScriptedNode(WRITTEN)
    async with serve_nodes(node) as (url,):
        address = url.replace("http://127.0.0.1", "db.test")
        with pytest.raises(kvstore.NoNodeReachable, match="write http://"):
            await asyncio.to_thread(put, address)
        with pytest.raises(kvstore.NoNodeReachable, match="write http://"):
            async with kvstore.connect_async(address, token="secret") as client:
                await client.put("k", "v")
        assert node.requests == []

        await asyncio.to_thread(put, f"http://{address}")
        assert node.requests[-1].headers["Authorization"] == "Bearer secret"


async def test_load_test_sends_its_token_to_no_redirect_target_and_no_proxy(monkeypatch):
    other = ScriptedNode(Respond(200, b"{}"))
    node = ScriptedNode(lambda _: Respond(307, headers={"Location": other.url}))
    async with serve_nodes(node, other):
        monkeypatch.setenv("http_proxy", other.url)
        assert await asyncio.to_thread(fetch_cluster_overview, TOKEN, node.url) is None
    assert (len(node.requests), other.requests) == (1, [])
