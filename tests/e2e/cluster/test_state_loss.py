"""Tests of nodes that lose or corrupt their data: they report it, serve no wrong value, and recover from replicas."""

import json
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.cluster import node_status
from tests.e2e.cluster.convergence import are_equal, read_records, write_all
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import JSON, Client, until_ok
from tests.support.readiness import unready_reason

KEYS = 120
PAGE_BYTES = 4096
INDEX_PAGE_TYPES = (0x02, 0x0A)
"""The first byte of an interior and of a leaf page of an SQLite index."""
VALUE = "the value of key {} in round {}, and some more of it to be found on a disk"
STATE_LOST = "this node has lost state"


class Dataset:
    """Writes a fixed set of keys at the strong level, and checks that reads return the acknowledged values."""

    def __init__(self, cluster: ClusterHarness) -> None:
        self._cluster = cluster
        self._acknowledged: dict[str, str] = {}
        self._round = 0

    def write(self, via: str, *, at_once: bool = False, **query: str | int) -> None:
        """Write a new value to every key through the named node, one key at a time or in one batch."""
        self._round += 1
        values = {f"key/{number}": VALUE.format(number, self._round) for number in range(KEYS)}
        operations = [{"op": "put", "key": key, "value": value} for key, value in values.items()]
        with closing(Client(self._cluster.http_address(via))) as client:
            for batch in [operations] if at_once else [[operation] for operation in operations]:
                write_all(client, batch, "strong", **query)
        self._acknowledged = values

    def check(self, *via: str) -> None:
        """Assert that strong reads return the acknowledged values, and that eventual reads return no corrupt value."""
        for name in via or self._cluster.names:
            with closing(Client(self._cluster.http_address(name))) as client:
                wait_until(lambda client=client: self._is_all_read(client), f"all keys to be read through {name}")
                for result in self._read(client, "eventual"):
                    assert result["status"] == 503 or " of it to be found on a disk" in result["value"], result

    def _is_all_read(self, client: Client) -> bool:
        results = self._read(client, "strong")
        for result, value in zip(results, self._acknowledged.values(), strict=True):
            assert result["status"] in (503, 504) or result["value"] == value, result
        return all(result["status"] == 200 for result in results)

    def _read(self, client: Client, level: str) -> list[dict[str, Any]]:
        body = json.dumps({"operations": [{"op": "get", "key": key} for key in self._acknowledged]}).encode()
        response = client.call("POST", f"/v1/batch?consistency={level}", body, JSON)
        assert response.status == 200, response
        results: list[dict[str, Any]] = response.json()["results"]
        return results


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterHarness]:
    with ClusterHarness(tmp_path, flags=["--scrub-period-s", "0.5"]) as cluster:
        yield cluster


@pytest.fixture
def dataset(cluster: ClusterHarness) -> Dataset:
    dataset = Dataset(cluster)
    dataset.write("n1", w=3)
    return dataset


def is_ready(cluster: ClusterHarness, name: str) -> bool:
    host, _, port = cluster.http_address(name).partition(":")
    return unready_reason(host, int(port)) is None


def why_unready(cluster: ClusterHarness, name: str) -> str:
    host, _, port = cluster.http_address(name).partition(":")
    return unready_reason(host, int(port)) or ""


def metric(cluster: ClusterHarness, node: str, name: str) -> float:
    """Return the value of a metric on the named node, or -1 if it is not available."""
    with closing(Client(cluster.http_address(node))) as client:
        value = node_status.metric(client, name)
    return -1 if value is None else value


def start_and_check_n3(cluster: ClusterHarness, dataset: Dataset) -> None:
    """Start n3 under load, wait until it is ready, and assert that all three nodes end up with the same data."""

    def is_ready_after_more_load() -> bool:
        dataset.write("n1", at_once=True)
        dataset.check("n1", "n2")
        return is_ready(cluster, "n3")

    cluster.spawn("n3")
    wait_until(is_ready_after_more_load, "n3 to be ready", 150, interval_s=0.1)
    dataset.check()
    dataset.write("n3", at_once=True, w=3)
    dataset.check()
    wait_until(lambda: metric(cluster, "n3", "kvstore_quarantined_records") == 0, "nothing to be quarantined")
    wait_until(lambda: are_equal(cluster), "all three databases to be equal")
    assert len(list(read_records(cluster.data("n1")))) == KEYS


