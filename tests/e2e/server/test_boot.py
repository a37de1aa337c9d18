"""Tests that slow or late DNS, or a clock that is behind at boot, only delays a node's start."""

import subprocess
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from kvstore.tls import authority as authority_module
from kvstore.tls.authority import Authority
from tests.support.cluster_harness import ClusterHarness, clean_environment, kvstore_command, wait_until
from tests.support.requirements import require_program

RESOLVER = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
int getaddrinfo(const char *name, const char *port, const struct addrinfo *hints, struct addrinfo **found) {
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    if (name && strstr(name, ".test")) {
        if (access(getenv("RECORDS_EXIST"), F_OK) != 0) return EAI_NONAME;
        usleep(2600000);
        name = "127.0.0.1";
    }
    return real(name, port, hints, found);
}
"""
"""The C source of a fake DNS resolver, which the nodes load with LD_PRELOAD.

Names under .test do not resolve until the file in RECORDS_EXIST exists. After that, each lookup takes longer than a
node's timeouts for checking a caller's address and for fetching the members from a seed.
"""


class NamedCluster(ClusterHarness):
    """A cluster whose peer addresses are host names that only the fake resolver knows."""

    def peer_address(self, name: str) -> str:
        return super().peer_address(name).replace("127.0.0.1", f"{name}.test")

    def spawn(self, name: str) -> None:
        """Start a new process, because a forked one cannot preload a library."""
        with self._log(name).open("ab") as log:
            command = kvstore_command("serve", *self._arguments(name))
            environment = clean_environment(**self.environment)
            self._processes[name] = subprocess.Popen(command, env=environment, stdout=log, stderr=log)


@pytest.fixture
def named(tmp_path: Path) -> Iterator[NamedCluster]:
    require_program("cc")
    library = str(tmp_path / "resolver.so")
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=RESOLVER, text=True, check=True)
    (tmp_path / "secret").write_text("the secret of this test")
    environment = {"LD_PRELOAD": library, "RECORDS_EXIST": str(tmp_path / "records")}
    flags = [f"--cluster-secret-file={tmp_path}/secret", "--allow-insecure"]
    with closing(NamedCluster(tmp_path, flags=flags, environment=environment)) as cluster:
        yield cluster


@pytest.mark.extended
def test_a_cluster_forms_when_its_names_appear_late_and_resolve_slowly(named: NamedCluster, tmp_path: Path) -> None:
    for name in named.names:
        named.spawn(name)
    wait_until(
        lambda: all(f"{name}.test in --peer does not resolve" in named.log(name) for name in named.names),
        "every node to log that its name does not resolve",
    )
    assert named.terminate("n3") == 0

    (tmp_path / "records").touch()
    named.spawn("n3")
    named.wait_ready()


def test_a_node_waits_until_its_certificate_is_valid(tmp_path: Path) -> None:
    ca = Authority(tmp_path / "certs")
    both = tmp_path / "certificate-and-key.pem"

    def install_certificate(valid_in: timedelta) -> None:
        issued = ca.node("n1", since=datetime.now(UTC) + authority_module._BACKDATED + valid_in)
        (new := tmp_path / "new.pem").write_bytes(issued.cert.read_bytes() + issued.key.read_bytes())
        new.replace(both)

    install_certificate(timedelta(days=1))
    flags = [f"--tls-cert={both}", f"--peer-tls-ca={ca.cert}", "--allow-plaintext"]
    with closing(ClusterHarness(tmp_path, 1, replicas=1, flags=flags)) as cluster:
        cluster.spawn("n1")
        wait_until(lambda: "is not yet valid" in cluster.log("n1"), "the node to log the invalid certificate")
        assert cluster.unready_reason("n1") is not None

        install_certificate(timedelta(seconds=2))
        cluster.wait_ready()
