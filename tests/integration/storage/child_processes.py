"""Child processes that the durability tests start and kill.

Run one with `python -m tests.integration.storage.child_processes TASK DIRECTORY`. Each task reports its progress as
lines on standard output.
"""

import asyncio
import contextlib
import os
import resource
import signal
import sys
from pathlib import Path

from kvstore.cluster.replica.hash_trees import HashTrees, digest
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import CommitFailed, OutOfDiskSpace, StorageBatch, StorageError
from kvstore.storage.keyspace import hash_of
from kvstore.storage.log_finding import LogFinding
from kvstore.storage.record import Hint, Record, ReplicaState
from kvstore.storage.sqlite.engine import SqliteEngine
from kvstore.storage.sqlite.journals import leaf_sums

KEYS_PER_BATCH = 5


def numbered_batch(number: int) -> StorageBatch:
    """Return a batch with its own keys, the shared key "last", a displaced write and a metadata entry."""
    states = {b"%d/%d" % (number, index): numbered_state(number) for index in range(KEYS_PER_BATCH)}
    displaced = {(b"kept", number): Record(number, number, True, b"kept")}
    return StorageBatch(
        {**states, b"last": numbered_state(number)}, displaced, {(b"kept", number - 1)}, {"last": b"%d" % number}
    )


def numbered_state(number: int) -> ReplicaState:
    return ReplicaState(number, Record(number, number, False, b"%d" % number * 100, "text/plain"))


PARTITIONS = 4
HINTS_PER_BATCH = 20


def change_ballot(trees: HashTrees, key: bytes, before: int, after: int) -> tuple[int, int]:
    """Update the hash trees for a key whose ballot changed (NONE means no record). Return the leaf and its new sum."""
    digests = [digest(key, ballot) if ballot != NONE else 0 for ballot in (before, after)]
    return trees.replace_digest(hash_of(key), *digests)


class TreeBatches:
    """Generates batches whose leaf sums match the stored rows. Each batch replaces the previous batch's hints."""

    def __init__(self) -> None:
        self.trees = HashTrees(PARTITIONS, {})
        self._ballots: dict[bytes, int] = {}

    def batch(self, number: int) -> StorageBatch:
        batch = StorageBatch()
        for index in range(KEYS_PER_BATCH):
            key = b"%d" % (number * 37 % 300 + index)
            before = self._ballots.pop(key, NONE)
            after = NONE if before != NONE and number % 3 == 0 else number
            leaf, total = change_ballot(self.trees, key, before, after)
            batch.leaves[leaf] = total
            if after == NONE:
                batch.drop.add(key)
            else:
                self._ballots[key] = after
                batch.states[key] = numbered_state(after)
        batch.hints = hints_of(number)
        batch.drop_hints = set(hints_of(number - 1))
        return batch


def hints_of(number: int) -> dict[int, Hint]:
    """Return the hints that the batch with this number adds and the next batch drops."""
    record = Record(number + 1, number + 1, True, b"%d" % number)
    first = number * HINTS_PER_BATCH
    return {first + index: Hint(b"%d" % index, record, (1,), index == 0) for index in range(HINTS_PER_BATCH)}


async def write_trees(directory: Path) -> None:
    """Write batches with leaf sums and hints, reporting each commit. The journal of leaf sums is flushed often."""
    leaf_sums.FLUSH_AFTER_COMMITS = 3
    batches = TreeBatches()
    engine = SqliteEngine(directory)
    await engine.open()
    for number in range(1, 1_000_000):
        await engine.write(batches.batch(number))
        report(f"acknowledged {number}")


async def fill_disk(directory: Path) -> None:
    """Fill a small file system, free some space, fill the file system again, and exit by SIGKILL."""
    ballast = directory / "ballast"
    ballast.write_bytes(b"." * 300_000)
    engine = SqliteEngine(directory / "data")
    await engine.open()
    for has_ballast in (True, False):
        rejections = 0
        while rejections < 4:  # A rejected write may free space, because it checkpoints and truncates the log.
            batch = numbered_batch(engine.commit_sequence + 1)
            batch.leaves = dict.fromkeys(range(3), engine.commit_sequence + 1)
            try:
                await engine.write(batch)
                rejections = 0
            except OutOfDiskSpace:
                rejections += 1
        report(f"full {engine.commit_sequence}")
        assert await engine.load([b"last"]) == {b"last": numbered_state(engine.commit_sequence)}, (
            "reads must still work"
        )
        free, total = engine.free_bytes()
        assert free < 100_000 < total
        if has_ballast:
            ballast.unlink()
            await engine.write(batch)
            report(f"acknowledged {engine.commit_sequence}")
    os.kill(os.getpid(), signal.SIGKILL)