def check_n3_votes(cluster: ClusterHarness, dataset: Dataset) -> None:
    """Assert that n3 counts towards a quorum, by killing n1 and then writing and reading every key."""
    cluster.kill("n1")
    dataset.write("n2", at_once=True)
    dataset.check("n2", "n3")


def flip_bit(path: Path, offset: int) -> None:
    """Flip one bit of the byte at this offset in the file."""
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1 << 2]))


# -- data directories ----------------------------------------------------------------------------------------


@pytest.mark.extended
def test_node_with_an_empty_data_directory_recovers_before_it_votes(cluster: ClusterHarness, dataset: Dataset) -> None:
    cluster.kill("n2", "n3")
    shutil.rmtree(cluster.data("n3"))
    cluster.spawn("n3")
    wait_until(
        lambda: "Waiting for a heartbeat reply from n2" in why_unready(cluster, "n3"),
        "n3 to report that it waits for n2",
    )
    assert "n1 knows this member with another data directory" in why_unready(cluster, "n3")
    assert metric(cluster, "n3", "kvstore_recovering_partitions") == 64
    with closing(Client(cluster.http_address("n3"))) as client:
        for level in ("weak", "eventual"):  # n3 has no data, so it lists from another replica.
            page = client.page(consistency=level, limit=1000)
            assert (page.status, page.receipt["replicas"]) == (200, "n1")
            assert len(page.json()["keys"]) == KEYS
    assert cluster.terminate("n3") == 0
    cluster.restart("n2")
    start_and_check_n3(cluster, dataset)
    assert STATE_LOST in cluster.log("n3")
    assert metric(cluster, "n3", "kvstore_recovering_partitions") == 0
    check_n3_votes(cluster, dataset)


@pytest.mark.extended
def test_node_detects_an_outdated_copy_of_its_data_directory_and_recovers(
    cluster: ClusterHarness, dataset: Dataset, tmp_path: Path
) -> None:
    assert cluster.terminate("n3") == 0
    shutil.copytree(cluster.data("n3"), tmp_path / "copy")
    cluster.restart("n3")
    dataset.write("n3", w=3)
    cluster.kill("n3")
    shutil.rmtree(cluster.data("n3"))
    shutil.copytree(tmp_path / "copy", cluster.data("n3"))
    start_and_check_n3(cluster, dataset)
    assert "so the data directory is out of date" in cluster.log("n3")
    check_n3_votes(cluster, dataset)


@pytest.mark.extended
def test_outdated_node_waits_for_the_only_peer_that_can_detect_the_loss(
    cluster: ClusterHarness, dataset: Dataset, tmp_path: Path
) -> None:
    """n1 missed writes that n3 has lost, so a majority of n1 and n3 would return stale values."""
    assert cluster.terminate("n3") == 0
    shutil.copytree(cluster.data("n3"), tmp_path / "copy")
    cluster.kill("n1")  # It must not see the commits that n3 makes at its next start.
    cluster.restart("n3")
    dataset.write("n2", at_once=True)  # One batch, so that n2 has no time to record n3's progress.
    cluster.kill("n2", "n3")
    shutil.rmtree(cluster.data("n3"))
    shutil.copytree(tmp_path / "copy", cluster.data("n3"))
    cluster.spawn("n1")
    cluster.spawn("n3")
    wait_until(lambda: "Waiting for: n2" in why_unready(cluster, "n3"), "n3 to report that it waits for n2")
    wait_until(lambda: metric(cluster, "n1", "kvstore_epoch") > 0, "n1 to respond")
    with closing(Client(cluster.http_address("n1"))) as client:
        assert client.get("key/0").status == 503
    cluster.spawn("n2")
    cluster.wait_ready()
    log = cluster.log("n3")
    assert "so the data directory is out of date" in log or "cannot rule that out" in log
    cluster.kill("n2")
    dataset.check("n1", "n3")


