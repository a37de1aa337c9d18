"""Backups are of one moment, whole and checked; what is restored shuts out all who remember the old cluster."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

import kvstore
from kvstore import Incr, Put
from kvstore.api.paths import RESTORE
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.cluster.model.locks.state import RECENT_MAX
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.storage.ballot import ballot_of, unix_ms_of, version_text
from kvstore.tools.backup.chain import chain_entries, load_chain
from kvstore.tools.backup.file import Backup, BackupHeader, BackupWriter
from kvstore.tools.backup.snapshot_client import SnapshotDownload, restore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until

JSON = {"Content-Type": "application/json"}


@pytest.fixture
def lone(tmp_path: Path) -> Iterator[ClusterHarness]:
    with ClusterHarness(tmp_path / "lone", 1, replicas=1) as cluster:
        yield cluster


async def values_of(reading: SnapshotDownload) -> dict[str, bytes]:
    return {one.key.decode(): one.value async for one in reading.entries(lambda _: None) if one.is_user_value}


async def test_a_snapshot_has_all_that_was_acknowledged_nothing_later_and_no_half_transaction(
    cluster3: ClusterHarness,
) -> None:
    written = -1
    is_over = False

    async def transfer() -> None:
        while not is_over:
            one, other = random.sample(range(30), 2)
            await client.txn([Incr(f"bank/{one}", -7), Incr(f"bank/{other}", 7)])

    async def write_in_turn() -> None:
        nonlocal written
        while not is_over:
            await client.put(f"turn/{(written + 1) % 5}", str(written + 1))
            written += 1

    connected = kvstore.connect(cluster3.endpoints, timeout=60, idempotent=False)
    async with connected as client, Nodes(cluster3.endpoints) as nodes, asyncio.TaskGroup() as group:
        await client.batch([Put(f"turn/{number % 5}", str(number)) for number in range(-5, 0)])
        for work in (write_in_turn, *[transfer] * 5):
            group.create_task(work())
        for _ in range(10):
            before = written
            async with SnapshotDownload(nodes) as reading:
                after = written
                values = await values_of(reading)
            assert sum(int(value) for key, value in values.items() if key.startswith("bank/")) == 0
            first, *_, last = sorted(int(values[f"turn/{number}"]) for number in range(5))
            assert before <= first + 4 == last <= after + 1
        is_over = True


async def test_a_snapshot_outlasts_changes_and_a_node_but_not_a_majority(tmp_path: Path) -> None:
    held = {f"large/{number}": os.urandom(1 << 20) for number in range(18)} | {"gone": b"soon"}
    with ClusterHarness(tmp_path) as cluster:
        async with kvstore.connect(cluster.endpoints, timeout=60) as client, Nodes(cluster.endpoints) as nodes:
            for key, value in held.items():
                await client.batch([Put(key, value)])
            async with SnapshotDownload(nodes) as reading:
                await client.batch([*(Put(key, "later") for key in (*held, "new")), kvstore.Delete("gone")])
                await values_of(reading)
                first = next((name for name in cluster.names if name in str(reading.omitted)), "n1")
                cluster.kill(first)
                assert await values_of(reading) == held
                assert f"stored only on {first}" in str(reading.omitted)

                cluster.restart(first)
                cluster.kill(second := cluster.others(first)[0])
                cluster.restart(second)
                with pytest.raises(kvstore.KvstoreError, match="Take a new snapshot"):
                    await values_of(reading)


def test_a_chain_of_backups_fills_a_cluster_of_another_size(
    cluster3: ClusterHarness, lone: ClusterHarness, tmp_path: Path
) -> None:
    old_cli = Cli(cluster3.endpoints)
    new_cli = Cli(lone.endpoints)
    files = [str(tmp_path / name) for name in "abc"]
    with kvstore.connect(cluster3.endpoints, timeout=30) as old, kvstore.connect(lone.endpoints, timeout=30) as new:
        for start in range(3):
            old.batch([Put(f"many/{start}/ü {number}", bytes([number % 256]) * start) for number in range(800)])
        old.put("brief", "{}", ttl=3600, content_type="application/json")
        for command in ("vote colour blue", "token create shop --allow read:shop/"):
            assert old_cli(*command.split()).code == 0
        with old.lock("job") as lock:
            old.put("fenced", "1", fence=(before := lock.fenced))
            assert old_cli("backup", files[0]).json()["keys"] == old.count("")
        old.delete("many/1/ü 1")
        assert old_cli("backup", files[1], "--since", files[0]).json().items() >= {"keys": 0, "deleted": 1}.items()
        old.put("many/2/ü 2", "changed")
        assert old_cli("backup", files[2], "--since", files[1]).json().items() >= {"keys": 1, "deleted": 0}.items()
        assert old_cli("backup", files[0], "--since", files[2]).code == 2
        with old.lock("job") as lock:
            latest = old.put("fenced", "1", fence=(after := lock.fenced))

        aside = Path(files[1]).rename(lone.directory / "moved")
        assert "is missing" in new_cli("restore", files[2]).err
        assert new_cli("restore", files[2], str(aside)).json()["keys"] == old.count("")

        saved, restored = ([(one.key, one.value) for one in client.list(values=True)] for client in (old, new))
        assert restored == saved
        was = old.get("brief")
        now = new.get("brief")
        assert (now.content_type, now.expires_in) == (was.content_type, pytest.approx(was.expires_in, abs=30))
        assert new.get("fenced").version > latest.version
        assert b"blue" in new_cli("vote", "colour").out
        assert b"read:shop/" in new_cli("token", "list").out
        for grants in (1, RECENT_MAX, 0):
            for key, fence in (("fenced", after), ("brief", after), ("absent", before)):
                with pytest.raises(kvstore.Fenced):
                    new.put(key, "late", fence=fence)
            for _ in range(grants):
                with new.lock("job") as anew:
                    new.put("fenced", "2", fence=anew)
        assert new_cli("restore", files[2], str(aside)).code == 4
        assert new.get("fenced").value == b"2"


async def test_a_restore_that_broke_off_goes_on_and_passes_clocks_that_were_ahead(
    lone: ClusterHarness, tmp_path: Path
) -> None:
    cli = Cli(lone.endpoints)
    path = tmp_path / "backup"
    parts = count()
    ahead_ms = unix_ms_of(int(cli("delete", "k").json()["version"], 16)) + 3_600_000
    with BackupWriter(path, BackupHeader("ahead", ahead_ms)) as writer:
        for number in range(4_500):
            writer.add(
                SnapshotEntry(b"%05d" % number, ballot_of(ahead_ms, 0, 0), b"v", "text/plain", 0, {"job": ahead_ms})
            )
        backup = writer.finish()
    (tmp_path / "cut").write_bytes(path.read_bytes()[:-1])
    assert [cli(*words, str(tmp_path / "cut")).code for words in (["restore"], ["backup", "check"])] == [9, 9]

    def break_off(_: object) -> None:
        if next(parts):
            raise InterruptedError

    async with kvstore.connect(lone.endpoints, timeout=30) as client, Nodes(lone.endpoints) as nodes:
        stray = Request("POST", RESTORE, body=b'{"backup": "ahead", "is_last": true}', headers=JSON, is_timed=False)
        with pytest.raises(kvstore.KvstoreError, match="did not begin here"):
            await nodes.send(stray, 30)
        assert await client.count("") == 0
        with pytest.raises(InterruptedError):
            await restore(nodes, [backup], break_off)
        assert cli("count").code == 5
        last = b'{"backup": "ahead", "is_last": true, "entries": [["aw=="]]}'
        with pytest.raises(kvstore.BadRequest, match="last part of a restore must have no entries"):
            await nodes.send(Request("POST", RESTORE, {}, JSON, last, is_timed=False), 30)
        half = cli("backup", str(tmp_path / "half"))
        assert "unfinished restore" in half.err
        assert 0 < half.json()["keys"] < 4_500
        assert cli("restore", str(path)).json()["keys"] == await client.count("") == 4_500
        assert (await client.get("04499")).version > version_text(backup.trailer.version)
        async with client.lock("job") as lock:
            await client.put("04499", "mine", fence=lock)


def test_a_restore_refuses_a_cluster_whose_locks_were_used(lone: ClusterHarness, tmp_path: Path) -> None:
    cli = Cli(lone.endpoints)
    file = str(tmp_path / "backup")
    with kvstore.connect(lone.endpoints, timeout=30) as client, client.lock("job", ttl=600) as lock:
        client.put("k", "saved", fence=lock)
        assert cli("backup", file).code == 0
        client.delete("k")
        refused = cli("restore", file)  # it would free the lock under its holder, whose fence the node knows as good
        assert (refused.code, "locks" in refused.err, client.count("")) == (4, True, 0)


def test_a_restore_that_fails_midway_never_says_that_nothing_was_written(lone: ClusterHarness, tmp_path: Path) -> None:
    with BackupWriter(tmp_path / "backup", BackupHeader("odd", 1)) as writer:
        writer.add(SnapshotEntry(b"large", 1, bytes(1 << 20), "text/plain"))
        writer.add(SnapshotEntry(b"no key \xff", 1, b"", "text/plain"))
        writer.finish()
    ended = Cli(lone.endpoints)("restore", str(tmp_path / "backup"))
    assert (ended.code, "may have only a part" in ended.err) == (6, True), ended.err


def test_a_folder_rotates_on_a_schedule_and_loses_nothing_else(lone: ClusterHarness, tmp_path: Path) -> None:
    cli = Cli(lone.endpoints)
    folder = tmp_path / "backups"
    base = Path(cli("backup", "--to", str(folder)).json()["file"])
    assert cli("backup", str(folder / "mine"), "--since", str(folder)).code == 0
    (folder / "notes").write_text("mine, too")
    assert cli("backup", str(folder / "notes")).code == 2

    with cli.started("backup", "--to", str(folder), "--keep", "2", "--every", "50ms") as schedule:
        try:
            wait_until(lambda: b'"removed": ["' in schedule.stdout.readline(), "one to go")
        finally:
            schedule.kill()
    newest = cli("backup", "--to", str(folder), "--keep", "2").json()

    assert len(set(folder.iterdir()) - {base, folder / "mine", folder / "notes"}) == 2
    assert load_chain([folder / "mine"])[0].path == base
    assert Cli([])("backup", "check", str(folder)).json()["moment"] == newest["moment"]


def test_a_folder_ends_its_chains_outlasts_an_emptied_cluster_and_hides_no_damage(
    lone: ClusterHarness, tmp_path: Path
) -> None:
    cli = Cli(lone.endpoints)
    folder = tmp_path / "backups"
    cli("put", "k", "v")
    folder.mkdir()
    with BackupWriter(folder / "before the restore", BackupHeader("old", 1, "another cluster")) as writer:
        writer.finish()
    assert cli("backup", str(tmp_path / "mixed"), "--since", str(folder)).code == 2
    made = [cli("backup", "--to", str(folder), "--since", str(folder), "--keep", "2").json() for _ in range(4)]
    assert [("since" in one, len(one["removed"])) for one in made] == [(False, 0), (True, 0), (False, 0), (True, 2)]

    cli("delete", "k")
    empty = cli("backup", "--to", str(folder), "--keep", "1").json()
    assert empty["removed"] == []
    assert "has no keys" in cli("restore", str(folder)).err

    Path(empty["file"]).write_bytes(b"")
    assert cli("restore", str(folder)).code == 9
    Path(made[2]["file"]).unlink()
    assert cli("backup", "check", made[3]["file"]).json()["restorable"] is False


def test_a_writer_clears_away_what_a_killed_one_left_but_not_what_another_writes(tmp_path: Path) -> None:
    path = tmp_path / "backup[1]"
    with BackupWriter(path, BackupHeader("first", 1)) as first:
        first.add(SnapshotEntry(b"k", 1, os.urandom(1 << 20)))
        (partial,) = tmp_path.iterdir()
        partial.with_suffix(".killed.partial").write_bytes(partial.read_bytes())
        with BackupWriter(path, BackupHeader("second", 2)):
            first.finish()
    assert list(tmp_path.iterdir()) == [path]


def test_a_backup_has_only_what_its_token_may_see_and_says_so(tmp_path: Path) -> None:
    root = tmp_path / "root"
    reader = str(tmp_path / "reader")
    file = tmp_path / "backup"
    root.write_text("the-root-token-of-these-tests")
    with ClusterHarness(tmp_path, 1, replicas=1, flags=["--root-token-file", str(root)]) as cluster:
        cli = Cli(cluster.endpoints, {"KVSTORE_TOKEN_FILE": str(root)})
        cli("token", "create", "reader", "--allow", "read", "--out", reader)
        cli("put", "k", "v")
        assert "lacks tokens" in cli("backup", str(file), "--token-file", reader).err
    assert [one.key for one in chain_entries([Backup(file)])] == [b"k"]
    assert file.stat().st_mode & 0o777 == 0o600
