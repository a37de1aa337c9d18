"""Quotas as the commands, the adapters and the metrics show them, and on their way through backups and copies."""

import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.request import urlopen

import pytest

import kvstore
from kvstore import Policy, Put, QuotaExceeded, Written
from kvstore.tools.consul.http.responses import error_response
from tests.e2e.cli.test_copy_policies import policies
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until


@pytest.mark.extended
def test_full_quota_passes_through_a_backup_and_a_copy(tmp_path: Path) -> None:
    source, restored, copied = (f"file:{tmp_path}/{name}.db" for name in ("source", "restored", "copied"))
    cli, backup = Cli([], {"XDG_STATE_HOME": str(tmp_path / "state")}), str(tmp_path / "monday.kvbackup")
    with kvstore.connect(source) as client, kvstore.connect(copied) as target:
        client.put_many({"a/1": "x", "a/2": "y", "a/3": "z"})
        target.put("other", "")
    assert cli("--endpoints", source, "policy", "set", "a/", "--keys-max", "2", "--bytes-max", "1KiB").code == 0
    refused = cli("--endpoints", source, "put", "a/4", "x")
    assert (refused.code, "'a/' uses 3 of 2 keys" in refused.err) == (5, True)
    assert cli("copy", source, backup).code == 0
    assert cli("copy", backup, restored).code == 0
    assert cli("copy", source, copied, "--prefix", "a/", "--policies").code == 0
    assert policies(restored) == policies(copied) == [Policy("a/", None, None, None, 2, 1_024, 3, 12)]


def test_file_counts_the_writes_of_a_release_without_quotas(tmp_path: Path) -> None:
    path = tmp_path / "shared.db"
    with kvstore.connect(f"file:{path}") as client:
        client.set_policy("a/", keep_versions=5, bytes_max=100)
        client.put_many({"a/1": "x", "a/2": "y"})
        with closing(sqlite3.connect(path)) as other, other:
            assert other.execute("SELECT prefix, bound, keys FROM quota_sums").fetchall() == [(b"a/", b"a/\xff", 2)]
            other.execute("DELETE FROM entries WHERE key = ?", (b"a/1",))
            other.execute("DELETE FROM registers WHERE key = ?", (b"\0history/a/1",))
        assert [(each.keys_used, each.bytes_used) for each in client.policies()] == [(1, 8)]


def test_cluster_refuses_the_rest_of_a_batch_and_reports_its_usage(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster, kvstore.connect(cluster.endpoints, timeout=60) as client:
        client.set_policy('"a/', keys_max=40)
        results = client.batch([Put(f'"a/{number}', "x") for number in range(100)])
        assert sorted(map(type, results), key=str) == [QuotaExceeded] * 60 + [Written] * 40
        with kvstore.connect(cluster.endpoints[0], timeout=60, routing=False) as first:
            assert first.policies()[0].keys_used == 40
            with pytest.raises(QuotaExceeded) as refused:
                first.put('"a/new', "x")
        assert (refused.value.status, refused.value.fields["outcome"]) == (409, "not-applied")
        assert error_response(refused.value).status == 413
        with urlopen(f"{cluster.endpoints[0]}/metrics") as response:
            metrics = response.read().decode()
        for name in ("usage", "limit"):
            assert f'kvstore_quota_{name}{{prefix="\\"a/",unit="keys"}} 40' in metrics
        client.set_policy("", keys_max=1)
        with client.lock("lock") as lock, client.election("election"):
            assert lock.fence


def test_rollback_uses_the_room_that_its_deletes_free(tmp_path: Path) -> None:
    store = f"file:{tmp_path}/shared.db"
    with kvstore.connect(store) as client:
        client.set_policy("a/", keep_versions=5, keys_max=1)
        client.put("a/1", "old")
        good = datetime.now(UTC) + timedelta(milliseconds=10)
        wait_until(lambda: datetime.now(UTC) > good + timedelta(milliseconds=10), "that time has passed")
        client.delete("a/1")
        client.put("a/2", "new")
        assert Cli([store])("rollback", "--prefix", "a/", "--to", good.isoformat(), "--yes").code == 0
        assert [entry.key for entry in client.list("a/")] == ["a/1"]


def test_refused_rollback_gives_advice_that_keeps_the_history(tmp_path: Path) -> None:
    store = f"file:{tmp_path}/shared.db"
    with kvstore.connect(store) as client:
        client.set_policy("a/", keep_versions=5, bytes_max=250)
        version = client.put("a/1", "x" * 100).version
        good = datetime.now(UTC) + timedelta(milliseconds=10)
        wait_until(lambda: datetime.now(UTC) > good + timedelta(milliseconds=10), "that time has passed")
        client.delete("a/1")
        for arguments in (("a/1", version), ("--prefix=a/", "--to", good.isoformat(), "--yes")):
            message = Cli([store])("rollback", *arguments).err
            assert "Raise the quota with `kvstore policy update`. Do not erase the history" in message
        client.update_policy("a/", bytes_max=500)
        assert Cli([store])("rollback", "--prefix=a/", *message.split()[-2:], "--yes").json()["restored"] == 1


@pytest.mark.extended
def test_majority_can_raise_remove_and_lower_a_quota(tmp_path: Path, caplog) -> None:
    with ClusterHarness(tmp_path) as cluster, kvstore.connect(cluster.url("n1"), timeout=60, routing=False) as client:
        client.set_policy("a/", keys_max=1, keep_versions=2)
        client.set_policy("b/", keys_max=1)
        client.put_many({"a/1": "", "b/1": ""})
        cluster.kill("n3")
        for _ in range(2):
            assert client.update_policy("a/", keys_max=2).keys_max == 2
        assert "may apply on n3" in caplog.text
        assert client.remove_policy("b/")
        client.put_many({"a/2": "", "b/2": ""})
        client.update_policy("a/", keys_max=1)
        with pytest.raises(kvstore.QuotaExceeded):
            client.put("a/3", "")
        assert client.update_policy("a/", keys_max=None) == Policy("a/", keep_versions=2)
