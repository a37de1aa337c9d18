"""Tests of expiring values on real nodes with skewed wall clocks: n1 is 2 s behind, and n3 is 2 s ahead.

So that a busy machine cannot fail a test, a value that must still exist has a TTL of at least a minute, and tests poll
for a value that must expire.
"""

from collections.abc import Iterator
from itertools import cycle
from typing import Any

import pytest

from tests.e2e.cluster.skewed_cluster import SkewedCluster
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import (
    CREATE,
    LEVELS,
    Client,
    if_match,
    kv_path,
    until_ok,
    wait_all_alive,
)
from tests.support.tiers import quick_first

CLOCK_OFFSETS_MS = {"n1": -2_000, "n2": 0, "n3": 2_000}
TIMEOUT = "20s"


@pytest.fixture(scope="module")
def cluster3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    cluster = SkewedCluster(tmp_path_factory.mktemp("ttl"))
    for name, offset_ms in CLOCK_OFFSETS_MS.items():
        cluster.set_clock_offset(name, offset_ms)
    with cluster:
        yield cluster


def wait_expired(clients: dict[str, Client], key: str) -> list[int]:
    """Read the key through the nodes in rotation until all return 404 in a row, and return the status of every read."""
    seen: list[int] = []
    names = cycle(clients)

    def is_expired() -> bool:
        response = clients[next(names)].get(key, timeout=TIMEOUT)
        assert response.status in {200, 404}, response
        seen.append(response.status)
        return seen[-len(clients) :] == [404] * len(clients)

    wait_until(is_expired, f"{key} to expire")
    return seen


def list_entries(client: Client, prefix: str, level: str) -> list[dict[str, Any]]:
    response = client.page(prefix=prefix, consistency=level, timeout=TIMEOUT)
    assert response.status == 200, response
    keys: list[dict[str, Any]] = response.json()["keys"]
    return keys


@pytest.mark.parametrize("level", quick_first(1, LEVELS))
@pytest.mark.parametrize("name", CLOCK_OFFSETS_MS)
def test_reads_and_listings_report_the_remaining_ttl(clients: dict[str, Client], name: str, level: str) -> None:
    key = f"lasting/{level}/{name}"
    written = clients[name].put(key, b"v", consistency=level, w="3", ttl="60s", timeout=TIMEOUT)
    assert written.status == 200, written
    for reader in clients.values():
        for response in (
            reader.get(key, consistency=level, timeout=TIMEOUT),
            reader.call("HEAD", kv_path(key, consistency=level, timeout=TIMEOUT)),
            reader.call("GET", kv_path(key, consistency=level, timeout=TIMEOUT), headers={"If-None-Match": "*"}),
        ):
            assert response.status in {200, 304}, response
            assert 0.0 <= float(response.headers["kv-expires-in"]) <= 64.0
        (item,) = list_entries(reader, key, level)
        assert 0.0 <= item["expires_in"] <= 64.0


@pytest.mark.extended
@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("name", CLOCK_OFFSETS_MS)
def test_expired_value_never_reappears_through_any_node(clients: dict[str, Client], name: str, level: str) -> None:
    key = f"once/{level}/{name}"
    written = clients[name].put(key, b"v", consistency=level, w="3", ttl="3s", timeout=TIMEOUT)
    assert written.status == 200, written
    seen = wait_expired(clients, key)
    assert 200 not in seen[seen.index(404) :]
    for reader in clients.values():
        assert list_entries(reader, key, "strong") == []
        swap = reader.put(key, b"x", if_match(written.version), timeout=TIMEOUT)
        assert (swap.status, swap.json()["version"]) == (412, None)


@pytest.mark.extended
@pytest.mark.parametrize("name", CLOCK_OFFSETS_MS)
def test_create_succeeds_through_any_node_once_one_node_has_reported_the_expiry(
    clients: dict[str, Client], name: str
) -> None:
    key = f"create/{name}"
    assert clients["n2"].put(key, b"old", ttl="1s", timeout=TIMEOUT).status == 200
    wait_until(lambda: clients["n3"].get(key, timeout=TIMEOUT).status == 404, "the old value to expire")
    created = clients[name].put(key, b"new", CREATE, timeout=TIMEOUT)
    assert created.status == 200, created
    for reader in clients.values():
        response = reader.get(key, timeout=TIMEOUT)
        assert (response.status, response.body, response.version) == (200, b"new", created.version)
        assert "kv-expires-in" not in response.headers


@pytest.mark.extended
def test_expired_value_stays_expired_after_node_crashes(cluster3: ClusterHarness, clients: dict[str, Client]) -> None:
    key = "killed/short"
    lasting = "killed/long"
    assert clients["n1"].put(key, b"v", w="3", ttl="1s", timeout=TIMEOUT).status == 200
    assert clients["n1"].put(lasting, b"v", w="3", ttl="5m", timeout=TIMEOUT).status == 200
    wait_expired(clients, key)
    for name in CLOCK_OFFSETS_MS:
        cluster3.kill(name)
        cluster3.restart(name)
    for client in clients.values():
        client.close()
    wait_all_alive(clients)
    for reader in clients.values():
        assert reader.get(key, timeout=TIMEOUT).status == 404
        assert until_ok(lambda reader=reader: reader.get(lasting, timeout=TIMEOUT)).body == b"v"
        assert [item["key"] for item in list_entries(reader, "killed/", "strong")] == [lasting]
        for level in ("weak", "eventual"):
            wait_until(
                lambda reader=reader, level=level: (
                    [item["key"] for item in list_entries(reader, "killed/", level)] == [lasting]
                    and reader.get(key, consistency=level, timeout=TIMEOUT).status == 404
                ),
                "weak and eventual reads to show the expiry",
            )


def test_command_line_sets_and_shows_the_ttl(cluster3: ClusterHarness) -> None:
    cli = Cli(cluster3.endpoints)
    written = cli("put", "cli/key", "v", "--ttl", "7d")
    assert written.code == 0, written.err
    read = cli("get", "cli/key", "--receipt")
    assert read.out == b"v"
    assert "expires in: 6047" in read.err
    assert 604_000 < cli("get", "cli/key", "-o", "json").json()["expires_in"] <= 604_804
    (row,) = cli("list", "cli/").json()["keys"]
    assert 604_000 < row["expires_in"] <= 604_804
    table = cli("list", "cli/", "-o", "table").out.decode()
    assert "expires in" in table
    assert "6047" in table
    assert cli("put", "cli/key", "v").code == 0
    assert "expires" not in cli("get", "cli/key", "--receipt").err
    rejected = cli("put", "cli/key", "v", "--ttl", "1ms")
    assert (rejected.code, "100ms to 3650d" in rejected.err) == (2, True)
