"""Tests of a cluster in which one node's wall clock is wrong."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import kvstore
from tests.e2e.cluster.node_status import health_flags, is_up, metric, unready_reasons
from tests.e2e.cluster.skewed_cluster import SkewedCluster
from tests.support.cluster_harness import wait_until
from tests.support.http_client import JSON, LEVELS, Client, clients_for, until_ok, wait_all_alive
from tests.support.write_stream import WriteStream, check_strong, check_weak

HOUR_MS = 3_600_000
TIMEOUT = "20s"
"""The timeout for requests that must succeed. It is long so that a busy machine cannot fail a test."""


@pytest.fixture(scope="module")
def cluster3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SkewedCluster]:
    """Start three nodes that this module's tests share. Each test must leave them ready and with correct clocks."""
    with SkewedCluster(tmp_path_factory.mktemp("clocks")) as cluster:
        yield cluster


def wait_all_healthy(clients: dict[str, Client]) -> None:
    """Wait until every node is ready and sees all members as alive and healthy."""
    wait_all_alive(clients)
    for name, client in clients.items():
        wait_until(lambda client=client: not unready_reasons(client), f"{name} to be ready")
        for other in clients:
            wait_until(
                lambda client=client, other=other: not health_flags(client, other), f"{name} to see {other} as healthy"
            )


def check_n1_rejects_writes(clients: dict[str, Client], words: str) -> None:
    """Assert that n1 rejects writes because of its clock but still serves reads, and that its peers report the skew."""
    n1 = clients["n1"]
    wait_until(lambda: words in unready_reasons(n1), "n1 to say that its clock is off")
    for level in LEVELS:
        for rejected in (n1.put("refused", b"x", consistency=level), n1.delete("refused", consistency=level)):
            problem = rejected.json()
            assert (rejected.status, problem["code"], problem["outcome"]) == (503, "quorum-unavailable", "not-applied")
            assert words in problem["detail"]
    batch = n1.call(
        "POST", "/v1/batch", b'{"operations": [{"op": "put", "key": "refused", "value": "x"}]}',
        JSON,
    )  # fmt: skip
    assert (batch.json()["results"][0]["status"], batch.json()["results"][0]["outcome"]) == (503, "not-applied")
    assert metric(n1, "kvstore_clock_refused") == 1
    for name in ("n2", "n3"):
        wait_until(lambda name=name: "n1 is off" in health_flags(clients[name], "n1"), f"{name} to see the skew")
        assert abs(metric(clients[name], 'kvstore_clock_offset_seconds{peer="n1"}')) > 5
        written = until_ok(lambda name=name: clients[name].put("seen", name.encode(), timeout=TIMEOUT))
        assert written.replicas == ["n2", "n3"]
        for level in LEVELS:
            read = until_ok(lambda level=level: n1.get("seen", consistency=level, r=2, timeout=TIMEOUT))
            assert (read.body, read.replicas) == (name.encode(), ["n2", "n3"])
    assert clients["n2"].get("refused").status == 404


@pytest.mark.extended
@pytest.mark.parametrize(
    ("offset_ms", "words"), [(HOUR_MS, "s ahead of n2"), (-HOUR_MS, "s behind n2")], ids=["ahead", "behind"]
)
def test_node_rejects_writes_while_its_clock_is_an_hour_off(
    cluster3: SkewedCluster, clients: dict[str, Client], offset_ms: int, words: str
) -> None:
    wait_all_healthy(clients)
    good = [cluster3.http_address(name) for name in ("n2", "n3")]
    keys = [f"good/{offset_ms}/{number}" for number in range(3)]
    with (
        WriteStream(good, [f"{key}/strong" for key in keys], timeout=TIMEOUT) as strong,
        WriteStream(good, [f"{key}/weak" for key in keys], timeout=TIMEOUT, consistency="weak") as weak,
    ):
        strong.wait_acknowledged(3)
        cluster3.set_clock_offset("n1", offset_ms)
        check_n1_rejects_writes(clients, words)
        strong.wait_acknowledged(20)
        weak.wait_acknowledged(20)
        cluster3.set_clock_offset("n1", 0)
        wait_all_healthy(clients)
        strong.wait_acknowledged(3)
        weak.wait_acknowledged(3)
    for level in LEVELS:
        until_ok(
            lambda level=level: clients["n1"].put("again", level.encode(), consistency=level, w=3, timeout=TIMEOUT)
        )
    for history in strong.histories.values():
        for client in clients.values():
            check_strong(client, history)
    for history in weak.histories.values():
        check_weak(clients["n1"], history)
    log = cluster3.log("n1")
    assert "this node's wall clock is off, so it rejects writes" in log
    assert "this node's wall clock is right again" in log
    assert "a peer's wall clock is off, so its writes are rejected" in cluster3.log("n2")


