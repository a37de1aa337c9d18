"""The client and the command line with a node that requires TLS, a client certificate and a token."""

import os
import ssl
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.cli.common.errors import ExitCode
from kvstore.tls.authority import Authority
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.requirements import require_program

ROOT_TOKEN = "the-root-token-of-these-tests"
LONG_TIMEOUT_S = 3_600
"""A timeout that is longer than any test, so a call that returns has not waited for the timeout."""


@dataclass
class SecuredNode:
    """A running node that requires TLS, a client certificate and a token."""

    url: str
    authority: Authority
    other_authority: Authority
    files: dict[str, Any]
    """The `ca`, `cert` and `key` options of a client that the node accepts."""

    def connect(self, endpoints: str = "", **overrides: Any) -> kvstore.Client:
        return kvstore.connect(
            endpoints or self.url, timeout=LONG_TIMEOUT_S, **{"token": ROOT_TOKEN, **self.files, **overrides}
        )


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredNode]:
    """Start the node and wait for it as a container health check does, with only the node's own environment."""
    directory = tmp_path_factory.mktemp("closed")
    authority = Authority(directory / "ours")
    other_authority = Authority(directory / "theirs")
    certificate = authority.node("n1")
    app = authority.client("app")
    (root := directory / "root.token").write_text(ROOT_TOKEN)
    settings = {
        "TLS_CERT": certificate.cert,
        "TLS_KEY": certificate.key,
        "TLS_CLIENT_CA": authority.cert,
        "ROOT_TOKEN_FILE": root,
    }
    environment = {f"KVSTORE_{name}": str(value) for name, value in {**settings, "HEALTH_ACCESS": "closed"}.items()}
    nodes = ClusterHarness(directory, 1, replicas=1, environment=environment)
    try:
        nodes.spawn("n1")
        wait_until(lambda: Cli(nodes.endpoints, environment)("health").code == 0, "n1 to be healthy")
        files = {"ca": authority.cert, "cert": app.cert, "key": app.key}
        yield SecuredNode(f"https://{nodes.http_address('n1')}", authority, other_authority, files)
    finally:
        nodes.close()


def test_tls_error_is_explained_without_waiting_for_the_timeout(node: SecuredNode) -> None:
    foreign = node.other_authority.client("app")
    wrong: dict[str, dict[str, Any]] = {
        "server's certificate is not trusted.*--ca": {"ca": node.other_authority.cert},
        "for another host name": {"endpoints": node.url.replace("127.0.0.1", "[::ffff:127.0.0.1]")},
        "requires a client certificate.*--cert": {"cert": "", "key": ""},
        "client certificate is signed by a CA.*not trust": {
            "cert": foreign.cert,
            "key": foreign.key,
        },
        "https://": {"endpoints": node.url.replace("https", "http")},
    }
    for message, overrides in wrong.items():
        with node.connect(**overrides) as client, pytest.raises(kvstore.NoNodeReachable, match=message):
            client.put("k", "v")


def test_next_endpoint_is_tried_although_its_health_routes_require_a_token(node: SecuredNode) -> None:
    both = f"{node.url.replace('https', 'http')},{node.url}"
    with node.connect(both) as client:
        client.put("k", "v")
    with node.connect(both, token="wrong") as client, pytest.raises(kvstore.NotAllowed):
        client.put("k", "v")


def test_large_value_spans_many_tls_records(node: SecuredNode) -> None:
    value = os.urandom(1 << 20)
    with node.connect() as client:
        client.put("large", value)
        assert client.get("large").value == value


PATCHED_LATE = """
import resource, sys, kvstore
client = kvstore.connect(sys.argv[1], timeout=60)
client.put("late/n", "0")
PATCH
import threading
resource.setrlimit(resource.RLIMIT_NOFILE, (400, 400))
with client.watch("late/") as watch:
    def add_one():
        with client.register(f"registered/{threading.get_ident()}", "", ttl=3600):
            client.incr("late/n")
    greenlets = [threading.Thread(target=add_one) for _ in range(300)]
    for step in (threading.Thread.start, threading.Thread.join):
        for greenlet in greenlets:
            step(greenlet)
    assert any(event.key == "late/n" for event in watch)
assert client.get("late/n").text == "300"
"""


@pytest.mark.extended
@pytest.mark.alone
@pytest.mark.parametrize(
    "patch", ["from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"]
)
def test_client_serves_many_greenlets_although_it_was_used_before_the_patch(node: SecuredNode, patch: str) -> None:
    files = {f"KVSTORE_{name.upper()}": str(path) for name, path in node.files.items()}
    command = [sys.executable, "-c", PATCHED_LATE.replace("PATCH", patch), node.url]
    subprocess.run(command, env=clean_environment(KVSTORE_TOKEN=ROOT_TOKEN, **files), check=True)


def test_running_client_reloads_its_renewed_certificate(node: SecuredNode) -> None:
    old = node.authority.client("renewed", days=1, since=datetime.now(UTC) - timedelta(days=2))
    with node.connect(cert=old.cert, key=old.key) as client:
        with pytest.raises(kvstore.NoNodeReachable, match="client certificate has expired"):
            client.put("k", "v")
        node.authority.client("renewed")
        client.put("k", "v")


def test_tls_options_work_before_and_after_the_subcommand_and_from_the_environment(node: SecuredNode) -> None:
    ca, cert, key = (f"--{name}={file}" for name, file in node.files.items())
    cli = Cli([node.url.removeprefix("https://")], {"KVSTORE_TOKEN": ROOT_TOKEN})
    assert cli(ca, "put", "k", "v", cert, key).code == 0
    assert cli("status", cert, key, KVSTORE_CA=str(node.files["ca"])).json()["members"][0]["ready"] == "yes"
    assert cli("health", ca, cert, key, KVSTORE_TOKEN="").code == ExitCode.NOT_ALLOWED
    secret = node.files["key"].read_text()
    rejected = cli("get", "k", ca, cert, KVSTORE_KEY=secret)
    assert (rejected.code, secret.splitlines()[1][:20] in rejected.err) == (ExitCode.USAGE, False)


def test_watch_works_over_tls(node: SecuredNode) -> None:
    with node.connect() as client, client.watch("watched", values=True) as watch:
        client.put("watched", bytes(500_000))
        assert next(watch).value == bytes(500_000)
    with node.connect(token="wrong") as client, pytest.raises(kvstore.NotAllowed):
        client.watch()


@pytest.mark.extended
def test_ca_certificate_without_key_usage_is_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require_program("openssl")

    def as_in_python_3_13(**options: Any) -> ssl.SSLContext:
        context = create_default_context(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    create_default_context = ssl.create_default_context
    monkeypatch.setattr(ssl, "create_default_context", as_in_python_3_13)
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ours -days 3650 -keyout ca-key.pem -out ca.pem"
    subprocess.run(command.split(), cwd=tmp_path, capture_output=True, check=True)
    certificate = Authority(tmp_path).node("n1")
    environment = {"KVSTORE_TLS_CERT": str(certificate.cert), "KVSTORE_TLS_KEY": str(certificate.key)}
    nodes = ClusterHarness(tmp_path, 1, replicas=1, environment=environment)
    try:
        nodes.spawn("n1")
        wait_until(lambda: Cli(nodes.endpoints, environment)("health").code == 0, "n1 to be healthy")
        with kvstore.connect(f"https://{nodes.http_address('n1')}", ca=tmp_path / "ca.pem") as client:
            client.put("k", "v")
            assert client.get("k").text == "v"
    finally:
        nodes.close()
