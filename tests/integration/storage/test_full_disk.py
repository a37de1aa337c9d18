"""SqliteEngine on a disk that is really full. The disk is a small tmpfs in a private mount namespace."""

import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.storage.engine import StorageBatch
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.engine import SqliteEngine
from tests.support.repository import ROOT
from tests.support.requirements import cannot_run, require_program
from tests.support.tiers import quick_first

MOUNT = 'mount -t tmpfs -o size=$1 none "$2" || exit 77; '
CHILD = '"$3" -m tests.integration.storage.child_processes '
MOUNT_FAILED_EXIT_CODE = 77


def run_on_small_disk(script: str, size: str, directory: Path) -> list[str]:
    """Run a shell script with a tmpfs of this size mounted on the directory, and return its output lines.

    The test is skipped if mounting is not permitted.
    """
    unshare = require_program("unshare")
    command = [unshare, "--user", "--map-root-user", "--mount", "sh", "-c", MOUNT + script, "sh", size, str(directory)]
    result = subprocess.run(
        [*command, sys.executable], cwd=ROOT, text=True, capture_output=True, check=False, timeout=120
    )
    if result.returncode == MOUNT_FAILED_EXIT_CODE or result.stderr.startswith("unshare:"):
        cannot_run(f"mounting a file system is not permitted: {result.stderr.strip()}")
    print(result.stderr)
    return result.stdout.splitlines()


@pytest.mark.parametrize("size", quick_first(1, ["1m", "3m"]))
def test_full_disk_rejects_writes_until_space_is_freed_and_loses_nothing(tmp_path: Path, size: str) -> None:
    script = f'{CHILD} fill_disk "$2"; echo "ended $?"; {CHILD} verify_after_full_disk "$2"'
    lines = run_on_small_disk(script, size, tmp_path)
    first, second = (int(line.split()[1]) for line in lines if line.startswith("full"))
    assert f"acknowledged {first + 1}" in lines, "the rejected batch must succeed when it is retried"
    assert second > first + 1
    assert lines[-2:] == ["ended 137", f"found {second}, intact"]


def test_write_ahead_log_never_fills_the_disk(tmp_path: Path) -> None:
    lines = run_on_small_disk(f'{CHILD} overwrite "$2"', "3m", tmp_path)
    assert lines == [f"acknowledged {number}" for number in range(1, 100)]


@pytest.mark.extended
def test_deletes_succeed_on_a_disk_that_another_program_has_filled(tmp_path: Path) -> None:
    """The deleted values are larger than the space available for the log, and the engine restarts between rounds."""
    lines = run_on_small_disk(f'for _ in 1 2 3; do {CHILD} delete_on_full_disk "$2"; done', "32m", tmp_path)
    assert lines == ["left 12", "left 4", "left 0"]


def test_promises_for_a_large_value_leave_space_to_delete_it(tmp_path: Path) -> None:
    assert run_on_small_disk(f'{CHILD} promise_on_nearly_full_disk "$2"', "16m", tmp_path) == ["deleted"]


def test_journal_on_a_small_disk_leaves_space_for_its_flush(tmp_path: Path) -> None:
    assert run_on_small_disk(f'{CHILD} journal_on_small_disk "$2"', "16m", tmp_path) == ["flushed"]


def test_space_of_the_log_is_reclaimed_on_a_nearly_full_disk(tmp_path: Path) -> None:
    assert run_on_small_disk(f'{CHILD} reclaim_on_nearly_full_disk "$2"', "16m", tmp_path) == ["log 0"]


async def test_disk_space_for_the_log_index_is_allocated_at_startup(tmp_path: Path) -> None:
    engine = SqliteEngine(tmp_path)
    await engine.open()
    index = tmp_path / "kvstore.db-shm"

    def index_allocation() -> tuple[int, bool]:
        status = index.stat()
        return status.st_size, status.st_blocks * 512 >= status.st_size

    assert index_allocation() == (schema.LOG_INDEX_BYTES, True)
    reader = sqlite3.connect(tmp_path / "kvstore.db", isolation_level=None)
    reader.execute("BEGIN")
    reader.execute("SELECT * FROM records").fetchall()  # An open read transaction makes the log grow.
    for number in range(1, 9):
        state = ReplicaState(number, Record(number, number, False, os.urandom(4_000_000)))
        await engine.write(StorageBatch({b"%d" % number: state}))
    assert (tmp_path / "kvstore.db-wal").stat().st_size > 7_000 * 4_096
    assert index_allocation() == (schema.LOG_INDEX_BYTES, True)
    reader.close()
    await engine.close()
    assert not index.exists()
