"""`kvstore backup` and `kvstore restore` on real nodes.

A backup is a consistent, complete and checksummed snapshot. A restored cluster rejects the fencing tokens of the old
one.
"""

import asyncio
import os
import random
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
from msgspec.structs import replace

import kvstore
from kvstore import Incr, Put
from kvstore.api.bodies.snapshot_pages import PACKED_SNAPSHOT_TYPE
from kvstore.api.paths import RESTORE
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.cluster.model.locks.state import RECENT_MAX
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.cluster.snapshots.service import PAGE_KEYS
from kvstore.storage.ballot import ballot_of, unix_ms_of, version_text
from kvstore.tools.backup.chain import chain_entries, load_chain
from kvstore.tools.backup.file import Backup, BackupHeader, BackupWriter
from kvstore.tools.backup.rotation import file_name
from kvstore.tools.backup.snapshot_client import SnapshotDownload, restore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.relay import Relay

JSON = {"Content-Type": "application/json"}


@pytest.fixture
def single_node(tmp_path: Path) -> Iterator[ClusterHarness]:
    with ClusterHarness(tmp_path / "lone", 1, replicas=1) as cluster:
        yield cluster


async def user_entries(download: SnapshotDownload) -> list[SnapshotEntry]:
    return [entry async for block in download.blocks(lambda _: None) for entry in block if entry.is_user_value]


async def values_of(download: SnapshotDownload) -> dict[str, bytes]:
    return {entry.key.decode(): entry.value for entry in await user_entries(download)}


@pytest.mark.extended
async def test_snapshot_of_several_pages_has_each_live_key_once(single_node: ClusterHarness) -> None:
    keys = [f"k/{number:05}" for number in range(5 * PAGE_KEYS + 50)]
    deleted = keys[3 * PAGE_KEYS + 500 :][:10]
    async with kvstore.connect(single_node.endpoints, timeout=60) as client, Nodes(single_node.endpoints) as nodes:
        for start in range(0, len(keys), 1000):
            await client.batch([Put(key, key) for key in keys[start : start + 1000]])
        await client.batch([kvstore.Delete(key) for key in deleted])
        async with SnapshotDownload(nodes) as download:
            found = [entry.key.decode() for entry in await user_entries(download)]
    assert found == [key for key in keys if key not in deleted]


@pytest.mark.extended
async def test_snapshot_has_all_acknowledged_writes_no_later_ones_and_no_partial_transaction(
    cluster3: ClusterHarness,
) -> None:
    written = -1
    is_done = False

    async def transfer() -> None:
        while not is_done:
            payer, payee = random.sample(range(30), 2)
            await client.txn([Incr(f"bank/{payer}", -7), Incr(f"bank/{payee}", 7)])

    async def write_sequence() -> None:
        nonlocal written
        while not is_done:
            await client.put(f"turn/{(written + 1) % 5}", str(written + 1))
            written += 1

    connected = kvstore.connect(cluster3.endpoints, timeout=60, idempotent=False)
    async with connected as client, Nodes(cluster3.endpoints) as nodes, asyncio.TaskGroup() as group:
        await client.batch([Put(f"turn/{number % 5}", str(number)) for number in range(-5, 0)])
        for work in (write_sequence, *[transfer] * 5):
            group.create_task(work())
        for _ in range(10):
            before = written
            async with SnapshotDownload(nodes) as download:
                after = written
                values = await values_of(download)
            assert sum(int(value) for key, value in values.items() if key.startswith("bank/")) == 0
            first, *_, last = sorted(int(values[f"turn/{number}"]) for number in range(5))
            assert before <= first + 4 == last <= after + 1
        is_done = True


