"""Tests of five nodes with three replicas per key: any node serves any key, and replicas are spread over zones."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import LEVELS, Client, HttpResponse, clients_for, until_ok
from tests.support.tiers import quick_first

ZONES = ["a", "a", "b", "b", "c"]
KEYS = [f"five/{number:03}" for number in range(60)]


@pytest.fixture(scope="module")
def cluster5(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    with ClusterHarness(tmp_path_factory.mktemp("cluster5"), 5, replicas=3, zones=ZONES) as cluster:
        yield cluster


@pytest.fixture
def clients5(cluster5: ClusterHarness) -> Iterator[dict[str, Client]]:
    with clients_for(cluster5) as opened:
        yield opened


@pytest.mark.extended
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"zones": ZONES},
        {"node_flags": {f"n{number}": ["--zone", zone] for number, zone in enumerate(ZONES, 1)}},
    ],
    ids=["no zones", "zones in --members", "--zone on each node"],
)
def test_all_nodes_agree_on_three_replicas_in_different_zones(tmp_path: Path, options: dict[str, Any]) -> None:
    with ClusterHarness(tmp_path, 5, replicas=3, **options) as cluster, clients_for(cluster) as clients:
        _check_placement(clients)
        # A busy new cluster can switch its order of preference several times, and not on all nodes at once.
        wait_until(lambda: _agree_on_order(clients), "the nodes to agree on the order of preference")


def _agree_on_order(clients: dict[str, Client]) -> bool:
    return all(len({tuple(client.replicas(key)) for client in clients.values()}) == 1 for key in KEYS)


def _check_placement(clients: dict[str, Client]) -> None:
    zones = {member["name"]: member["zone"] for member in clients["n1"].call("GET", "/v1/cluster").json()["members"]}
    sets = {key: clients["n1"].replicas(key) for key in KEYS}
    for key, replicas in sets.items():
        assert len(set(replicas)) == 3
        assert len({zones[name] for name in replicas}) == len(set(zones.values()))  # 3, or 1 without zones
        for client in clients.values():
            assert sorted(client.replicas(key)) == sorted(replicas)
    assert {name for replicas in sets.values() for name in replicas} == set(clients)
    assert set(zones.values()) in ({""}, {"a", "b", "c"})


@pytest.mark.parametrize("level", quick_first(1, LEVELS))
def test_any_node_serves_any_key(clients5: dict[str, Client], level: str) -> None:
    for number, key in enumerate(KEYS[:10]):
        names = list(clients5)
        writer = names[number % 5]
        replicas = set(clients5["n1"].replicas(key))
        value = f"{level} by {writer}".encode()
        written = clients5[writer].put(key, value, consistency=level, w=2)
        assert (written.status, set(written.replicas) <= replicas) == (200, True), written
        assert written.receipt["coordinator"] == writer
        for client in clients5.values():
            read = client.get(key, consistency=level, r=2)
            assert (read.body, read.version) == (value, written.version)
            assert set(read.replicas) <= replicas
        assert {clients5[name].get(key, consistency=level).status for name in replicas} == {200}
        assert clients5[writer].delete(key, consistency=level, w=2).status == 200
        for client in clients5.values():
            assert client.get(key, consistency=level, r=2).status == 404


@pytest.mark.extended
@pytest.mark.parametrize("level", LEVELS)
def test_listings_are_complete_and_sorted(clients5: dict[str, Client], level: str) -> None:
    prefix = f"list/{level}/"
    keys = sorted((f"{prefix}{name}" for name in [*map(str, range(40)), "Z", "a", "ä", "€", "🦆", "_", "%", "a/b"]),
                  key=str.encode)  # fmt: skip
    for number, key in enumerate(keys):
        assert list(clients5.values())[number % 5].put(key, b"x", w=3).status == 200
    deleted = keys[7]
    assert clients5["n4"].delete(deleted, w=3).status == 200
    for client in clients5.values():
        assert _list_keys(client, prefix, level, limit=7) == [key for key in keys if key != deleted]
        single_page = client.page(prefix=prefix, consistency=level).json()
        assert [entry["key"] for entry in single_page["keys"]] == [key for key in keys if key != deleted]
        assert "next" not in single_page


def _list_keys(client: Client, prefix: str, level: str, limit: int) -> list[str]:
    keys: list[str] = []
    query: dict[str, str | int] = {"prefix": prefix, "consistency": level, "limit": limit}
    while True:
        response = client.page(**query)
        assert response.status == 200, response
        page = response.json()
        assert len(page["keys"]) <= limit
        keys += [entry["key"] for entry in page["keys"]]
        if "next" not in page:
            return keys
        query["after"] = page["next"]


@pytest.mark.extended
def test_with_two_nodes_down_only_keys_with_a_majority_serve_strong_requests(
    cluster5: ClusterHarness, clients5: dict[str, Client]
) -> None:
    for key in KEYS:
        assert clients5["n3"].put(key, b"before").status == 200
    dead = {"n2", "n5"}
    live_replicas = {key: [name for name in clients5["n1"].replicas(key) if name not in dead] for key in KEYS}
    for name in dead:
        clients5[name].close()
        cluster5.kill(name)
    living = [clients5[name] for name in cluster5.names if name not in dead]
    for client in living:
        wait_until(
            lambda client=client: {client.states()[name] for name in dead} == {"down"},
            "the killed nodes to be seen as down",
        )
    assert {len(names) for names in live_replicas.values()} >= {1, 2}
    for number, (key, names) in enumerate(live_replicas.items()):
        writer = living[number % 3]
        reader = living[(number + 1) % 3]
        if len(names) >= 2:
            assert until_ok(lambda writer=writer, key=key: writer.put(key, b"after")).status == 200
            assert until_ok(lambda reader=reader, key=key: reader.get(key)).body == b"after"
        else:
            _check_quorum_unavailable(writer.put(key, b"refused"), "not-applied")
            _check_quorum_unavailable(reader.get(key), "none")
            assert reader.get(key, consistency="weak").body == b"before"
    _check_quorum_unavailable(living[0].page(prefix="five/"), "none")
    for name in dead:
        cluster5.spawn(name)
    cluster5.wait_ready()
    for key, names in live_replicas.items():
        assert until_ok(lambda key=key: clients5["n5"].get(key)).body == (b"after" if len(names) > 1 else b"before")


def _check_quorum_unavailable(response: HttpResponse, outcome: str) -> None:
    assert (response.status, response.code) == (503, "quorum-unavailable"), response
    problem = response.json()
    assert (problem["needed"], problem["got"], problem["outcome"]) == (2, 1, outcome)
