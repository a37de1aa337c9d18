"""SIGHUP never stops a node. It makes the node reload its certificates and reopen its audit log."""

import os
import signal
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.tls.authority import Authority
from tests.support.cluster_harness import ClusterHarness, clean_environment, kvstore_command, wait_until
from tests.support.http_client import Client
from tests.support.tiers import extended
from tests.support.tls_cluster import dial, enable_tls, wait_for_log

REJECTED = "cannot load the new certificates"


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "certs")


@pytest.fixture
def node(tmp_path: Path, ca: Authority) -> Iterator[ClusterHarness]:
    with enable_tls(ClusterHarness(tmp_path, 1, flags=["--audit-log", str(tmp_path / "audit")]), ca) as cluster:
        yield cluster
        assert cluster.terminate("n1") == 0
        assert "Traceback" not in cluster.log("n1")


def hang_up(node: ClusterHarness) -> None:
    os.kill(node.pid("n1"), signal.SIGHUP)


def put(node: ClusterHarness, key: str) -> None:
    with closing(Client(node.http_address("n1"), node.tls)) as client:
        assert client.put(key, b"value").status == 200


def served_certificate(node: ClusterHarness) -> bytes | None:
    with dial(node.http_address("n1"), node.tls) as connection:
        assert isinstance(connection, ssl.SSLSocket)
        return connection.getpeercert(binary_form=True)


@pytest.mark.extended
def test_broken_certificates_are_reported_at_each_signal_and_renewed_ones_are_loaded(
    node: ClusterHarness, ca: Authority
) -> None:
    before = served_certificate(node)
    file = ca.folder / "n1.pem"
    whole = file.read_bytes()
    file.write_bytes(whole[: len(whole) // 2])
    wait_for_log(node, "n1", REJECTED, times=2)  # Each port reports it once by itself.
    hang_up(node)
    wait_for_log(node, "n1", REJECTED, times=4)
    assert served_certificate(node) == before

    file.write_bytes(whole)
    renewed = ssl.PEM_cert_to_DER_cert(ca.node("n1").cert.read_text())
    assert renewed != before
    hang_up(node)
    wait_until(lambda: served_certificate(node) == renewed, "the renewed certificate")


@pytest.mark.extended
def test_audit_log_is_reopened_without_a_request_and_kept_if_that_fails(node: ClusterHarness, tmp_path: Path) -> None:
    path = tmp_path / "audit"
    put(node, "first")
    rotated = path.rename(tmp_path / "audit.1")
    path.mkdir()
    hang_up(node)
    wait_for_log(node, "n1", "cannot reopen the audit log")
    put(node, "second")
    wait_until(lambda: '"second"' in rotated.read_text(), "the entry in the old file")

    path.rmdir()
    hang_up(node)
    wait_until(path.exists, "a new audit log")
    put(node, "third")
    wait_until(lambda: '"third"' in path.read_text(), "the entry in the new file")
    assert [len(file.read_text().splitlines()) for file in (rotated, path)] == [2, 1]


def ignores_sighup(pid: int) -> bool:
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return bool(int(fields["SigIgn"], 16) >> (signal.SIGHUP - 1) & 1)


@pytest.mark.parametrize("launcher", [(), extended(("nohup",))], ids=["plain", "nohup"])
def test_node_without_such_files_survives_signals_from_its_start_to_its_exit(
    tmp_path: Path, launcher: tuple[str, ...]
) -> None:
    with closing(ClusterHarness(tmp_path, 1)) as node, (tmp_path / "n1.log").open("wb") as log:
        command = [*launcher, *kvstore_command("serve", *node._arguments("n1"))]
        process = subprocess.Popen(command, env=clean_environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

        def signal_and_find(words: str) -> bool:
            assert process.poll() is None, node.log("n1")
            process.send_signal(signal.SIGHUP)
            return words in node.log("n1")

        def signal_and_poll() -> bool:
            process.send_signal(signal.SIGHUP)
            return process.poll() is not None

        try:
            wait_until(lambda: ignores_sighup(process.pid), "the interpreter to start", interval_s=0.001)
            wait_until(lambda: signal_and_find('"serving"'), "the node to serve", interval_s=0.001)
            wait_until(lambda: signal_and_find("received SIGHUP"), "the node to handle a signal")
            process.terminate()
            wait_until(signal_and_poll, "the node to exit", interval_s=0.001)
        finally:
            process.kill()
            process.wait()
        assert process.returncode == 0
        assert "Traceback" not in node.log("n1")
