"""The client and the command line at a node that asks for everything: TLS, a client's certificate, a token."""

from __future__ import annotations

import os
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.backends.cluster.transport import blocking
from kvstore.cli.common.errors import ExitCode
from kvstore.tls.authority import Authority
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until

ROOT = "the-root-token-of-these-tests"
NEVER_S = 3_600
"""A timeout that no test outlasts: what ends has not waited for it."""


@dataclass
class Closed:
    url: str
    authority: Authority
    stranger: Authority
    files: dict[str, Any]
    """Of a client that is let in."""

    def connect(self, endpoints: str = "", **otherwise: Any) -> kvstore.Client:
        return kvstore.connect(endpoints or self.url, timeout=NEVER_S, **{"token": ROOT, **self.files, **otherwise})


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Closed]:
    """It is waited for as a container's health check does it: with nothing but the node's own variables."""
    folder = tmp_path_factory.mktemp("closed")
    authority = Authority(folder / "ours")
    stranger = Authority(folder / "theirs")
    own = authority.node("n1")
    app = authority.client("app")
    (root := folder / "root.token").write_text(ROOT)
    settings = {"TLS_CERT": own.cert, "TLS_KEY": own.key, "TLS_CLIENT_CA": authority.cert, "ROOT_TOKEN_FILE": root}
    environment = {f"KVSTORE_{name}": str(value) for name, value in {**settings, "HEALTH_ACCESS": "closed"}.items()}
    nodes = ClusterHarness(folder, 1, replicas=1, environment=environment)
    try:
        nodes.spawn("n1")
        wait_until(lambda: Cli(nodes.endpoints, environment)("health").code == 0, "n1 to be healthy")
        files = {"ca": authority.cert, "cert": app.cert, "key": app.key}
        yield Closed(f"https://{nodes.http_address('n1')}", authority, stranger, files)
    finally:
        nodes.close()


def test_what_is_wrong_with_tls_is_named_at_once_and_nothing_is_applied(node: Closed) -> None:
    foreign = node.stranger.client("app")
    wrong: dict[str, dict[str, Any]] = {
        "server's certificate is not trusted.*--ca": {"ca": node.stranger.cert},
        "for another host name": {"endpoints": node.url.replace("127.0.0.1", "[::ffff:127.0.0.1]")},
        "requires a client certificate.*--cert": {"cert": "", "key": ""},
        "client certificate is signed by a CA.*not trust": {
            "cert": foreign.cert,
            "key": foreign.key,
        },
        "https://": {"endpoints": node.url.replace("https", "http")},
    }
    for told, otherwise in wrong.items():
        with node.connect(**otherwise) as client, pytest.raises(kvstore.NoNodeReachable, match=told):
            client.put("k", "v")


def test_the_next_endpoint_is_tried_though_its_health_pages_are_closed(node: Closed) -> None:
    both = f"{node.url.replace('https', 'http')},{node.url}"
    with node.connect(both) as client:
        client.put("k", "v")
    with node.connect(both, token="wrong") as client, pytest.raises(kvstore.NotAllowed):
        client.put("k", "v")


@pytest.mark.parametrize("wait_s", [0, 30], ids=["finished by the event loop", "finished by the calling thread"])
def test_a_call_starts_on_the_calling_thread(node: Closed, monkeypatch: pytest.MonkeyPatch, wait_s: float) -> None:
    monkeypatch.setattr(blocking, "SLOW_S", wait_s)
    monkeypatch.setattr(blocking, "CONNECT_S", 30)
    value = os.urandom(1 << 20)
    with node.connect() as client:
        client.get("large")
        client.put("large", value)
        assert client.get("large").value == value
        assert client._async._store._nodes.blocking._idle


def test_a_running_client_takes_up_its_renewed_certificate(node: Closed) -> None:
    old = node.authority.client("renewed", days=1, since=datetime.now(UTC) - timedelta(days=2))
    with node.connect(cert=old.cert, key=old.key) as client:
        with pytest.raises(kvstore.NoNodeReachable, match="client certificate has expired"):
            client.put("k", "v")
        node.authority.client("renewed")
        client.put("k", "v")


def test_commands_take_the_files_before_and_behind_their_name_and_from_variables(node: Closed) -> None:
    ca, cert, key = (f"--{name}={file}" for name, file in node.files.items())
    cli = Cli([node.url.removeprefix("https://")], {"KVSTORE_TOKEN": ROOT})
    assert cli(ca, "put", "k", "v", cert, key).code == 0
    assert cli("status", cert, key, KVSTORE_CA=str(node.files["ca"])).json()["members"][0]["ready"] == "yes"
    assert cli("health", ca, cert, key, KVSTORE_TOKEN="").code == ExitCode.NOT_ALLOWED
    secret = node.files["key"].read_text()
    refused = cli("get", "k", ca, cert, KVSTORE_KEY=secret)
    assert (refused.code, secret.splitlines()[1][:20] in refused.err) == (ExitCode.USAGE, False)


def test_a_watch_is_served_over_tls(node: Closed) -> None:
    with node.connect() as client, client.watch("watched", values=True) as watch:
        client.put("watched", bytes(500_000))
        assert next(watch).value == bytes(500_000)
    with node.connect(token="wrong") as client, pytest.raises(kvstore.NotAllowed):
        client.watch()


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
def test_an_authority_without_key_usage_is_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def as_in_python_3_13(**options: Any) -> ssl.SSLContext:
        context = create_default_context(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    create_default_context = ssl.create_default_context
    monkeypatch.setattr(ssl, "create_default_context", as_in_python_3_13)
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ours -days 3650 -keyout ca-key.pem -out ca.pem"
    subprocess.run(command.split(), cwd=tmp_path, capture_output=True, check=True)
    own = Authority(tmp_path).node("n1")
    environment = {"KVSTORE_TLS_CERT": str(own.cert), "KVSTORE_TLS_KEY": str(own.key)}
    nodes = ClusterHarness(tmp_path, 1, replicas=1, environment=environment)
    try:
        nodes.spawn("n1")
        wait_until(lambda: Cli(nodes.endpoints, environment)("health").code == 0, "n1 to be healthy")
        with kvstore.connect(f"https://{nodes.http_address('n1')}", ca=tmp_path / "ca.pem") as client:
            client.put("k", "v")
            assert client.get("k").text == "v"
    finally:
        nodes.close()