async def overwrite(directory: Path) -> None:
    """Overwrite the same keys many times on a small file system, so that only the write-ahead log could fill it."""
    for numbers in ((1, 2), range(3, 100)):
        engine = SqliteEngine(directory / "data")
        await engine.open()
        for number in numbers:
            record = Record(number, number, False, b"%03d" % number * 7_000)
            batch = StorageBatch({b"%d" % key: ReplicaState(number, record) for key in range(10)})
            try:
                await engine.write(batch)
            except OutOfDiskSpace:
                report("full")
                await engine.write(batch)
            report(f"acknowledged {number}")
        await engine.close()  # After the first round, the database file no longer grows.


LARGE_KEYS = [b"large/%d" % number for number in range(20)]


async def delete_on_full_disk(directory: Path) -> None:
    """Delete up to eight large values while another program keeps using all free space, and exit by SIGKILL.

    The first run writes the values. As in a strong delete, the promises are committed first and the tombstones second.
    The task reports how many values remain.
    """
    engine = SqliteEngine(directory / "data")
    await engine.open()
    if not engine.commit_sequence:
        for key in LARGE_KEYS:
            await engine.write(StorageBatch({key: ReplicaState(5, Record(5, 5, False, os.urandom(300_000)))}))
    use_all_free_space(directory)
    found = await engine.load(LARGE_KEYS)
    live = {key: state for key in LARGE_KEYS if isinstance(state := found[key], ReplicaState) and has_value(state)}
    to_delete = dict(list(live.items())[:8])
    promised = engine.commit_sequence + 10
    await engine.write(StorageBatch({key: ReplicaState(promised, state.record) for key, state in to_delete.items()}))
    use_all_free_space(directory)
    await engine.write(
        StorageBatch({key: ReplicaState(promised, Record(promised, promised, False, None)) for key in to_delete})
    )
    use_all_free_space(directory)
    report(f"left {len(live) - len(to_delete)}")
    if len(live) > 10:
        await engine.close()
        use_all_free_space(directory)
    os.kill(os.getpid(), signal.SIGKILL)


async def promise_on_nearly_full_disk(directory: Path) -> None:
    """Promise ballots for a large value on a disk that has space for its copy in the log, but not for a checkpoint."""
    record = Record(5, 5, False, os.urandom(4 << 20))
    engine = SqliteEngine(directory / "data")
    await engine.open()
    await engine.write(StorageBatch({b"large": ReplicaState(5, record)}))
    await engine.close()
    engine = SqliteEngine(directory / "data")
    await engine.open()
    (directory / "ballast").write_bytes(bytes(engine.free_bytes()[0] - (5 << 20)))
    for promised in range(10, 100, 10):  # Some of these change the length of the row's checksum.
        await engine.write(StorageBatch({b"large": ReplicaState(promised, record)}))
    await engine.write(StorageBatch({b"large": ReplicaState(200, Record(200, 200, False, None))}))
    report("deleted")
    await engine.close()


async def journal_on_small_disk(directory: Path) -> None:
    """Write small values until a tenth of the disk is free, and then flush the journal."""
    engine = SqliteEngine(directory / "data")
    await engine.open()
    state = ReplicaState(5, Record(5, 5, False, bytes(1_000)))
    while (space := engine.free_bytes())[0] > space[1] // 10:
        await engine.write(StorageBatch({b"%d/%d" % (engine.commit_sequence, index): state for index in range(50)}))
    await engine._flusher.flush()
    report("flushed" if engine.free_bytes()[0] else "full")
    await engine.close()


async def reclaim_on_nearly_full_disk(directory: Path) -> None:
    """Leave a short log on a disk that another program almost fills, and report the log's size after a reclaim."""
    engine = SqliteEngine(directory / "data")
    await engine.open()
    await engine.write(StorageBatch({b"large": ReplicaState(5, Record(5, 5, False, bytes(2 << 20)))}))
    (directory / "ballast").write_bytes(bytes(engine.free_bytes()[0] - (4 << 20)))
    await engine.reclaim(1 << 20)
    report(f"log {engine.log_bytes()}")
    await engine.close()