def test_node_that_starts_an_hour_ahead_rejects_writes_until_its_clock_is_corrected(
    cluster3: SkewedCluster, clients: dict[str, Client]
) -> None:
    wait_all_healthy(clients)
    cluster3.kill("n1")
    cluster3.set_clock_offset("n1", HOUR_MS)
    cluster3.spawn("n1")
    wait_until(lambda: is_up(clients["n1"]), "n1 to respond")
    check_n1_rejects_writes(clients, "s ahead of n2")
    assert "clock skew is being injected for a test" in cluster3.log("n1")
    cluster3.set_clock_offset("n1", 0)
    wait_all_healthy(clients)
    written = clients["n1"].put("fresh", b"sane", w=3, timeout=TIMEOUT)
    assert written.status == 200
    n2 = clients["n2"].put("fresh/2", b"sane", consistency="weak", w=3, timeout=TIMEOUT)
    assert int(written.version, 16) >> 22 < (int(n2.version, 16) >> 22) + HOUR_MS // 2, "n1's versions are still ahead"


@pytest.mark.parametrize(
    ("offset_ms", "restarts"),
    [
        pytest.param(HOUR_MS, True, id="starts ahead"),
        pytest.param(-HOUR_MS, True, id="starts behind", marks=pytest.mark.extended),
        pytest.param(HOUR_MS, False, id="jumps ahead", marks=pytest.mark.extended),
    ],
)
def test_node_with_a_wrong_clock_reports_the_right_ttl(
    cluster3: SkewedCluster, clients: dict[str, Client], offset_ms: int, restarts: bool
) -> None:
    """An export computes expiry times from these TTLs, and an import drops the keys that seem to have expired."""
    wait_all_healthy(clients)
    key = f"ttl/{offset_ms}/{restarts}/key"
    prefix = key.removesuffix("key")
    with kvstore.connect(cluster3.url("n2"), timeout=TIMEOUT) as writer:
        writer.set_policy(prefix, keep_versions=5)
        writer.put(key, "first", ttl="30m")
        first = next(writer.history(key)).time
        wait_until(lambda: datetime.now(UTC) > first + timedelta(seconds=0.1), "the clock to advance")
        writer.put(key, "second", ttl="30m")
    if restarts:
        cluster3.kill("n1")
    cluster3.set_clock_offset("n1", offset_ms)
    try:
        if restarts:
            cluster3.spawn("n1")
        wait_until(lambda: is_up(clients["n1"]) and "clock is off" in unready_reasons(clients["n1"]), "n1 to notice")
        with kvstore.connect(cluster3.url("n1"), timeout=TIMEOUT, routing=False) as db:
            ttls = [each.ttl for each in db.plan_rollback(prefix, first)]
            for level in ("strong", "weak"):
                found = [db.get(key, consistency=level), *db.list(prefix, consistency=level)]
                found += db.get_many([key], consistency=level).values()
                ttls += [each.expires_in for each in found]
        assert ttls == [pytest.approx(1_800, abs=300)] * 7
    finally:
        cluster3.set_clock_offset("n1", 0)
    wait_all_healthy(clients)


@pytest.mark.extended
def test_watch_resets_if_a_majority_was_ahead_and_one_of_its_clocks_is_corrected(tmp_path: Path) -> None:
    """That correction sets the cluster's time back, so the expired value is live again."""
    with SkewedCluster(tmp_path) as cluster, clients_for(cluster) as clients:
        with kvstore.connect(cluster.url("n1"), timeout=TIMEOUT, routing=False) as db:
            db.put("expiring", "", ttl="30m")
            for name in ("n1", "n2"):
                cluster.set_clock_offset(name, HOUR_MS)
            wait_until(lambda: "clock is off" in unready_reasons(clients["n3"]), "n3 to be outvoted")
            for name in ("n1", "n2"):
                wait_until(lambda name=name: "ballots follow it" in cluster.log(name), f"{name} to follow the jump")
        with kvstore.connect(cluster.url("n1"), timeout=TIMEOUT, routing=False) as db, db.watch("seen") as watch:
            db.put("seen", "")
            last_id = watch.next(60).id
        cluster.set_clock_offset("n1", 0)
        wait_until(lambda: "clock is off" in unready_reasons(clients["n2"]), "n2 to be outvoted")
        wait_until(lambda: not unready_reasons(clients["n3"]), "n3 to be ready")
        with kvstore.connect(cluster.url("n3"), timeout=TIMEOUT) as db, db.watch("", after=last_id) as watch:
            with pytest.raises(kvstore.ConditionFailed, match="Position lost"):
                list(watch)
            assert db.exists("expiring")


