"""Tests that mix consistency levels on the same keys: no request fails, no write is lost, and receipts are right."""

import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import CREATE, LEVELS, Client, HttpResponse, if_match, until_ok, wait_all_alive
from tests.support.tiers import quick_first

CLIENTS = 24
MIXED_S = 3.0


@pytest.fixture(scope="module")
def cluster3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """Start three nodes with anti-entropy effectively off, so that only reads and writes can repair a replica."""
    with ClusterHarness(tmp_path_factory.mktemp("levels"), flags=["--anti-entropy-interval-s", "3600"]) as cluster:
        yield cluster


def run_concurrently[T](cluster: ClusterHarness, count: int, work: Callable[[int, Client], T]) -> list[T]:
    """Run `work` on `count` clients at the same time, spread over the nodes, and return the results."""
    start = Barrier(count)

    def run(number: int) -> T:
        client = Client(cluster.http_address(cluster.names[number % len(cluster.names)]))
        try:
            start.wait()
            return work(number, client)
        finally:
            client.close()

    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(run, range(count)))


@pytest.mark.extended
@pytest.mark.parametrize("keys", [1, 3])
def test_healthy_cluster_serves_any_mix_of_levels_without_errors(
    cluster3: ClusterHarness, clients: dict[str, Client], keys: int
) -> None:
    wait_all_alive(clients)  # The test before this one may have just restarted a node.
    names = [f"mix/{keys}/{number}" for number in range(keys)]

    def work(number: int, client: Client) -> Counter[int]:
        rng = random.Random(number)
        deadline = time.monotonic() + MIXED_S
        seen = Counter[int]()
        version = ""
        while time.monotonic() < deadline:
            response = _random_request(rng, client, rng.choice(names), version)
            assert response.status in {200, 404, 412}, response
            assert response.status != 412 or response.json()["outcome"] == "not-applied"
            if response.status == 200:
                _check_receipt(response)
                version = response.version
            seen[response.status] += 1
        return seen

    total = sum(run_concurrently(cluster3, CLIENTS, work), Counter[int]())
    assert total[200] > CLIENTS
    for name in names:
        read = clients["n2"].get(name, r="all")
        assert read.status in {200, 404}
        wait_until(lambda name=name: len(set(clients["n1"].replica_versions(name))) == 1, "equal replicas")


def _random_request(rng: random.Random, client: Client, key: str, version: str) -> HttpResponse:
    level = rng.choice(LEVELS)
    count = rng.choice([None, 1, 2, 3])
    if count is not None and (level != "strong" or count > 1):
        reading = {"r": count}
        writing = {"w": count}
    else:
        reading = {}
        writing = {}
    match rng.randrange(10):
        case 0 | 1 | 2 | 3:
            return client.get(key, consistency=level, **reading)
        case 4 | 5 | 6:
            return client.put(key, b"%d" % rng.randrange(1 << 30), None, consistency=level, **writing)
        case 7:
            return client.delete(key, None, consistency=level, **writing)
        case 8:
            return client.put(key, b"created", CREATE)
        case _:
            return client.put(key, b"compared", if_match(version or "0" * 16))


def _check_receipt(response: HttpResponse) -> None:
    receipt = response.receipt
    names = response.replicas
    assert int(receipt["acks"]) == len(names) >= int(receipt["needed"]), response
    assert len(set(names)) == len(names), response
    assert set(names) <= {"n1", "n2", "n3"}, response
    assert receipt["coordinator"] in {"n1", "n2", "n3"}
    if response.body.startswith(b'{"key"'):
        assert response.json()["acks"] == len(names)
        assert response.json()["version"] == response.version  # The body and the ETag have the same version.


@pytest.mark.extended
def test_compare_and_set_counter_applies_each_increment_once(cluster3: ClusterHarness) -> None:
    steps = 25
    assert Client(cluster3.http_address("n1")).put("counter", b"0").status == 200

    def work(_: int, client: Client) -> None:
        done = 0
        while done < steps:
            read = client.get("counter")
            written = client.put("counter", b"%d" % (int(read.body) + 1), if_match(read.version))
            assert written.status in {200, 412}, written
            done += written.status == 200

    run_concurrently(cluster3, 8, work)
    for name in cluster3.names:
        assert Client(cluster3.http_address(name)).get("counter").body == b"%d" % (8 * steps)


