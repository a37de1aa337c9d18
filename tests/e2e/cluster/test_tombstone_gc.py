"""Tests that tombstone garbage collection on real nodes removes old deleted keys and frees their disk space."""

import sqlite3
from pathlib import Path

import pytest

from kvstore.cluster.repair.tombstone_gc.safe_watermark import shortest_purge_after_s
from tests.e2e.cluster.convergence import write_all
from tests.e2e.cluster.skewed_cluster import SkewedCluster
from tests.support.cluster_harness import wait_until
from tests.support.http_client import Client

KEYS = 5_000
VALUE = "v" * 1_000
SHORTEST_S = shortest_purge_after_s(5.0)
KEPT = "key/kept"


def row_count(directory: Path) -> int:
    """Return the number of rows in a node's database, including rows that hold only a promise."""
    with sqlite3.connect(f"file:{directory / 'kvstore.db'}?mode=ro", uri=True) as database:
        (count,) = database.execute("SELECT count(*) FROM records").fetchone()
    database.close()
    return int(count)


def database_bytes(directory: Path) -> int:
    """Return the size of the database file in bytes. The write-ahead log is left out, because its size fluctuates."""
    return (directory / "kvstore.db").stat().st_size


@pytest.mark.extended
def test_deleted_keys_are_purged_from_all_nodes_and_stay_deleted(tmp_path: Path) -> None:
    cluster = SkewedCluster(tmp_path)
    cluster.flags += ["--purge-after-s", f"{SHORTEST_S:g}"]
    with cluster:
        client = Client(cluster.http_address("n1"))
        keys = [f"key/{number:05d}" for number in range(KEYS)]
        write_all(client, [{"op": "put", "key": key, "value": VALUE} for key in (*keys, KEPT)], "strong")
        directories = [cluster.data(name) for name in cluster.names]
        # A value that is deleted while it is only in the state journal would never take up space in the table.
        wait_until(
            lambda: [row_count(directory) for directory in directories] == [KEYS + 1] * 3,
            "a row with its value for each key",
        )
        write_all(client, [{"op": "delete", "key": key} for key in keys], "strong")
        wait_until(
            lambda: min(map(database_bytes, directories)) > KEYS * len(VALUE), "all values to reach the database files"
        )
        wait_until(lambda: [row_count(directory) for directory in directories] == [KEYS + 1] * 3, "a row for each key")
        for name in cluster.names:  # All clocks move together, so no node sees clock skew.
            cluster.set_clock_offset(name, int(1000 * SHORTEST_S))
        wait_until(
            lambda: [row_count(directory) for directory in directories] == [1] * 3,
            "all tombstones to be purged",
            interval_s=0.5,
        )
        wait_until(lambda: max(map(database_bytes, directories)) < KEYS * len(VALUE) // 4, "disk space to be freed", 60)
        for name in cluster.names:
            reader = Client(cluster.http_address(name))
            for key in keys[:: KEYS // 20]:
                assert reader.call("GET", f"/v1/kv/{key}").status == 404
            assert reader.call("GET", f"/v1/kv/{KEPT}").body == VALUE.encode()
            reader.close()
        client.close()