async def test_snapshot_is_the_same_in_json_and_in_messagepack(
    single_node: ClusterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = {f"key/{number}": bytes([number]) * (1 << 20) for number in range(6)}
    media_types = set()
    async with kvstore.connect(single_node.endpoints, timeout=60) as client, Nodes(single_node.endpoints) as nodes:
        send = nodes.send

        async def send_with_accept(request: Request, timeout_s: float) -> NodeResponse:
            response = await send(replace(request, headers={**request.headers, **accept}), timeout_s)
            media_types.add(response.headers["Content-Type"])
            return response

        for key, value in expected.items():
            await client.put(key, value)
        async with SnapshotDownload(nodes) as download:
            monkeypatch.setattr(nodes, "send", send_with_accept)
            for accept, media_type in (({"Accept": "*/*"}, "application/json"), ({}, PACKED_SNAPSHOT_TYPE)):  # noqa: B007
                media_types.clear()
                assert (await values_of(download), media_types) == (expected, {media_type})


@pytest.mark.extended
async def test_snapshot_survives_writes_and_the_loss_of_one_node_but_not_of_a_majority(tmp_path: Path) -> None:
    expected = {f"large/{number}": os.urandom(1 << 20) for number in range(18)} | {"gone": b"soon"}
    with ClusterHarness(tmp_path) as cluster:
        async with kvstore.connect(cluster.endpoints, timeout=60) as client, Nodes(cluster.endpoints) as nodes:
            for key, value in expected.items():
                await client.batch([Put(key, value)])
            async with SnapshotDownload(nodes) as download:
                await client.batch([*(Put(key, "later") for key in (*expected, "new")), kvstore.Delete("gone")])
                await values_of(download)
                first = next((name for name in cluster.names if name in str(download.omitted)), "n1")
                cluster.kill(first)
                assert await values_of(download) == expected
                assert f"stored only on {first}" in str(download.omitted)

                cluster.restart(first)
                cluster.kill(second := cluster.others(first)[0])
                cluster.restart(second)
                with pytest.raises(kvstore.KvstoreError, match="Take a new snapshot"):
                    await values_of(download)


@pytest.mark.extended
def test_backup_chain_restores_into_a_cluster_of_another_size(
    cluster3: ClusterHarness, single_node: ClusterHarness, tmp_path: Path
) -> None:
    old_cli = Cli(cluster3.endpoints)
    new_cli = Cli(single_node.endpoints)
    files = [str(tmp_path / name) for name in "abc"]
    with (
        kvstore.connect(cluster3.endpoints, timeout=30) as old,
        kvstore.connect(single_node.endpoints, timeout=30) as new,
    ):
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

        moved = Path(files[1]).rename(single_node.directory / "moved")
        assert "is missing" in new_cli("restore", files[2]).err
        result = new_cli("restore", files[2], str(moved))
        assert result.json()["keys"] == old.count("")
        assert "access tokens were restored as expired" in result.err

        saved, restored = ([(entry.key, entry.value) for entry in client.list(values=True)] for client in (old, new))
        assert restored == saved
        original = old.get("brief")
        copied = new.get("brief")
        assert (copied.content_type, copied.expires_in) == (
            original.content_type,
            pytest.approx(original.expires_in, abs=30),
        )
        assert new.get("fenced").version > latest.version
        assert b"blue" in new_cli("vote", "colour").out
        assert b"read:shop/" in new_cli("token", "list").out
        for grants in (1, RECENT_MAX, 0):
            for key, fence in (("fenced", after), ("brief", after), ("absent", before)):
                with pytest.raises(kvstore.Fenced):
                    new.put(key, "late", fence=fence)
            for _ in range(grants):
                with new.lock("job") as new_lock:
                    new.put("fenced", "2", fence=new_lock)
        assert new_cli("restore", files[2], str(moved)).code == 4
        assert new.get("fenced").value == b"2"


@pytest.mark.extended
async def test_interrupted_restore_resumes_and_handles_versions_from_a_clock_that_was_ahead(
    single_node: ClusterHarness, tmp_path: Path
) -> None:
    cli = Cli(single_node.endpoints)
    path = tmp_path / "backup"
    parts = count()
    ahead_ms = unix_ms_of(int(cli("delete", "k").json()["version"], 16)) + 3_600_000
    with BackupWriter(path, BackupHeader("ahead", ahead_ms)) as writer:
        for number in range(4_500):
            writer.add_block(
                [SnapshotEntry(b"%05d" % number, ballot_of(ahead_ms, 0, 0), b"v", "text/plain", 0, {"job": ahead_ms})]
            )
        backup = writer.finish()
    (tmp_path / "cut").write_bytes(path.read_bytes()[:-1])
    assert [cli(*arguments, str(tmp_path / "cut")).code for arguments in (["restore"], ["backup", "check"])] == [9, 9]

    def interrupt(_: object) -> None:
        if next(parts):
            raise InterruptedError

    async with kvstore.connect(single_node.endpoints, timeout=30) as client, Nodes(single_node.endpoints) as nodes:
        orphan_part = Request(
            "POST", RESTORE, body=b'{"backup": "ahead", "is_last": true}', headers=JSON, is_timed=False
        )
        with pytest.raises(kvstore.KvstoreError, match="did not begin here"):
            await nodes.send(orphan_part, 30)
        assert await client.count("") == 0
        with pytest.raises(InterruptedError):
            await restore(nodes, [backup], interrupt)
        assert cli("count").code == 5
        last = b'{"backup": "ahead", "is_last": true, "entries": [["aw=="]]}'
        with pytest.raises(kvstore.BadRequest, match="last part of a restore must have no entries"):
            await nodes.send(Request("POST", RESTORE, {}, JSON, last, is_timed=False), 30)
        partial = cli("backup", str(tmp_path / "half"))
        assert "unfinished restore" in partial.err
        assert 0 < partial.json()["keys"] < 4_500
        assert cli("restore", str(path)).json()["keys"] == await client.count("") == 4_500
        assert (await client.get("04499")).version > version_text(backup.trailer.version)
        async with client.lock("job") as lock:
            await client.put("04499", "mine", fence=lock)


def test_restore_rejects_a_cluster_whose_locks_were_used(single_node: ClusterHarness, tmp_path: Path) -> None:
    cli = Cli(single_node.endpoints)
    file = str(tmp_path / "backup")
    with kvstore.connect(single_node.endpoints, timeout=30) as client, client.lock("job", ttl=600) as lock:
        client.put("k", "saved", fence=lock)
        assert cli("backup", file).code == 0
        client.delete("k")
        # A restore would free the lock while the node still accepts the holder's fencing token.
        rejected = cli("restore", file)
        assert (rejected.code, "locks" in rejected.err, client.count("")) == (4, True, 0)


def test_signal_before_the_first_response_reports_that_the_restore_may_have_begun(
    single_node: ClusterHarness, tmp_path: Path
) -> None:
    with BackupWriter(tmp_path / "backup", BackupHeader("small", 1)) as writer:
        writer.add_block([SnapshotEntry(b"k", 1, b"v", "text/plain")])
        writer.finish()
    with Relay(single_node.endpoints[0]) as relay:

        def hold_the_response(request: bytes) -> bool:
            if RESTORE.encode() in request:
                relay.is_open.clear()
            return False

        relay.fail_after(hold_the_response)
        with Cli([relay.address]).started("restore", str(tmp_path / "backup")) as process:
            wait_until(lambda: not relay.is_open.is_set(), "the restore's first request")
            process.terminate()
            assert b"may have begun the restore" in process.communicate(timeout=30)[1]
    assert Cli(single_node.endpoints)("restore", str(tmp_path / "backup")).json()["keys"] == 1


def test_lost_first_response_reports_that_the_restore_may_have_begun(
    single_node: ClusterHarness, tmp_path: Path
) -> None:
    with BackupWriter(tmp_path / "backup", BackupHeader("empty", 1)) as writer:
        writer.finish()
    with Relay(single_node.endpoints[0]) as relay:
        refusal = b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n"
        relay.fail_after(lambda request: RESTORE.encode() in request, then=refusal)
        failed = Cli([relay.address])("restore", str(tmp_path / "backup"))
    assert (failed.code, "may have begun the restore" in failed.err) == (6, True), failed.err
    assert "does no harm" not in failed.err
    assert Cli(single_node.endpoints)("restore", str(tmp_path / "backup")).code == 0


def test_restore_that_fails_midway_reports_an_unknown_outcome(single_node: ClusterHarness, tmp_path: Path) -> None:
    with BackupWriter(tmp_path / "backup", BackupHeader("odd", 1)) as writer:
        writer.add_block([SnapshotEntry(b"large", 1, bytes(1 << 20), "text/plain")])
        writer.add_block([SnapshotEntry(b"no key \xff", 1, b"", "text/plain")])
        writer.finish()
    result = Cli(single_node.endpoints)("restore", str(tmp_path / "backup"))
    assert (result.code, "may have only a part" in result.err) == (6, True), result.err


@pytest.mark.extended
def test_scheduled_backups_rotate_and_leave_other_files_alone(single_node: ClusterHarness, tmp_path: Path) -> None:
    cli = Cli(single_node.endpoints)
    directory = tmp_path / "backups"
    base = Path(cli("backup", "--to", str(directory)).json()["file"])
    assert cli("backup", str(directory / "mine"), "--since", str(directory)).code == 0
    (directory / "notes").write_text("mine, too")
    assert cli("backup", str(directory / "notes")).code == 2

    with cli.started("backup", "--to", str(directory), "--keep", "2", "--every", "50ms") as schedule:
        try:
            wait_until(lambda: b'"removed": ["' in schedule.stdout.readline(), "an old backup to be removed")
        finally:
            schedule.kill()
    newest = cli("backup", "--to", str(directory), "--keep", "2").json()

    assert len(set(directory.iterdir()) - {base, directory / "mine", directory / "notes"}) == 2
    assert load_chain([directory / "mine"])[0].path == base
    assert Cli([])("backup", "check", str(directory)).json()["moment"] == newest["moment"]


def test_keep_days_keeps_every_recent_backup_and_keep_is_the_minimum(
    single_node: ClusterHarness, tmp_path: Path
) -> None:
    cli = Cli(single_node.endpoints)
    cli("put", "k", "v")
    header = load_chain([Path(cli("backup", "--to", str(tmp_path)).json()["file"])])[0].header
    moments = [header.moment_ms - hours * 3_600_000 for hours in (1, 2, 47, 49, 100)]
    for moment_ms in moments:
        with BackupWriter(
            tmp_path / file_name(moment_ms), BackupHeader(str(moment_ms), moment_ms, header.cluster_id)
        ) as writer:
            writer.finish()

    for keep, removed_ms in (("6", moments[4]), ("2", moments[3])):
        report = cli("backup", "--to", str(tmp_path), "--keep-days", "2", "--keep", keep).json()
        assert report["removed"] == [file_name(removed_ms)]


@pytest.mark.extended
def test_backup_directory_limits_chains_keeps_data_after_an_empty_backup_and_reports_corruption(
    single_node: ClusterHarness, tmp_path: Path
) -> None:
    cli = Cli(single_node.endpoints)
    directory = tmp_path / "backups"
    cli("put", "k", "v")
    directory.mkdir()
    with BackupWriter(directory / "before the restore", BackupHeader("old", 1, "another cluster")) as writer:
        writer.finish()
    assert cli("backup", str(tmp_path / "mixed"), "--since", str(directory)).code == 2
    reports = [cli("backup", "--to", str(directory), "--since", str(directory), "--keep", "2").json() for _ in range(4)]
    assert [("since" in report, len(report["removed"])) for report in reports] == [
        (False, 0),
        (True, 0),
        (False, 0),
        (True, 2),
    ]

    cli("delete", "k")
    empty = cli("backup", "--to", str(directory), "--keep", "1").json()
    assert empty["removed"] == []
    assert "has no keys" in cli("restore", str(directory)).err

    Path(empty["file"]).write_bytes(b"")
    assert cli("restore", str(directory)).code == 9
    Path(reports[2]["file"]).unlink()
    checked = cli("backup", "check", reports[3]["file"])
    assert (checked.code, checked.json()["restorable"]) == (9, False)


@pytest.mark.extended
def test_backup_and_its_restore_succeed_while_a_member_is_down(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 3) as cluster:
        cli, file = Cli([cluster.url("n1")]), str(tmp_path / "a.kvbackup")
        assert cli("put", "k", "v").code == 0
        cluster.kill("n3")
        saved = cli("backup", file)
        assert (saved.code, "only on n3" in saved.err) == (0, True)
        assert (cli("backup", "check", file).code, cli("delete", "k").code, cli("restore", file).code) == (0, 0, 0)
        assert cli("exists", "k").code == 0


def test_backup_of_a_chosen_prefix_does_not_count_as_incomplete(tmp_path: Path) -> None:
    cli, file = Cli([f"file:{tmp_path}/app.db"]), f"{tmp_path}/a.kvbackup"
    assert cli("put", "a/k", "v").code == cli("copy", f"{tmp_path}/app.db", file, "--prefix=a/").code == 0
    checked = cli("backup", "check", file)
    assert (checked.code, "lacks all but the keys" in checked.err) == (0, True)


def test_writer_removes_the_partial_file_of_a_killed_writer_but_not_of_a_running_one(tmp_path: Path) -> None:
    path = tmp_path / "backup[1]"
    with BackupWriter(path, BackupHeader("first", 1)) as first:
        first.add_block([SnapshotEntry(b"k", 1, os.urandom(1 << 20))])
        (partial,) = tmp_path.iterdir()
        partial.with_suffix(".killed.partial").write_bytes(partial.read_bytes())
        with BackupWriter(path, BackupHeader("second", 2)):
            first.finish()
    assert list(tmp_path.iterdir()) == [path]


def test_backup_has_only_what_its_token_may_read_and_fails_unless_that_is_allowed(tmp_path: Path) -> None:
    root = tmp_path / "root"
    reader = str(tmp_path / "reader")
    file = tmp_path / "backup"
    root.write_text("the-root-token-of-these-tests")
    with ClusterHarness(tmp_path, 1, replicas=1, flags=["--root-token-file", str(root)]) as cluster:
        cli = Cli(cluster.endpoints, {"KVSTORE_TOKEN_FILE": str(root)})
        cli("token", "create", "reader", "--allow", "read", "--out", reader)
        cli("put", "k", "v")
        rotating = ("backup", "--to", str(tmp_path / "backups"), "--keep", "1")
        complete = cli(*rotating).json()["file"]
        results = [cli(*rotating, "--token-file", reader) for _ in range(2)]
        assert [result.code for result in results] == [9, 9]
        assert {*map(str, (tmp_path / "backups").iterdir())} == {complete, results[1].json()["file"]}

        for command in (("backup", str(file), "--token-file", reader), ("backup", "check", str(file))):
            result = cli(*command)
            assert (result.code, "lacks tokens" in result.err) == (9, True)
            assert cli(*command, "--allow-incomplete").code == 0
        cli("delete", "k")
        assert (cli("restore", str(file)).code, cli("exists", "k").code) == (9, 3)
        assert (cli("restore", str(file), "--allow-incomplete").code, cli("exists", "k").code) == (0, 0)
    assert [entry.key for entry in chain_entries([Backup(file)])] == [b"k"]
    assert file.stat().st_mode & 0o777 == 0o600