@pytest.mark.extended
def test_clock_jump_within_the_allowed_skew_causes_no_error_and_no_data_loss(
    cluster3: SkewedCluster, clients: dict[str, Client]
) -> None:
    wait_all_healthy(clients)
    addresses = [cluster3.http_address(name) for name in cluster3.names]
    with (
        WriteStream(addresses, [f"step/strong/{number}" for number in range(3)], timeout=TIMEOUT) as strong,
        WriteStream(
            addresses, [f"step/weak/{number}" for number in range(3)], timeout=TIMEOUT, consistency="weak"
        ) as weak,
    ):
        for offset_ms in (3_000, -1_000, 0):
            cluster3.set_clock_offset("n1", offset_ms)
            strong.wait_acknowledged(15)
            weak.wait_acknowledged(15)
            assert unready_reasons(clients["n1"]) == ""
    for history in (*strong.histories.values(), *weak.histories.values()):
        assert (history.rejected, history.unknown, history.unexpected) == (set(), set(), [])
    for history in strong.histories.values():
        for client in clients.values():
            check_strong(client, history)
    for history in weak.histories.values():
        check_weak(clients["n2"], history)


@pytest.mark.extended
@pytest.mark.parametrize("restart_all", [False, True], ids=["no restart", "all nodes restart"])
def test_writes_acknowledged_with_a_wrong_clock_stay_readable_and_can_be_overwritten(
    tmp_path: Path, restart_all: bool
) -> None:
    """Two nodes start an hour apart. Neither can tell which clock is wrong, so both accept writes until n3 starts."""
    cluster = SkewedCluster(tmp_path)
    clients = {name: Client(cluster.http_address(name)) for name in cluster.names}
    try:
        cluster.start()
        cluster.kill(*cluster.names)
        cluster.set_clock_offset("n1", HOUR_MS)
        cluster.spawn("n1")
        cluster.spawn("n2")
        cluster.wait_ready("n1", "n2")
        versions = {
            f"{level}/{number}": until_ok(
                lambda level=level, number=number: clients["n1"].put(
                    f"{level}/{number}", b"afar", consistency=level, timeout=TIMEOUT
                )
            ).version
            for level in LEVELS
            for number in range(4)
        }
        cluster.spawn("n3")
        wait_until(lambda: is_up(clients["n3"]), "n3 to respond")
        wait_until(lambda: "wall clock is off" in unready_reasons(clients["n1"]), "n1 to detect its clock skew")
        cluster.set_clock_offset("n1", 0)
        if restart_all:
            cluster.kill(*cluster.names)
            for name in cluster.names:
                cluster.spawn(name)
            wait_until(lambda: all(map(is_up, clients.values())), "all to respond")
        wait_all_healthy(clients)
        for key, version in versions.items():
            for client in clients.values():
                read = until_ok(lambda key=key, client=client: client.get(key, consistency="weak", r=3))
                assert (read.body, read.version) == (b"afar", version)
        for number, (key, version) in enumerate(versions.items()):
            newest = version
            for step, level in enumerate(("weak", "strong", "eventual", "strong")):
                client = clients[cluster.names[(number + step) % 3]]
                value = f"{key} {step}".encode()
                written = until_ok(
                    lambda key=key, client=client, value=value, level=level: client.put(
                        key, value, consistency=level, w=2, timeout=TIMEOUT
                    )
                )
                assert written.version > newest
                newest = written.version
                for reader in clients.values():
                    read = until_ok(lambda key=key, reader=reader: reader.get(key, timeout=TIMEOUT))
                    assert (read.body, read.version) == (value, newest)
            client = clients[cluster.names[number % 3]]
            until_ok(lambda key=key, client=client: client.delete(key, consistency=key.split("/")[0], w=2))
            assert [reader.get(key, timeout=TIMEOUT).status for reader in clients.values()] == [404] * 3
    except BaseException:
        print(cluster.logs())
        raise
    finally:
        for client in clients.values():
            client.close()
        cluster.close()


@pytest.mark.extended
def test_wrong_clocks_are_not_reported_as_a_lost_quorum(cluster3: SkewedCluster, clients: dict[str, Client]) -> None:
    wait_all_healthy(clients)
    cluster3.set_clock_offset("n2", 60_000)
    cluster3.set_clock_offset("n3", -60_000)
    wait_until(lambda: "n3: wrong clock" in unready_reasons(clients["n1"]), "n1 to name the wrong clocks")
    assert "cannot reach" not in unready_reasons(clients["n1"])
    assert "wrong clock" in clients["n1"].put("key", b"x", timeout="1s").json()["detail"]
    for name in ("n2", "n3"):
        cluster3.set_clock_offset(name, 0)
    wait_all_healthy(clients)