def test_exactly_one_of_many_concurrent_creates_succeeds(cluster3: ClusterHarness, clients: dict[str, Client]) -> None:
    for attempt in range(3):
        key = f"create/{attempt}"
        responses = run_concurrently(
            cluster3, 30, lambda number, client, key=key: client.put(key, b"%d" % number, CREATE)
        )
        assert Counter(response.status for response in responses) == {200: 1, 412: 29}
        winner = next(number for number, response in enumerate(responses) if response.status == 200)
        version = responses[winner].version
        lost = [response.json() for response in responses if response.status == 412]
        assert {(problem["code"], problem["version"]) for problem in lost} == {("exists", version)}
        for client in clients.values():
            read = client.get(key)
            assert (read.body, read.version) == (b"%d" % winner, version)


@pytest.mark.parametrize("key", quick_first(1, [f"session/{number}" for number in range(4)]))
def test_strong_write_is_immediately_visible_through_every_node(
    cluster3: ClusterHarness, clients: dict[str, Client], key: str
) -> None:
    for number in range(30):
        coordinator = cluster3.names[number % 3]
        written = clients[coordinator].put(key, b"%d" % number)
        for name in cluster3.others(coordinator):
            read = clients[name].get(key)
            assert (read.body, read.version) == (b"%d" % number, written.version)
            page = clients[name].page(prefix=key, values="true").json()["keys"]
            assert [(entry["value"], entry["version"]) for entry in page] == [(str(number), written.version)]


@pytest.mark.extended
def test_version_is_unchanged_by_repairs_and_restarts(cluster3: ClusterHarness, clients: dict[str, Client]) -> None:
    written = {level: clients["n1"].put(f"etag/{level}", b"value", consistency=level, w=2) for level in LEVELS}
    for victim in cluster3.names:
        clients[victim].close()
        cluster3.kill(victim)
        other = clients[cluster3.others(victim)[0]]
        key = f"etag/without-{victim}"
        written[f"without-{victim}"] = until_ok(lambda other=other, key=key: other.put(key, b"value"))
        cluster3.restart(victim)
        wait_all_alive(clients)
        for name, response in written.items():
            for level in LEVELS:
                for node in cluster3.names:
                    read = clients[node].get(f"etag/{name}", consistency=level, r=3)
                    assert (read.status, read.body, read.version) == (200, b"value", response.version)


@pytest.mark.parametrize("level", quick_first(1, LEVELS))
def test_read_repairs_a_replica_that_missed_a_write(
    cluster3: ClusterHarness, clients: dict[str, Client], level: str
) -> None:
    key = f"missed/{level}"
    clients["n3"].close()
    cluster3.kill("n3")
    until_ok(lambda: clients["n1"].put(key, b"value"))
    cluster3.restart("n3")
    wait_all_alive(clients)
    assert clients["n1"].get(key, consistency=level, r="all").status == 200
    wait_until(lambda: len(set(clients["n1"].replica_versions(key))) == 1, "equal replicas")


@pytest.mark.parametrize("level", quick_first(1, ["weak", "eventual"]))
def test_read_repair_replaces_a_strong_write_with_a_later_weak_write(
    cluster3: ClusterHarness, clients: dict[str, Client], level: str
) -> None:
    """The replica that misses the weak write still holds a promise for the strong writer's next ballot."""
    key = f"weak-over-strong/{level}"
    until_ok(lambda: clients["n1"].put(key, b"old", w=3))
    clients["n3"].close()
    cluster3.kill("n3")
    written = until_ok(lambda: clients["n1"].put(key, b"new", consistency=level, w=2))
    cluster3.restart("n3")
    wait_all_alive(clients)
    read = clients["n1"].get(key, consistency="weak", r="all")
    assert (read.status, read.body) == (200, b"new")
    wait_until(lambda: set(clients["n1"].replica_versions(key)) == {written.version}, "the weak write on all replicas")
    assert clients["n3"].get(key).body == b"new"
