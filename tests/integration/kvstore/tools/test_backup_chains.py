"""Backup files and incremental backups are correct wherever the boundaries of their pages and frames fall."""

import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest

from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.tools.backup import file
from kvstore.tools.backup.chain import chain_entries, differences
from kvstore.tools.backup.file import Backup, BackupHeader, BackupTrailer, BackupWriter, CorruptBackup, entry_size

FRAME_BYTES = 500


@pytest.fixture(autouse=True)
def small_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file, "FRAME_BYTES", FRAME_BYTES)
    monkeypatch.setattr("kvstore.tools.backup.chain.ENTRIES_MAX", 3)


def random_entry(key: bytes, rng: Random) -> SnapshotEntry:
    fences = {"lock": rng.randrange(1, 1000)} if rng.random() < 0.2 else None
    value = None if fences and rng.random() < 0.5 else bytes(rng.choice((0, 9, 600)))
    return SnapshotEntry(key, rng.randrange(1, 1000), value, fences=fences)


async def random_pages(entries: list[SnapshotEntry], rng: Random) -> AsyncIterator[list[SnapshotEntry]]:
    while entries:
        size = rng.randrange(30)
        yield entries[:size]
        entries = entries[size:]


@pytest.mark.parametrize("seed", range(4))
async def test_each_backup_of_a_chain_holds_exactly_the_changes_and_their_totals(tmp_path: Path, seed: int) -> None:
    rng = Random(seed)
    keys = [b"%03d" % number for number in range(150)]
    chain: list[Backup] = []
    before: dict[bytes, SnapshotEntry] = {}
    for number, changed_share in enumerate((1, 0.05, 0, 0.5, 0.05)):
        first, end = sorted(rng.sample(range(len(keys)), 2))
        now = {
            key: before[key] if key in before and rng.random() >= changed_share else random_entry(key, rng)
            for key in keys[first:end]
            if rng.random() >= changed_share / 3
        }
        with BackupWriter(tmp_path / str(number), BackupHeader(str(number), number)) as writer:
            async for block in differences(chain_entries(chain), random_pages(list(now.values()), rng)):
                writer.add_block(block)
            chain.append(backup := writer.finish())

        changes = [now.get(key, SnapshotEntry(key)) for key in keys if now.get(key) != before.get(key)]
        lengths = [len(entry.value) for entry in changes if entry.value is not None]
        assert list(backup.entries()) == changes
        assert list(chain_entries(chain)) == list(now.values())
        assert backup.trailer == BackupTrailer(
            keys=len(lengths),
            deleted=len(changes) - len(lengths),
            version=max((entry.version for entry in changes), default=0),
            fence=max((entry.fences["lock"] for entry in changes if entry.fences), default=0),
            value_bytes=max(lengths, default=0),
        )
        frames = [list(map(entry_size, block)) for block in backup.blocks()]
        assert all(sum(sizes[:-1]) <= FRAME_BYTES for sizes in frames)
        assert all(sum(sizes) > FRAME_BYTES for sizes in frames[:-1])
        before = now


@pytest.mark.parametrize("value_bytes", [1, FRAME_BYTES], ids=["within a frame", "between frames"])
@pytest.mark.parametrize("second_key", [b"a", b"b"])
def test_backup_with_keys_out_of_order_is_not_kept(tmp_path: Path, second_key: bytes, value_bytes: int) -> None:
    with BackupWriter(tmp_path / "backup", BackupHeader("name", 1)) as writer:
        writer.add_block([SnapshotEntry(key, 1, bytes(value_bytes)) for key in (b"b", second_key)])
        with pytest.raises(CorruptBackup, match="out of order"):
            writer.finish()
    assert not list(tmp_path.iterdir())


def test_backup_command_does_not_import_the_code_of_the_nodes() -> None:
    script = "import sys, kvstore.cli.commands.backup.save; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-P", "-c", script], text=True).split()
    assert not {"aiohttp", "structlog", "kvstore.cluster.link", "kvstore.cluster.replica"}.intersection(modules)
