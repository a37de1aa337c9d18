"""Deleting for good on real nodes: what is deleted long ago by their clocks leaves neither rows nor room behind."""

from __future__ import annotations

import sqlite3
from pathlib import Path

from kvstore.cluster.repair.tombstone_gc.safe_watermark import shortest_purge_after_s
from tests.e2e.cluster.convergence import write_all
from tests.e2e.cluster.skewed_cluster import SkewedCluster
from tests.support.cluster_harness import wait_until
from tests.support.http_client import Client

KEYS = 5_000
VALUE = "v" * 1_000
SHORTEST_S = shortest_purge_after_s(5.0)
KEPT = "key/kept"


def rows(folder: Path) -> int:
    """All rows of a node, promises too; read beside the living node."""
    with sqlite3.connect(f"file:{folder / 'kvstore.db'}?mode=ro", uri=True) as database:
        (count,) = database.execute("SELECT count(*) FROM records").fetchone()
    database.close()
    return int(count)


def size(folder: Path) -> int:
    """Bytes of the database, its log not counted: that comes and goes."""
    return (folder / "kvstore.db").stat().st_size


def test_what_is_deleted_goes_from_all_disks_and_stays_away(tmp_path: Path) -> None:
    cluster = SkewedCluster(tmp_path)
    cluster.flags += ["--purge-after-s", f"{SHORTEST_S:g}"]
    with cluster:
        client = Client(cluster.http_address("n1"))
        keys = [f"key/{number:05d}" for number in range(KEYS)]
        write_all(client, [{"op": "put", "key": key, "value": VALUE} for key in (*keys, KEPT)], "strong")
        folders = [cluster.data(name) for name in cluster.names]
        # Deleted sooner, a value would leave the journal of states without ever having had a row.
        wait_until(lambda: [rows(folder) for folder in folders] == [KEYS + 1] * 3, "a row with its value for each key")
        write_all(client, [{"op": "delete", "key": key} for key in keys], "strong")
        wait_until(lambda: min(map(size, folders)) > KEYS * len(VALUE), "all of it to be in the databases")
        wait_until(lambda: [rows(folder) for folder in folders] == [KEYS + 1] * 3, "a row for each key")
        for name in cluster.names:  # together: they stay right for one another
            cluster.set_clock_offset(name, int(1000 * SHORTEST_S))
        wait_until(lambda: [rows(folder) for folder in folders] == [1] * 3, "all rows to go", interval_s=0.5)
        wait_until(lambda: max(map(size, folders)) < KEYS * len(VALUE) // 4, "the room to be given back", 60)
        for name in cluster.names:
            reader = Client(cluster.http_address(name))
            for key in keys[:: KEYS // 20]:
                assert reader.call("GET", f"/v1/kv/{key}").status == 404
            assert reader.call("GET", f"/v1/kv/{KEPT}").body == VALUE.encode()
            reader.close()
        client.close()