def has_value(state: ReplicaState) -> bool:
    return state.record is not None and state.record.value is not None


def use_all_free_space(directory: Path) -> None:
    """Fill the disk to the last block, as another program might."""
    with (directory / "ballast").open("ab", buffering=0) as ballast:
        for step in (1 << 20, 4_096):
            with contextlib.suppress(OSError):
                while True:
                    ballast.write(bytes(step))


async def verify_after_full_disk(directory: Path) -> None:
    """Check the data directory that `fill_disk` left behind, and report how many commits it contains."""
    engine = SqliteEngine(directory / "data")
    await engine.open()
    count = engine.commit_sequence
    expected = {key: state for number in range(1, count + 1) for key, state in numbered_batch(number).states.items()}
    assert await engine.load(list(expected)) == expected
    assert dict(engine.leaves) == dict.fromkeys(range(3), count)
    report(f"found {count}, {LogFinding.load(engine.metadata).loss or 'intact'}")
    await engine.close()


def report(line: str) -> None:
    """Send one line to the parent process without buffering."""
    os.write(1, f"{line}\n".encode())


async def write(directory: Path, batches: int) -> None:
    """Write numbered batches, and report each one after it is committed."""
    engine = SqliteEngine(directory)
    await engine.open()
    for number in range(1, batches + 1):
        await engine.write(numbered_batch(number))
        report(f"acknowledged {number}")
    await engine.close()


async def write_and_hold(directory: Path, batches: int) -> None:
    """Write numbered batches, report the total, and wait to be killed."""
    engine = SqliteEngine(directory)
    await engine.open()
    for number in range(1, batches + 1):
        await engine.write(numbered_batch(number))
    report(f"written {batches}")
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)


async def hold(directory: Path) -> None:
    """Keep the data directory open until standard input is closed."""
    engine = SqliteEngine(directory)
    try:
        await engine.open()
    except StorageError as error:
        report(f"{type(error).__name__}: {error}")
        return
    report(f"open {os.getpid()}")
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    await engine.close()


async def exit_without_closing(directory: Path) -> None:
    """Write one batch and exit without closing the engine, as a process does after an unhandled error."""
    engine = SqliteEngine(directory)
    await engine.open()
    await engine.write(numbered_batch(1))
    await engine.load([b"last"])
    report("acknowledged 1")
    raise SystemExit(3)


async def write_until_commit_fails(directory: Path) -> None:
    """Write until a file size limit makes a commit fail. Then report which calls the engine still accepts."""
    resource.setrlimit(resource.RLIMIT_FSIZE, (400_000, 400_000))
    engine = SqliteEngine(directory)
    await engine.open()
    for number in range(1, 10_000):
        try:
            await engine.write(numbered_batch(number))
        except CommitFailed as failure:
            report(f"failed {number}: {failure}")
            break
        report(f"acknowledged {number}")
    attempts = {
        "write": engine.write(StorageBatch()),
        "load": engine.load([b"last"]),
        "scan": engine.scan(b"", None, 1, False, 0),
        "displaced_writes": engine.displaced_writes(),
    }
    for name, attempt in attempts.items():
        try:
            await attempt
            report(f"allowed {name}")
        except CommitFailed:
            report(f"rejected {name}")
    await engine.close()


if __name__ == "__main__":
    task = sys.argv[1]
    directory = Path(sys.argv[2])
    tasks = {
        "hold": hold,
        "exit_without_closing": exit_without_closing,
        "write_until_commit_fails": write_until_commit_fails,
        "write_trees": write_trees,
        "fill_disk": fill_disk,
        "overwrite": overwrite,
        "verify_after_full_disk": verify_after_full_disk,
        "delete_on_full_disk": delete_on_full_disk,
        "journal_on_small_disk": journal_on_small_disk,
        "reclaim_on_nearly_full_disk": reclaim_on_nearly_full_disk,
        "promise_on_nearly_full_disk": promise_on_nearly_full_disk,
    }
    counted_tasks = {"write": write, "write_and_hold": write_and_hold}
    asyncio.run(counted_tasks[task](directory, int(sys.argv[3])) if task in counted_tasks else tasks[task](directory))
