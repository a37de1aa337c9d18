"""nginx and HAProxy at the site of the node n1, while n2 and n3 are near, distant or cut off."""

import json
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvstore.tls.authority import Authority
from tests.e2e.deploy.production_guide import ADDRESSES
from tests.e2e.deploy.proxies import running_proxy
from tests.support.cluster_harness import wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import Client, HttpResponse, until_ok
from tests.support.relay import Relay
from tests.support.tls_cluster import client_context

pytestmark = pytest.mark.cluster
ROOT_TOKEN = "the-root-token-of-this-test"
WEAK = "/v1/kv/key?consistency=weak"
STRONG = "/v1/kv/key?timeout=500ms"


@dataclass
class Site:
    """A cluster with TLS and tokens, whose nodes n2 and n3 the proxy reaches through relays."""

    cluster: ProxiedCluster
    authority: Authority
    relays: list[Relay]
    directory: Path
    token: str = ROOT_TOKEN

    @contextmanager
    def proxy(self, name: str, changes: Mapping[str, str] = {}) -> Iterator[str]:
        """Run a proxy, and yield its address."""
        nodes = [self.cluster.http_address("n1"), *(relay.address.removeprefix("http://") for relay in self.relays)]
        addresses = {f"{example}:7001": node for example, node in zip(ADDRESSES, nodes, strict=True)}
        with running_proxy(name, {**addresses, **changes}, self.authority, self.directory) as port:
            yield f"127.0.0.1:{port}"

    def call(self, address: str, method: str, path: str, body: bytes = b"{}") -> HttpResponse:
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        with closing(Client(address, self.cluster.tls)) as client:
            return client.call(method, path, body, headers)

    def weak_write(self, address: str) -> str:
        """Make a weak write that must succeed, and return the name of its coordinator."""
        response = self.call(address, "PUT", WEAK)
        assert response.status == 200, response
        return response.receipt["coordinator"]

    def block_far_nodes(self) -> None:
        """Make n2 and n3 hang for the proxy."""
        for relay in self.relays:
            relay.is_open.clear()

    def is_down(self, *servers: str) -> bool:
        """Return True if HAProxy's last report about each of these servers says that it is down."""
        log = (self.directory / "log").read_text()
        return all(log.rfind(f"Server {server} is DOWN") > log.rfind(f"Server {server} is UP") for server in servers)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    (tmp_path / "root.token").write_text(ROOT_TOKEN)
    authority = Authority(tmp_path / "certs")
    issued = {name: authority.node(name) for name in ("n1", "n2", "n3")}
    # The peer proxies must read the frames, so only the client ports use TLS.
    cluster = ProxiedCluster(
        tmp_path,
        flags=[f"--root-token-file={tmp_path}/root.token", "--allow-plaintext"],
        node_flags={name: [f"--tls-cert={node.cert}", f"--tls-key={node.key}"] for name, node in issued.items()},
    )
    cluster.node_environment = {"n1": {"KVSTORE_TEST_CLOCK": str(tmp_path / "n1.clock")}}
    cluster.tls = client_context(authority.cert)
    with cluster, ExitStack() as stack:
        relays = [stack.enter_context(Relay(cluster.http_address(name))) for name in ("n2", "n3")]
        site = Site(cluster, authority, relays, tmp_path)
        wanted = json.dumps({"name": "app", "allow": ["read", "write"], "offline": "24h"}).encode()
        site.token = site.call(cluster.http_address("n1"), "POST", "/v1/tokens", wanted).json()["token"]
        for name in cluster.names:
            until_ok(lambda name=name: site.call(cluster.http_address(name), "PUT", WEAK))
        yield site


@pytest.mark.parametrize("name", ["haproxy", "nginx"])
def test_proxy_uses_the_local_node_while_it_is_up_and_then_a_distant_one(site: Site, name: str) -> None:
    for relay in site.relays:
        relay.delay_s = 0.6  # A relay cannot delay the TCP handshake, so this stands for two round trips of 300 ms.
    with site.proxy(name) as proxy:
        for number in range(6):
            value = str(number).encode()
            assert site.call(proxy, "PUT", WEAK, value).receipt["coordinator"] == "n1"
            assert site.call(proxy, "GET", WEAK, b"").body == value

        site.cluster.kill("n1")
        site.cluster.wait_ready("n2", "n3")
        if name == "nginx":
            assert site.call(proxy, "PUT", WEAK).status == 502
        assert {site.weak_write(proxy) for _ in range(2)} == ({"n2"} if name == "haproxy" else {"n2", "n3"})
        assert not site.is_down("nodes/n2")


