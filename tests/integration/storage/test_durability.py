"""Acknowledged writes survive killed processes and failed commits, and are synced before they are acknowledged."""

import asyncio
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvstore.cluster.replica.hash_trees import HashTrees, digest
from kvstore.storage.engine import CommitFailed, DataDirectoryLocked
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite.engine import SqliteEngine
from tests.integration.storage.child_processes import KEYS_PER_BATCH, PARTITIONS, hints_of, numbered_batch
from tests.support.repository import ROOT
from tests.support.requirements import cannot_run, require_program
from tests.support.tiers import quick_first

Child = subprocess.Popen[str]


@pytest.fixture
def start_child() -> Iterator[Callable[..., Child]]:
    """Provide a function that starts a task of child_processes.py. All children are killed when the test ends."""
    started: list[Child] = []

    def start(*arguments: object, under: tuple[str, ...] = ()) -> Child:
        command = [*under, sys.executable, "-m", "tests.integration.storage.child_processes", *map(str, arguments)]
        process = subprocess.Popen(command, cwd=ROOT, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        started.append(process)
        return process

    yield start
    for process in started:
        process.kill()
        process.communicate()


def next_line(process: Child) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def kill_and_collect(process: Child) -> list[str]:
    """Kill the process with SIGKILL, and return the output lines that have not been read yet."""
    process.kill()
    assert process.stdout is not None
    rest = process.stdout.read().splitlines()
    process.wait()
    return rest


def acknowledged(lines: list[str]) -> list[int]:
    return [int(line.split()[1]) for line in lines if re.fullmatch(r"acknowledged \d+", line)]


async def verify_batches(directory: Path) -> tuple[int, int]:
    """Check that the directory holds complete batches 1 to N and no later one. Return N and the commit sequence."""
    engine = SqliteEngine(directory)
    await engine.open()
    try:
        count = engine.commit_sequence
        if count:
            assert engine.metadata["last"] == b"%d" % count
            assert await engine.displaced_writes() == numbered_batch(count).displaced
        expected = {
            key: state for number in range(1, count + 1) for key, state in numbered_batch(number).states.items()
        }
        assert expected == await engine.load(list(expected))
        uncommitted = [b"%d/%d" % (count + 1, index) for index in range(KEYS_PER_BATCH)]
        assert await engine.load(uncommitted) == dict.fromkeys(uncommitted, ReplicaState())
        return count, engine.commit_sequence
    finally:
        await engine.close()


@pytest.mark.parametrize("wait_for", quick_first(1, [1, 40, 333]))
async def test_acknowledged_writes_survive_sigkill(
    start_child: Callable[..., Child], tmp_path: Path, wait_for: int
) -> None:
    writer = start_child("write", tmp_path / "data", 1_000_000)
    lines = [next_line(writer) for _ in range(wait_for)] + kill_and_collect(writer)
    last = acknowledged(lines)[-1]
    assert last >= wait_for
    found, _ = await verify_batches(tmp_path / "data")
    assert found in (last, last + 1), "only the commit in progress may be unacknowledged"


async def test_second_process_is_rejected_with_the_pid_that_holds_the_directory(
    start_child: Callable[..., Child], tmp_path: Path
) -> None:
    holder = start_child("hold", tmp_path / "data")
    assert next_line(holder) == f"open {holder.pid}"
    with pytest.raises(DataDirectoryLocked, match=rf"process {holder.pid} is using .*Nothing was changed"):
        await SqliteEngine(tmp_path / "data").open()
    second = start_child("hold", tmp_path / "data")
    assert next_line(second).startswith(f"DataDirectoryLocked: Data directory locked: process {holder.pid} ")


async def test_directory_lock_is_released_when_its_holder_is_killed(
    start_child: Callable[..., Child], tmp_path: Path
) -> None:
    holder = start_child("hold", tmp_path / "data")
    assert next_line(holder) == f"open {holder.pid}"
    kill_and_collect(holder)
    engine = SqliteEngine(tmp_path / "data")
    await engine.open()
    await engine.close()


async def test_process_exits_even_if_the_engine_was_not_closed(
    start_child: Callable[..., Child], tmp_path: Path
) -> None:
    process = start_child("exit_without_closing", tmp_path / "data")
    assert await asyncio.to_thread(process.wait, 20) == 3
    assert await verify_batches(tmp_path / "data") == (1, 1)


async def test_failed_commit_disables_the_engine_and_loses_no_acknowledged_write(
    start_child: Callable[..., Child], tmp_path: Path
) -> None:
    writer = start_child("write_until_commit_fails", tmp_path / "data")
    output, _ = await asyncio.to_thread(writer.communicate)
    lines = output.splitlines()
    (failure,) = [line for line in lines if line.startswith("failed")]
    assert "may or may not be on disk" in failure
    assert lines[-4:] == ["rejected write", "rejected load", "rejected scan", "rejected displaced_writes"]
    assert writer.returncode == 0, "the engine must still close after a failed commit"
    last = acknowledged(lines)[-1]
    found, _ = await verify_batches(tmp_path / "data")
    assert found in (last, last + 1)


async def test_flipped_bit_in_the_log_lowers_the_commit_sequence(
    start_child: Callable[..., Child], tmp_path: Path
) -> None:
    writer = start_child("write", tmp_path / "data", 1_000_000)
    lines = [next_line(writer) for _ in range(50)] + kill_and_collect(writer)
    log = tmp_path / "data" / "kvstore.db-wal"
    content = bytearray(log.read_bytes())
    content[content.index(b"25" * 100)] ^= 1
    log.write_bytes(content)
    found, sequence = await verify_batches(tmp_path / "data")
    assert found == sequence < acknowledged(lines)[-1], "peers detect lost commits by a lower commit sequence"


def unsynced_acknowledgements(trace: list[str]) -> list[str]:
    """Return the lines of an strace log that acknowledge a write while the write-ahead log has unsynced changes.

    A sync counts only after it has returned. strace splits a call into two lines if another thread makes a call
    meanwhile.
    """
    dirty = False
    unsynced = []
    syncing: set[str] = set()
    for line in trace:
        pid = line.split(maxsplit=1)[0]
        if "pwrite64(" in line and "kvstore.db-wal>" in line:
            dirty = True
        elif "fdatasync(" in line or "fsync(" in line:
            if "kvstore.db-wal>" in line:
                syncing.add(pid)
                dirty = dirty and not line.endswith("= 0")
        elif "sync resumed>" in line and pid in syncing:
            dirty = dirty and not line.endswith("= 0")
        elif "write(1<" in line and '"acknowledged' in line and dirty:
            unsynced.append(line)
    return unsynced


def test_trace_checker_detects_an_acknowledgement_before_its_sync() -> None:
    write = '7 pwrite64(5</d/kvstore.db-wal>, "..."..., 4096, 32) = 4096'
    started = "7 fdatasync(5</d/kvstore.db-wal> <unfinished ...>"
    ended = "7 <... fdatasync resumed>) = 0"
    acknowledge = '6 write(1<pipe:[1]>, "acknowledged 1\\n", 15) = 15'
    assert unsynced_acknowledgements([write, started, ended, acknowledge]) == []
    for early in (
        [write, acknowledge],
        [write, started, acknowledge, ended],
        [write, started, ended, write, acknowledge],
    ):
        assert unsynced_acknowledgements(early) == [acknowledge]


def test_every_acknowledgement_follows_a_sync_of_the_log(start_child: Callable[..., Child], tmp_path: Path) -> None:
    strace = require_program("strace")
    if subprocess.run([strace, "-f", "true"], capture_output=True, check=False).returncode != 0:
        cannot_run("strace is not permitted to trace, so the order of system calls cannot be checked")
    trace = tmp_path / "trace"
    calls = "trace=fdatasync,fsync,write,pwrite64"
    directory = tmp_path / "made" / "data"
    writer = start_child("write", directory, 30, under=(strace, "-f", "-y", "-s", "24", "-o", str(trace), "-e", calls))
    writer.communicate()
    lines = trace.read_text().splitlines()
    assert len([line for line in lines if '"acknowledged' in line]) == 30
    assert len([line for line in lines if "pwrite64(" in line and "kvstore.db-wal>" in line]) >= 30
    assert unsynced_acknowledgements(lines) == []
    before = lines[: next(index for index, line in enumerate(lines) if '"acknowledged' in line)]
    for ancestor in (directory, directory.parent, tmp_path):
        assert any("fsync(" in line and f"<{ancestor}>" in line for line in before), "directories must be synced too"


async def test_write_queued_behind_a_failed_commit_is_rejected(tmp_path: Path) -> None:
    engine = SqliteEngine(tmp_path)
    await engine.open()
    (tmp_path / "kvstore.db-wal").unlink()  # The writer checks this file after each commit, so the commit fails.
    first, second = (asyncio.ensure_future(engine.write(numbered_batch(number))) for number in (1, 2))
    with pytest.raises(CommitFailed, match="may or may not be on disk"):
        await first
    with pytest.raises(CommitFailed, match="an earlier commit failed"):
        await second
    await engine.close()


@pytest.mark.parametrize("wait_for", quick_first(1, [1, 60, 250]))
async def test_leaf_sums_and_hints_match_the_rows_after_sigkill(
    start_child: Callable[..., Child], tmp_path: Path, wait_for: int
) -> None:
    writer = start_child("write_trees", tmp_path / "data")
    lines = [next_line(writer) for _ in range(wait_for)] + kill_and_collect(writer)
    engine = SqliteEngine(tmp_path / "data")
    await engine.open()
    last = engine.commit_sequence
    assert last - acknowledged(lines)[-1] in (0, 1), "only the commit in progress may be unacknowledged"
    page = await engine.rows(0, 1 << 32, None, 10_000)
    assert page.complete
    trees = HashTrees(PARTITIONS, {})
    for row in page.rows:
        trees.replace_digest(hash_of(row.key), 0, digest(row.key, row.ballot))
    assert len(page.rows) >= min(last, 30)
    assert [trees.leaf_sums(partition) for partition in range(PARTITIONS)] == [
        HashTrees(PARTITIONS, engine.leaves).leaf_sums(partition) for partition in range(PARTITIONS)
    ]
    assert (await engine.hints(0, 10_000, 1 << 20)).hints == hints_of(last)
    await engine.close()
