"""Both clients behind a proxy that marks the end of a response only by closing the connection."""

import asyncio
import http.client
import socket
import ssl
import threading
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import partial

import pytest

import kvstore
from kvstore.tls.authority import Authority
from tests.support.cluster_harness import ClusterHarness

VALUE = b"1000000"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with ClusterHarness(tmp_path_factory.mktemp("node"), 1, replicas=1) as cluster:
        with kvstore.connect(cluster.endpoints, timeout=60) as client:
            client.put("limit", VALUE, content_type="application/json")
        yield cluster


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("certs"))


@contextmanager
def closing_proxy(node, authority, ending, dropped_headers, kept_bytes):
    """Yield the URL of a proxy that sends only the first `kept_bytes` of its first value, and all of later ones."""
    issued = authority.node("proxy")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(issued.cert, issued.key)
    wrap = nullcontext if ending == "tcp" else partial(context.wrap_socket, server_side=True)
    limits = [kept_bytes]

    def respond(client):
        with closing(http.client.HTTPConnection(node.http_address("n1"))) as upstream:
            upstream.request("GET", client.recv(65_536).split()[1].decode())
            response = upstream.getresponse()
            body = response.read()
        lines = [f"{name}: {value}" for name, value in response.getheaders() if name not in dropped_headers]
        head = "\r\n".join([f"HTTP/1.1 {response.status} -", *lines, "Connection: close", "", ""])
        client.sendall(head.encode() + (body[: limits.pop()] if limits and body == VALUE else body))
        if ending == "tls alert":
            client.unwrap()

    def serve():
        with suppress(OSError):
            while client := listener.accept()[0]:
                with suppress(OSError, IndexError), client, wrap(client) as connection:
                    respond(connection)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        try:
            yield f"{'http' if ending == 'tcp' else 'https'}://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            listener.shutdown(socket.SHUT_RDWR)


@pytest.fixture(params=["sync", "async"])
def get(request, authority):
    def options(url, timeout):
        return {"timeout": timeout} | ({"ca": authority.cert} if url.startswith("https") else {})

    def get_sync(url, timeout=60):
        with kvstore.connect(url, **options(url, timeout)) as client:
            return client.get("limit").value

    async def get_async(url, timeout):
        async with kvstore.connect(url, **options(url, timeout)) as client:
            return (await client.get("limit")).value

    return get_sync if request.param == "sync" else lambda url, timeout=60: asyncio.run(get_async(url, timeout))


@pytest.mark.quick_on("sync")
@pytest.mark.parametrize("kept_bytes", [0, 3])
@pytest.mark.parametrize("ending", ["tcp", "tls alert", "tls without alert"])
def test_truncated_value_is_read_again(node, authority, get, ending, kept_bytes):
    with closing_proxy(node, authority, ending, {"Content-Length"}, kept_bytes) as url:
        assert get(url) == VALUE


def test_value_without_length_headers_counts_only_after_the_tls_closure_alert(node, authority, get):
    lengths = {"Content-Length", "KV-Value-Length"}
    with closing_proxy(node, authority, "tls alert", lengths, len(VALUE)) as url:
        assert get(url) == VALUE
    with closing_proxy(node, authority, "tls without alert", lengths, 3) as url, pytest.raises(kvstore.ReadFailed):
        get(url, timeout=1)
