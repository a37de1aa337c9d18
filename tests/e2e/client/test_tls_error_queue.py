"""A failed write on one TLS connection must not break the other connections of the same thread."""

import asyncio
import os
import socket
from collections.abc import Iterator
from contextlib import closing

import pytest
import uvloop

import kvstore
from kvstore.api.bodies.shared_calls import Call
from kvstore.backends.credentials import Credentials
from kvstore.backends.tls_error_queue import clear_error_queue
from kvstore.loadtest.plain_http import ConnectionPool
from kvstore.tls.authority import Authority
from tests.support.cluster_harness import ClusterHarness
from tests.support.relay import Relay
from tests.support.tls_cluster import dial, enable_tls

pytestmark = pytest.mark.cluster
VALUE = os.urandom(1 << 20)
"""A value so large that the client has to wait for the rest of a TLS record."""


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("certs"))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory, ca: Authority) -> Iterator[ClusterHarness]:
    with enable_tls(ClusterHarness(tmp_path_factory.mktemp("node"), 1, replicas=1), ca) as cluster:
        yield cluster


@pytest.fixture
def relay(node: ClusterHarness) -> Iterator[Relay]:
    with Relay(f"https://{node.http_address('n1')}") as relay:
        yield relay
    clear_error_queue()


def break_sending(connection: socket.socket) -> None:
    socket.socket.shutdown(connection, socket.SHUT_WR)  # SSLSocket.shutdown() would also turn TLS off.


def fail_a_write(node: ClusterHarness) -> None:
    """Write to a broken TLS connection, as another library of the application might."""
    with dial(node.http_address("n1"), node.tls) as connection:
        break_sending(connection)
        with pytest.raises(BrokenPipeError):
            connection.send(b"x")


def test_sync_client_keeps_its_connection(node: ClusterHarness, ca: Authority, relay: Relay) -> None:
    with kvstore.connect(relay.address, ca=ca.cert, routing=False) as client:
        client.put("k", VALUE)
        opened = len(relay.connections)
        fail_a_write(node)
        assert client.get("k").value == VALUE
    assert len(relay.connections) == opened


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_async_client_keeps_its_connection(node: ClusterHarness, ca: Authority, relay: Relay, run) -> None:
    async def check() -> None:
        async with kvstore.connect(relay.address, ca=ca.cert, routing=False) as client:
            await client.put("k", VALUE)
            await client.get("k")
            opened = len(relay.connections)
            fail_a_write(node)
            assert (await client.get("k")).value == VALUE
        assert len(relay.connections) == opened

    run(check())


def test_load_test_counts_no_failure_for_a_healthy_node(node: ClusterHarness, ca: Authority, relay: Relay) -> None:
    call = Call("GET", "/livez", {}, b"")
    relay.response_delay_s = 0.02  # Only a read that has to wait looks at the error queue.
    with (
        Relay(f"https://{node.http_address('n1')}") as broken,
        closing(ConnectionPool(Credentials(ca=str(ca.cert)))) as pool,
    ):
        assert [pool.send(address, call).status for address in (relay.address, broken.address)] == [200, 200]
        broken.is_open.clear()  # The relay holds the next byte, and so does not notice the shutdown.
        (connection,) = pool._idle[broken.address]
        os.write(connection.fileno(), b"x")
        break_sending(connection)
        assert isinstance(pool.send(broken.address, call).error, BrokenPipeError)
        assert pool.send(relay.address, call).status == 200