@pytest.mark.extended
def test_normal_restart_is_not_treated_as_state_loss(cluster: ClusterHarness, dataset: Dataset) -> None:
    """Otherwise every restart would cause a recovery, and the other tests in this module would prove nothing."""
    cluster.kill("n3")
    start_and_check_n3(cluster, dataset)
    assert cluster.terminate("n3") == 0
    start_and_check_n3(cluster, dataset)
    for name in cluster.names:
        assert STATE_LOST not in cluster.log(name)
    assert cluster.terminate("n1") == 0
    cluster.kill("n2", "n3")
    for name in cluster.names:
        cluster.spawn(name)
    cluster.wait_ready()
    dataset.check()
    for name in cluster.names:
        assert STATE_LOST not in cluster.log(name)


# -- flipped bits --------------------------------------------------------------------------------------------


@pytest.mark.extended
def test_node_recovers_from_a_flipped_bit_in_the_write_ahead_log(cluster: ClusterHarness, dataset: Dataset) -> None:
    """SQLite silently drops the rest of its write-ahead log, which contains acknowledged commits."""
    cluster.kill("n3")
    log = cluster.data("n3") / "kvstore.db-wal"
    flip_bit(log, log.stat().st_size * 2 // 3)
    start_and_check_n3(cluster, dataset)
    assert STATE_LOST in cluster.log("n3")
    check_n3_votes(cluster, dataset)


def find_offsets(cluster: ClusterHarness, needle: bytes) -> list[int]:
    """Return the offsets of the bytes in n3's database file.

    The last offset is in a live row. Earlier offsets may be stale data in a page that has been reused.
    """
    content = (cluster.data("n3") / "kvstore.db").read_bytes()
    found = []
    offset = content.find(needle)
    while offset >= 0:
        found.append(offset)
        offset = content.find(needle, offset + 1)
    return found


def find_live_key(cluster: ClusterHarness, key: bytes, scratch: Path, *, in_index: bool) -> int:
    """Return the offset of the key in its row or in the key index of n3's database file.

    The file also has stale copies of the key in unused space. A copy is live if SQLite notices when it is changed.
    """
    content = (cluster.data("n3") / "kvstore.db").read_bytes()
    for offset in find_offsets(cluster, key):
        if (content[offset // PAGE_BYTES * PAGE_BYTES] in INDEX_PAGE_TYPES) != in_index:
            continue
        scratch.write_bytes(content)
        flip_bit(scratch, offset + len(key) - 1)
        with closing(sqlite3.connect(scratch)) as connection:
            if connection.execute("PRAGMA integrity_check").fetchall() != [("ok",)]:
                return offset
    raise AssertionError(f"{key!r} is not in the database file")


@pytest.mark.extended
def test_read_that_hits_a_corrupt_record_returns_the_correct_value(cluster: ClusterHarness, dataset: Dataset) -> None:
    """The value is not cached, so the client's read is what discovers the corruption."""
    cluster.node_flags["n3"] = ["--cache-bytes-max", "1MiB", "--scrub-period-s", "1000"]
    assert cluster.terminate("n3") == 0
    value = VALUE.format(7, 1).encode()
    flip_bit(cluster.data("n3") / "kvstore.db", find_offsets(cluster, value)[-1] + len(value) // 2)
    cluster.restart("n3")
    with closing(Client(cluster.http_address("n3"))) as client:
        for level in ("eventual", "weak", "strong"):
            assert until_ok(lambda level=level: client.get("key/7", consistency=level)).body == value
    wait_until(lambda: metric(cluster, "n3", "kvstore_quarantined_records") == 0, "the record to be repaired")
    wait_until(lambda: are_equal(cluster), "all three databases to be equal")
    assert "corrupt record" in cluster.log("n3")


@pytest.mark.extended
@pytest.mark.parametrize("corrupted", ["value", "key", "copy of the key in the index"])
def test_scrubber_finds_and_repairs_corruption_without_client_reads(
    cluster: ClusterHarness, dataset: Dataset, corrupted: str, tmp_path: Path
) -> None:
    """SQLite's cached pages are still intact, so only reading the database file again reveals the corruption."""
    assert cluster.terminate("n3") == 0
    cluster.restart("n3")
    wait_until(lambda: metric(cluster, "n3", "kvstore_scrubbed_rows_total") >= 2 * KEYS, "two scrubs of all rows")
    value = VALUE.format(7, 1).encode()
    if corrupted == "value":
        offset = find_offsets(cluster, value)[-1] + len(value) // 2
    else:
        offset = find_live_key(cluster, b"key/77", tmp_path / "copy.db", in_index=corrupted != "key") + 5
    flip_bit(cluster.data("n3") / "kvstore.db", offset)
    scrubbed = metric(cluster, "n3", "kvstore_scrubbed_rows_total")
    wait_until(
        lambda: metric(cluster, "n3", "kvstore_scrubbed_rows_total") >= scrubbed + 3 * KEYS, "two more complete scrubs"
    )
    log = cluster.log("n3")
    assert "corrupt record" in log or STATE_LOST in log
    dataset.check()
    wait_until(lambda: metric(cluster, "n3", "kvstore_quarantined_records") == 0, "nothing to be quarantined")
    wait_until(lambda: is_ready(cluster, "n3"), "n3 to be ready")
    dataset.check()
    wait_until(lambda: are_equal(cluster), "all three databases to be equal")
    check_n3_votes(cluster, dataset)


@pytest.mark.extended
def test_listing_never_omits_corrupt_records(cluster: ClusterHarness, dataset: Dataset) -> None:
    """One key and one value are corrupt on n3. Their rows are removed, and cannot be repaired while n1 is down."""
    assert cluster.terminate("n3") == 0
    database = cluster.data("n3") / "kvstore.db"
    value = VALUE.format(7, 1).encode()
    flip_bit(database, find_offsets(cluster, value)[-1] + len(value) // 2)
    flip_bit(database, find_offsets(cluster, b"key/77")[0] + 5)
    cluster.restart("n3")
    cluster.kill("n1")
    wait_until(lambda: "corrupt record" in cluster.log("n3"), "the corruption to be found")
    wait_until(lambda: metric(cluster, "n3", "kvstore_quarantined_records") == 2, "two quarantined records")
    with closing(Client(cluster.http_address("n3"))) as client:
        for level in ("weak", "eventual"):
            page = client.page(consistency=level, limit=1000)
            assert (page.status, page.receipt["replicas"]) == (200, "n2")
            assert len(page.json()["keys"]) == KEYS
        cluster.kill("n2")
        for level in ("weak", "eventual"):
            assert client.page(consistency=level, limit=1000).status == 503
        cluster.restart("n1")
        cluster.restart("n2")
        wait_until(lambda: metric(cluster, "n3", "kvstore_quarantined_records") == 0, "nothing to be quarantined")
        page = client.page(consistency="weak", limit=1000)
        assert (page.status, page.receipt["replicas"]) == (200, "n3")
        assert len(page.json()["keys"]) == KEYS


def cut_in_half(database: Path) -> None:
    with database.open("r+b") as file:
        file.truncate(database.stat().st_size // 2)


def corrupt_page(database: Path) -> None:
    """Overwrite the header of the page that holds the value of key 7, so that SQLite cannot parse the page."""
    page = database.read_bytes().index(VALUE.format(7, 1).encode()) // PAGE_BYTES * PAGE_BYTES
    with database.open("r+b") as file:
        file.seek(page)
        file.write(b"\xee" * 40)


def corrupt_page_and_hash_trees(database: Path) -> None:
    """Corrupt the hash trees and a page of records, so that rebuilding the trees at startup hits the corrupt page."""
    with sqlite3.connect(database) as connection:
        assert connection.execute("UPDATE tree_journal SET changes = x'00'").rowcount > 0
    connection.close()
    corrupt_page(database)


@pytest.mark.extended
@pytest.mark.parametrize("damage_database", [cut_in_half, corrupt_page_and_hash_trees])
def test_unreadable_database_is_moved_aside_and_recovered_from_replicas(
    cluster: ClusterHarness, dataset: Dataset, damage_database: Callable[[Path], None]
) -> None:
    assert cluster.terminate("n3") == 0
    damage_database(cluster.data("n3") / "kvstore.db")
    start_and_check_n3(cluster, dataset)
    assert "corrupt database moved aside" in cluster.log("n3")
    assert (cluster.data("n3") / "kvstore.db.damaged-1").exists(), "the corrupt database must be kept"
    check_n3_votes(cluster, dataset)


def check_database_is_replaced(cluster: ClusterHarness, dataset: Dataset) -> None:
    """Assert that n3's next start moves the database and the corruption marker aside, and that n3 then recovers."""
    assert (cluster.data("n3") / "to-be-set-aside").exists()
    start_and_check_n3(cluster, dataset)
    assert "was corrupt and has been moved to" in cluster.log("n3")
    assert (cluster.data("n3") / "kvstore.db.damaged-1").exists(), "the corrupt database must be kept"
    assert (cluster.data("n3") / "to-be-set-aside.damaged-1").exists()
    assert not (cluster.data("n3") / "to-be-set-aside").exists()
    check_n3_votes(cluster, dataset)


@pytest.mark.extended
def test_commit_that_hits_a_malformed_page_marks_the_database_for_replacement(
    cluster: ClusterHarness, dataset: Dataset
) -> None:
    """Otherwise the node would exit again after each restart, at the next write to that page."""
    assert cluster.terminate("n3") == 0
    cluster.node_flags["n3"] = ["--scrub-period-s", "1000"]
    cluster.restart("n3")
    wait_until(lambda: metric(cluster, "n3", "kvstore_scrubbed_rows_total") >= KEYS, "n3's only scrub to finish")
    dataset.check("n3")  # This caches the records. n3 would refuse to write a key whose record it cannot read.
    corrupt_page(cluster.data("n3") / "kvstore.db")
    dataset.write("n1")
    assert cluster.exit_code("n3") == 1
    last = cluster.log("n3").splitlines()[-1]
    assert "malformed" in last
    assert "If the damage is still there at its next start, the node moves this database aside" in last
    check_database_is_replaced(cluster, dataset)


@pytest.mark.extended
def test_malformed_page_found_by_the_scrubber_marks_the_database_for_replacement(
    cluster: ClusterHarness, dataset: Dataset
) -> None:
    assert cluster.terminate("n3") == 0
    cluster.restart("n3")
    corrupt_page(cluster.data("n3") / "kvstore.db")
    wait_until(lambda: "restart this node" in why_unready(cluster, "n3"), "n3 to ask for a restart")
    assert "restart it as described" in Cli([cluster.url("n3")])("status").err
    dataset.check("n1", "n2")
    assert cluster.terminate("n3") == 0
    check_database_is_replaced(cluster, dataset)


def test_corrupt_database_is_not_moved_aside_without_other_replicas(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, nodes=1, replicas=1, flags=["--scrub-period-s", "1000"]) as cluster:
        Dataset(cluster).write("n1")
        assert cluster.terminate("n1") == 0
        corrupt_page_and_hash_trees(cluster.data("n1") / "kvstore.db")
        for _ in range(2):
            cluster.spawn("n1")
            assert cluster.exit_code("n1") == 1
            last = cluster.log("n1").splitlines()[-1]
            assert "n1 cannot start" in last
            assert "malformed" in last
        assert not list(cluster.data("n1").glob("*set-aside*"))
        assert not list(cluster.data("n1").glob("*damaged*"))


@pytest.mark.extended
def test_write_superseded_after_the_loss_of_the_log_is_not_blamed_on_a_partition(cluster: ClusterHarness) -> None:
    """Without its write-ahead log, n3 forgets that it has delivered a hint, and delivers it again.

    The later write gets its version from the primary, n1. A write of n1 itself would therefore be no conflict.
    """
    cluster.kill("n1", "n2")
    with closing(Client(cluster.http_address("n3"))) as n3:
        until_ok(lambda: n3.put("key", b"old", consistency="eventual"))
    assert cluster.terminate("n3") == 0
    for name in cluster.names:
        cluster.spawn(name)
    cluster.wait_ready()
    with closing(Client(cluster.http_address("n2"))) as n2:
        wait_until(lambda: n2.get("key", consistency="eventual").body == b"old", "the hint to be delivered")
        until_ok(lambda: n2.put("key", b"new"))
    cluster.kill("n3")
    (cluster.data("n3") / "kvstore.db-wal").unlink()
    cluster.spawn("n3")

    wait_until(lambda: "Weak write superseded" in cluster.log("n3"), "n3 to log the superseded write")
    assert "network partition" not in cluster.log("n3")
