"""Weak requests through the Python client and HAProxy, at a cut-off site with the nodes n1 and n4."""

import re
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

import kvstore
from kvstore.tls.authority import Authority
from tests.e2e.deploy.production_guide import ADDRESSES
from tests.e2e.deploy.proxies import running_proxy
from tests.support.cluster_harness import wait_until
from tests.support.deployment_files import DEPLOY
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import Client, HttpResponse, NoResponse
from tests.support.relay import Relay
from tests.support.tls_cluster import client_context

pytestmark = [pytest.mark.cluster, pytest.mark.extended]
ROOT_TOKEN = "the-root-token-of-this-test"
HERE, THERE = ("n1", "n4"), ("n2", "n3")


def check_own_writes(client: kvstore.Client, prefix: str) -> None:
    keys = [f"{prefix}{number}" for number in range(10)]
    for key in keys:
        client.put(key, "1")
        client.incr(f"count/{key}", consistency="weak")
        client.append(f"log/{key}", "a", consistency="weak")
        assert [client.get(start + key).value for start in ("", "count/", "log/")] == [b"1", b"1", b"a"]
    assert [entry.key for entry in client.list(prefix)] == keys


@pytest.mark.alone  # HAProxy moves a client to the other node if one health check takes 500 ms.
def test_clients_with_offline_tokens_see_their_weak_writes_also_after_restarts(tmp_path: Path) -> None:
    (tmp_path / "root.token").write_text(ROOT_TOKEN)
    authority = Authority(tmp_path / "certs")
    issued = {name: authority.node(name) for name in (*HERE, *THERE)}
    cluster = ProxiedCluster(
        tmp_path,
        4,
        zones="abca",
        flags=[f"--root-token-file={tmp_path}/root.token", "--allow-plaintext"],
        node_flags={name: [f"--tls-cert={node.cert}", f"--tls-key={node.key}"] for name, node in issued.items()},
    )
    cluster.tls = client_context(authority.cert)
    with cluster, ExitStack() as stack:

        def call(name: str, method: str, path: str, token: str, body: bytes = b"") -> HttpResponse:
            headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
            with closing(Client(cluster.http_address(name), cluster.tls)) as client:
                return client.call(method, path, body, headers)

        def serves(name: str) -> bool:
            with suppress(NoResponse):
                return call(name, "GET", "/v1/kv?consistency=weak", token).status == 200
            return False

        def count_in_log(state: str) -> int:
            return len(re.findall(rf"Server weak/n[14] {state}", (tmp_path / "log").read_text()))

        wanted = b'{"name": "app", "allow": ["read", "write"], "offline": "24h"}'
        token = call("n1", "POST", "/v1/tokens", ROOT_TOKEN, wanted).json()["token"]
        wait_until(lambda: all(map(serves, HERE)), "the nodes to know the token")
        relays = [stack.enter_context(Relay(cluster.http_address(name), 0.05)) for name in THERE]
        far = [relay.address.removeprefix("http://") for relay in relays]
        near = list(map(cluster.http_address, HERE))
        changes = {f"{example}:7001": node for example, node in zip(ADDRESSES, [near[0], *far], strict=True)}
        lines = re.findall(r"^ +[^# ].*n1.*$", (DEPLOY / "proxies/haproxy.cfg").read_text(), re.MULTILINE)
        for line in sorted(lines, key=len, reverse=True):
            copies = (line.replace("n1", name).replace("10.0.0.1:7001", cluster.http_address(name)) for name in HERE)
            changes[line] = "\n".join(copies)
        port = stack.enter_context(running_proxy("haproxy", changes, authority, tmp_path))

        def check_clients(phase: str) -> None:
            for name, addresses in {"direct": [*near, *far], "proxy": [f"127.0.0.1:{port}"]}.items():
                endpoints = [f"https://{address}" for address in addresses]
                with kvstore.connect(endpoints, token=token, ca=authority.cert, consistency="weak") as client:
                    check_own_writes(client, f"{phase}/{name}/")

        cluster.cut(HERE, THERE)
        for relay in relays:
            relay.is_open.clear()
        check_clients("cut")
        cluster.kill(*HERE)
        wait_until(lambda: count_in_log("is DOWN") >= 2, "HAProxy to find the nodes down")
        for name in HERE:
            cluster.spawn(name)
        wait_until(lambda: all(map(serves, HERE)) and count_in_log("is UP") >= 2, "the nodes to serve weak requests")
        check_clients("restarted")