def test_haproxy_keeps_weak_requests_at_its_cut_off_node_even_after_a_restart(site: Site) -> None:
    site.cluster.cut(["n1"], ["n2", "n3"])
    wait_until(lambda: site.cluster.unready_reason("n1"), "n1 to be unready")
    site.cluster.wait_ready("n2", "n3")  # A node that has just started is unready while it misses a peer.
    with site.proxy("haproxy") as proxy:
        wait_until(lambda: site.is_down("nodes/n1"), "HAProxy to find n1 unready")
        assert {site.weak_write(proxy) for _ in range(12)} == {"n1"}
        assert site.call(proxy, "GET", "/v1/cluster", b"").json()["node"] == "n2"

        site.cluster.kill("n1")
        wait_until(lambda: site.is_down("weak/n1"), "HAProxy to find n1 down")
        site.cluster.spawn("n1")
        wait_until(lambda: not site.is_down("weak/n1"), "n1 to pass the weak check")
        assert {site.weak_write(proxy) for _ in range(12)} == {"n1"}


def test_haproxy_fails_no_weak_request_while_its_last_node_loses_and_regains_the_quorum(site: Site) -> None:
    site.block_far_nodes()
    with site.proxy("haproxy") as proxy:
        wait_until(lambda: site.is_down("nodes/n2", "nodes/n3", "weak/n2", "weak/n3"), "HAProxy to use only n1")
        site.cluster.cut(["n1"], ["n2", "n3"])
        wait_until(lambda: site.weak_write(proxy) and site.is_down("nodes/n1"), "n1 to be unready", interval_s=0)
        assert site.call(proxy, "PUT", STRONG).code, "the node must respond, and not the proxy"
        assert site.weak_write(proxy) == "n1"

        site.cluster.heal()
        wait_until(lambda: site.weak_write(proxy) and not site.is_down("nodes/n1"), "n1 to be ready", interval_s=0)
        until_ok(lambda: site.call(proxy, "PUT", STRONG))


def test_haproxy_uses_ready_nodes_that_do_not_know_the_weak_check(site: Site) -> None:
    with site.proxy("haproxy", {"GET /readyz/weak": "GET /readyz/unknown-to-this-release"}) as proxy:
        wait_until(lambda: site.is_down("weak/n1", "weak/n2", "weak/n3"), "the weak checks to fail")

        assert {site.weak_write(proxy) for _ in range(12)} == {"n1"}


def test_nginx_keeps_using_a_node_that_rejects_strong_requests(site: Site) -> None:
    site.cluster.cut(["n1"], ["n2", "n3"])
    wait_until(lambda: site.cluster.unready_reason("n1"), "n1 to be unready")
    with site.proxy("nginx") as proxy:
        for _ in range(3):
            response = site.call(proxy, "PUT", STRONG)
            assert (response.status, bool(response.code)) == (503, True)
            assert site.weak_write(proxy) == "n1"


def test_only_haproxy_leaves_a_local_node_whose_clock_is_wrong(site: Site) -> None:
    (site.directory / "offset").write_text("3600000")
    (site.directory / "offset").replace(site.directory / "n1.clock")
    wait_until(lambda: "clock" in (site.cluster.unready_reason("n1") or ""), "n1 to find its clock wrong")
    with site.proxy("nginx") as proxy:
        for path in (WEAK, STRONG, WEAK):
            response = site.call(proxy, "PUT", path)
            assert (response.status, "clock" in response.json()["detail"]) == (503, True)
    with site.proxy("haproxy") as proxy:
        wait_until(lambda: site.is_down("nodes/n1", "weak/n1"), "HAProxy to find n1 unready")
        assert site.weak_write(proxy) != "n1"
        until_ok(lambda: site.call(proxy, "PUT", STRONG))
