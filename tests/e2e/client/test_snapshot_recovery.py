"""Snapshot listings, and the watches that start from them, when the store loses the snapshot or a member."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import kvstore
from tests.support.client_helpers import next_events
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.etcd import EtcdCluster
from tests.support.transfers import Transfers, check_one_moment

ACCOUNTS = 1_100
"""More keys than fit into one page."""


def test_range_of_several_transactions_is_too_large_while_a_file_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.backends.file.snapshots.ROWS_MAX", 1)
    with kvstore.open(tmp_path / "app.db") as db, ThreadPoolExecutor(1) as pool:
        db.put_many({"a": "", "b": ""})
        with pytest.raises(kvstore.TooLarge, match=r"The file changed.*narrower prefix"):
            db.count(snapshot=True, timeout=0.1, progress=lambda _: pool.submit(db.put, "a", "").result())
        assert db.count(snapshot=True) == 2


@pytest.mark.cluster
@pytest.mark.extended
def test_count_starts_again_after_a_compaction_until_its_timeout(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path, 1) as etcd, kvstore.connect(etcd.address, timeout=30) as db:
        db.put_many({f"k{number}": "" for number in range(ACCOUNTS)})
        compactions = []

        def compact(_: int) -> None:
            revision = etcd.call("kv/put", key="aw==", value="")["header"]["revision"]  # The key is "k".
            compactions.append(etcd.call("kv/compaction", revision=revision))

        assert db.count("k", snapshot=True, progress=lambda total: compactions or compact(total)) == ACCOUNTS + 1
        with pytest.raises(kvstore.ReadTimedOut, match=r"had to start again.*has compacted"):
            db.count("k", snapshot=True, progress=compact, timeout=3)


@pytest.mark.cluster
@pytest.mark.extended
def test_watches_start_from_one_moment_and_miss_nothing_while_nodes_are_killed(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 3) as nodes, kvstore.connect(nodes.endpoints, timeout=30) as db:
        watches = []
        with Transfers(db, "bank/", ACCOUNTS) as transfers:
            for name in ("n1", "n2"):
                for change in (nodes.kill, nodes.restart):
                    deleted = {entry.key for entry in db.list("bank/")}
                    watch = db.watch("bank/", values=True, initial=True, snapshot=True)
                    change(name)
                    mirror = {event.key: event.text for event in watch.initial_events()}
                    check_one_moment(mirror, ACCOUNTS)
                    watches.append((watch, mirror, deleted - mirror.keys()))
                    goal = transfers.count + 10
                    wait_until(lambda goal=goal: transfers.count >= goal, "more transfers")
        final = {entry.key: entry.text for entry in db.list("bank/", values=True)}
        for watch, mirror, deleted in watches:
            while mirror != final:
                (event,) = next_events(watch)
                assert event.key not in deleted  # A key is never used twice, so this would be an older state.
                if event.kind == "put":
                    mirror[event.key] = event.text
                else:
                    del mirror[event.key]
                    deleted.add(event.key)
