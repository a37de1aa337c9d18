"""Detection of corruption in the write-ahead log, after which SQLite silently discards all later commits.

Most tests check one rule: `inspect_log` returns a reason if and only if SQLite has lost a commit.
"""

import random
import shutil
import sqlite3
import struct
import subprocess
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.storage.engine import DataDirectoryUnusable, StorageBatch
from kvstore.storage.log_finding import LOG_TRUNCATED_METADATA, LogFinding, LogState
from kvstore.storage.sqlite.data_directory import LOG_TRUNCATED_MARKER
from kvstore.storage.sqlite.engine import SqliteEngine
from kvstore.storage.sqlite.log_inspection import inspect_log
from tests.integration.storage.child_processes import numbered_batch
from tests.integration.storage.database_files import INDEX_LEAF, PAGE_BYTES, integrity_check
from tests.support.repository import ROOT
from tests.support.tiers import quick_first

BATCHES = 20
HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
FRAME_BYTES = FRAME_HEADER_BYTES + PAGE_BYTES
FIELD_OFFSETS = {"page number": 0, "size": 4, "salts": 8, "checksum": 16, "page": FRAME_HEADER_BYTES}

DATABASE = "kvstore.db"
LOG = "kvstore.db-wal"


class WriteAheadLog:
    """A copy of a write-ahead log and its database, with methods that corrupt the log and let SQLite read it."""

    def __init__(self, database: bytes, log: bytes, scratch: Path, page_bytes: int = PAGE_BYTES) -> None:
        self.database = database
        self.content = log
        self._scratch = scratch
        self._names = count()
        self.frame_bytes = FRAME_HEADER_BYTES + page_bytes
        headers = [
            log[start : start + FRAME_HEADER_BYTES]
            for start in range(HEADER_BYTES, len(log) - self.frame_bytes + 1, self.frame_bytes)
        ]
        current = [frame_header for frame_header in headers if frame_header[8:16] == log[16:24]]
        assert current == headers[: len(current)]
        self.frames = len(current)
        self.commits = [index for index, frame_header in enumerate(current) if frame_header[4:8] != bytes(4)]

    @property
    def last_transaction_start(self) -> int:
        """The index of the first frame of the last transaction."""
        return self.commits[-2] + 1

    def offset_of(self, frame: int, offset: int = 0) -> int:
        return HEADER_BYTES + frame * self.frame_bytes + offset

    def flipped(self, byte: int, bit: int = 0) -> bytes:
        changed = bytearray(self.content)
        changed[byte] ^= 1 << bit
        return bytes(changed)

    def overwritten(self, start: int, content: bytes) -> bytes:
        return self.content[:start] + content + self.content[start + len(content) :]

    def visible_commits(self, log: bytes) -> int:
        """Return the number of commits that SQLite finds when it opens the database with this log."""
        directory = self._scratch / str(next(self._names))
        directory.mkdir()
        (directory / DATABASE).write_bytes(self.database)
        (directory / LOG).write_bytes(log)
        connection = sqlite3.connect(directory / DATABASE)
        try:
            connection.execute("PRAGMA synchronous = OFF")  # The copy is deleted right away, so it needs no fsync.
            return int(connection.execute("SELECT commit_sequence FROM folder").fetchone()[0])
        finally:
            connection.close()
            shutil.rmtree(directory)

    def check(self, log: bytes, expected_commits: int = BATCHES) -> str | None:
        """Assert that corruption is reported if and only if commits are lost, and return the reported reason."""
        visible = self.visible_commits(log)
        reason = damage.reason if (damage := inspect_log(log)) else None
        assert (visible < expected_commits) == (reason is not None), (visible, reason)
        return reason


@pytest.fixture(scope="module")
def killed_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the data directory of a killed process. Its 20 acknowledged batches exist only in the log."""
    directory = tmp_path_factory.mktemp("killed")
    command = [
        sys.executable,
        "-m",
        "tests.integration.storage.child_processes",
        "write_and_hold",
        str(directory),
        str(BATCHES),
    ]
    with subprocess.Popen(command, cwd=ROOT, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        try:
            assert child.stdout.readline() == f"written {BATCHES}\n"
        finally:
            child.kill()
    return directory


@pytest.fixture(scope="module")
def log(killed_directory: Path, tmp_path_factory: pytest.TempPathFactory) -> WriteAheadLog:
    parsed = WriteAheadLog(
        (killed_directory / DATABASE).read_bytes(),
        (killed_directory / LOG).read_bytes(),
        tmp_path_factory.mktemp("scratch"),
    )
    assert len(parsed.commits) == BATCHES
    assert parsed.commits[-1] == parsed.frames - 1
    assert parsed.frames > 3 * BATCHES, "the tests need transactions of several frames"
    return parsed


# Intact logs, and logs whose last transaction was never committed.


def test_intact_empty_and_header_only_logs_are_not_corrupt(log: WriteAheadLog) -> None:
    assert log.check(log.content) is None
    for size in (0, 1, HEADER_BYTES - 1, HEADER_BYTES, HEADER_BYTES + 1, HEADER_BYTES + FRAME_BYTES - 1):
        assert inspect_log(log.content[:size]) is None


@settings(max_examples=50)
@given(data=st.data())
def test_torn_last_transaction_is_not_corruption(log: WriteAheadLog, data: st.DataObject) -> None:
    """The file ends anywhere inside the last transaction, and may be padded with zeros from that point."""
    cut = data.draw(st.integers(log.offset_of(log.last_transaction_start), len(log.content) - 1))
    zeros = data.draw(st.integers(0, len(log.content) - cut))
    torn = log.content[:cut] + bytes(zeros)
    if torn == log.content:  # The log already ended in zeros.
        return
    assert log.check(torn, BATCHES - 1) is None


@pytest.mark.parametrize("torn", ["whole frame", "page"])
def test_zeroed_last_frame_is_not_corruption(log: WriteAheadLog, torn: str) -> None:
    start = log.offset_of(log.frames - 1, 0 if torn == "whole frame" else FRAME_HEADER_BYTES)
    assert log.check(log.overwritten(start, bytes(log.offset_of(log.frames) - start)), BATCHES - 1) is None


def test_lost_page_cache_page_in_the_last_transaction_is_not_corruption(log: WriteAheadLog) -> None:
    """A power failure can lose one page of the kernel's cache and keep its neighbours. Such a page spans two frames."""
    begin = log.offset_of(log.last_transaction_start + 1)
    end = log.offset_of(log.frames - 1)
    pages = [
        start
        for start in range(0, len(log.content), PAGE_BYTES)
        if begin <= start <= end - PAGE_BYTES - FRAME_HEADER_BYTES
    ]
    assert pages
    for start in pages:
        assert log.check(log.overwritten(start, bytes(PAGE_BYTES)), BATCHES - 1) is None


@pytest.mark.extended
@pytest.mark.parametrize("byte_order", ["little", "big"])
def test_flipped_bits_in_an_uncommitted_transaction_are_not_corruption(log: WriteAheadLog, byte_order: str) -> None:
    """The transaction was never acknowledged, even if a flipped bit makes one of its frames look like a commit."""
    log = with_new_checksums(log, {}, byte_order)
    unfinished = log.content[: log.offset_of(log.frames - 1)]
    for frame in range(log.last_transaction_start, log.frames - 1):
        for offset in (0, 3, 4, 5, 6, 7, 8, 15, 16, 23, 24, 25):
            changed = bytearray(unfinished)
            changed[log.offset_of(frame, offset)] ^= 0x10
            assert log.check(bytes(changed), BATCHES - 1) is None


# One flipped bit.


@pytest.mark.extended
def test_every_flipped_bit_in_the_log_header_is_detected(log: WriteAheadLog) -> None:
    for byte in range(HEADER_BYTES):
        for bit in range(8):
            reason = log.check(log.flipped(byte, bit))
            assert reason is not None
            assert f"at least {BATCHES} transactions that had been committed: its header is invalid" in reason


@pytest.mark.parametrize(
    "where", quick_first(1, ["first frame", "middle", "commit", "start of the last transaction", "last"])
)
def test_flipped_bit_in_each_frame_header_field_is_detected(log: WriteAheadLog, where: str) -> None:
    middle = log.commits[BATCHES // 2]
    frame = {
        "first frame": 0,
        "middle": middle - 1,
        "commit": middle,
        "start of the last transaction": log.last_transaction_start,
        "last": log.frames - 1,
    }[where]
    lost = sum(commit >= frame for commit in log.commits)
    for bit in range(0, 8 * FRAME_HEADER_BYTES, 7):
        reason = log.check(log.flipped(log.offset_of(frame, bit // 8), bit % 8))
        assert reason is not None
        assert f"frame {frame + 1} of {log.frames} " in reason
        assert f"at least {lost} transaction" in reason


@pytest.mark.extended
@settings(max_examples=100)
@given(data=st.data())
def test_flipped_bit_anywhere_in_the_log_is_detected(log: WriteAheadLog, data: st.DataObject) -> None:
    bit = data.draw(st.integers(0, 8 * len(log.content) - 1))
    assert log.check(log.flipped(bit // 8, bit % 8)) is not None


def test_commit_frame_whose_size_field_flipped_to_zero_is_detected(log: WriteAheadLog) -> None:
    """A size of zero hides the last commit. The inspection recognises the commit by the bit that fixes the checksum."""
    field = log.offset_of(log.frames - 1, FIELD_OFFSETS["size"])
    pages = int.from_bytes(log.content[field : field + 4], "big")
    power_of_two = with_new_checksums(log, {log.frames - 1: 1 << pages.bit_length()})
    assert log.check(power_of_two.content) is None
    reason = log.check(power_of_two.overwritten(field, bytes(4)))
    assert reason is not None
    assert "a flipped bit in its database size" in reason


# Corruption of more than one bit.


def random_bytes(size: int) -> bytes:
    return random.Random(size).randbytes(size)


def test_two_flipped_bits_in_the_last_transaction_are_detected(log: WriteAheadLog) -> None:
    for field in FIELD_OFFSETS.values():
        for other in FIELD_OFFSETS.values():
            changed = bytearray(log.flipped(log.offset_of(log.last_transaction_start, field)))
            changed[log.offset_of(log.last_transaction_start + 2, other)] ^= 0x20
            assert log.check(bytes(changed)) is not None


def test_flipped_checksum_bit_does_not_invalidate_the_next_frame(log: WriteAheadLog) -> None:
    """Otherwise one more corrupt frame would count as two, and the transaction would look torn instead of corrupt."""
    assert log.frames - log.last_transaction_start > 4
    changed = bytearray(log.flipped(log.offset_of(log.last_transaction_start, FIELD_OFFSETS["checksum"] + 4)))
    changed[
        log.offset_of(log.last_transaction_start + 3, FRAME_HEADER_BYTES) : log.offset_of(
            log.last_transaction_start + 3, FRAME_HEADER_BYTES + 100
        )
    ] = random_bytes(100)
    assert log.check(bytes(changed)) is not None


def test_overwritten_checksum_in_the_last_transaction_is_detected(log: WriteAheadLog) -> None:
    """The checksum of the next frame continues from the correct value, which shows that the frame was written."""
    for frame in range(log.last_transaction_start, log.frames - 1):
        assert log.check(log.overwritten(log.offset_of(frame, FIELD_OFFSETS["checksum"]), random_bytes(8))) is not None


@pytest.mark.parametrize("size", [1, 4, 512, PAGE_BYTES])
def test_overwritten_part_of_a_page_before_a_later_commit_is_detected(log: WriteAheadLog, size: int) -> None:
    for frame in (0, log.commits[5], log.commits[5] + 1, log.last_transaction_start - 1):
        assert log.check(log.overwritten(log.offset_of(frame, FRAME_HEADER_BYTES), random_bytes(size))) is not None


def test_many_overwritten_frames_before_a_later_commit_are_detected(log: WriteAheadLog) -> None:
    start = log.offset_of(log.commits[2] + 1)
    for end in (log.commits[3], log.commits[4], log.commits[10], log.last_transaction_start - 1):
        assert log.check(log.overwritten(start, random_bytes(log.offset_of(end) - start))) is not None


def test_completely_overwritten_log_header_is_detected(log: WriteAheadLog) -> None:
    for lost in (bytes(HEADER_BYTES), random_bytes(HEADER_BYTES)):
        assert log.check(log.overwritten(0, lost)) is not None


def test_corrupt_commit_before_an_uncommitted_transaction_is_detected(log: WriteAheadLog) -> None:
    """The frame that follows the commit proves that the commit was synced."""
    unfinished = log.content[: log.offset_of(log.last_transaction_start + 1)]
    corrupt = bytearray(unfinished)
    start = log.offset_of(log.commits[-2], FRAME_HEADER_BYTES)
    corrupt[start : start + 100] = random_bytes(100)
    assert log.check(unfinished, BATCHES - 1) is None
    reason = log.check(bytes(corrupt), BATCHES - 1)
    assert reason is not None
    assert "at least 1 transaction " in reason


def test_one_bad_frame_in_an_otherwise_complete_last_transaction_counts_as_corruption(log: WriteAheadLog) -> None:
    """The cause could also be a torn sector. A needless recovery only costs time, but undetected loss costs data."""
    for frame in range(log.last_transaction_start, log.frames - 1):
        assert log.check(log.overwritten(log.offset_of(frame, FRAME_HEADER_BYTES), random_bytes(512))) is not None


# Logs that SQLite has reset and reused.


def create_database(directory: Path, page_bytes: int = PAGE_BYTES) -> sqlite3.Connection:
    """Create a database that counts its commits like a node's database and has no automatic checkpoints."""
    connection = sqlite3.connect(directory / DATABASE, isolation_level=None)
    for pragma in (f"page_size = {page_bytes}", "journal_mode = wal", "synchronous = 2", "wal_autocheckpoint = 0"):
        connection.execute(f"PRAGMA {pragma}").fetchall()
    connection.execute("CREATE TABLE folder (commit_sequence INTEGER NOT NULL)")
    connection.execute("CREATE TABLE pieces (content BLOB)")
    connection.execute("INSERT INTO folder VALUES (0)")
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    return connection


def commit(connection: sqlite3.Connection, pieces: int) -> None:
    connection.execute("BEGIN")
    insert(connection, pieces)
    connection.execute("UPDATE folder SET commit_sequence = commit_sequence + 1")
    connection.execute("COMMIT")


def insert(connection: sqlite3.Connection, pieces: int) -> None:
    connection.executemany(
        "INSERT INTO pieces VALUES (?)", [(random_bytes(1000 + number),) for number in range(pieces)]
    )


def read_log(directory: Path, page_bytes: int = PAGE_BYTES) -> WriteAheadLog:
    scratch = directory / "scratch"
    scratch.mkdir(exist_ok=True)
    return WriteAheadLog((directory / DATABASE).read_bytes(), (directory / LOG).read_bytes(), scratch, page_bytes)


@pytest.fixture
def connection(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    connection = create_database(tmp_path)
    yield connection
    connection.close()


@pytest.mark.extended
def test_stale_frames_from_before_a_log_reset_are_ignored(tmp_path: Path, connection: sqlite3.Connection) -> None:
    for _ in range(10):
        commit(connection, 5)
    connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
    old = read_log(tmp_path)
    for _ in range(2):
        commit(connection, 5)
    log = read_log(tmp_path)
    assert log.frames < old.frames / 2
    assert len(log.content) == len(old.content)
    assert log.check(log.content, 12) is None
    for frame in range(log.frames, old.frames):
        for offset in (0, 7, 8, 16, 100):
            assert log.check(log.flipped(log.offset_of(frame, offset)), 12) is None
    for frame in range(log.frames):
        for offset in (0, 7, 8, 16, 100):
            assert log.check(log.flipped(log.offset_of(frame, offset)), 12) is not None
    only_header = log.content[:HEADER_BYTES] + old.content[HEADER_BYTES:]
    assert log.check(only_header, 10) is None, "a crash right after a log reset loses nothing"
    for bit in range(0, 8 * HEADER_BYTES, 7):
        changed = bytearray(only_header)
        changed[bit // 8] ^= 1 << bit % 8
        assert log.check(bytes(changed), 10) is None, "all commits were checkpointed, so none is lost"


def test_torn_transaction_mixed_with_stale_frames_is_not_corruption(
    tmp_path: Path, connection: sqlite3.Connection
) -> None:
    """A power failure lost two frames. Their positions still hold two consistent frames from before the log reset."""
    for pieces in (1, 2, 1, 2, 1, 2, 1, 2):
        commit(connection, pieces)
    connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
    old = read_log(tmp_path)
    commit(connection, 1)
    commit(connection, 60)
    log = read_log(tmp_path)
    assert log.frames - log.last_transaction_start > 10
    with_commits = 0
    for frame in range(log.last_transaction_start, min(log.frames, old.frames) - 2):
        torn = log.overwritten(log.offset_of(frame), old.content[log.offset_of(frame) : log.offset_of(frame + 2)])
        with_commits += frame + 1 in old.commits
        assert log.check(torn, 9) is None
    assert with_commits


def test_frames_of_a_rolled_back_transaction_are_not_corruption(tmp_path: Path, connection: sqlite3.Connection) -> None:
    connection.execute("PRAGMA cache_size = 10")
    commit(connection, 5)
    connection.execute("BEGIN")
    insert(connection, 500)
    connection.execute("ROLLBACK")
    spilled = len((tmp_path / LOG).read_bytes())
    log = WriteAheadLog((tmp_path / DATABASE).read_bytes(), (tmp_path / LOG).read_bytes(), tmp_path)
    assert log.frames > 50, "the rolled-back transaction must have spilled frames into the log"
    assert log.check(log.content, 1) is None
    commit(connection, 5)
    log = read_log(tmp_path)
    assert len(log.content) == spilled
    assert log.check(log.content, 2) is None
    for frame in range(log.commits[-1] + 1):
        assert log.check(log.flipped(log.offset_of(frame, 50)), 2) is not None
    commit(connection, 400)  # This transaction also spills, and rewrites its frames in place.
    log = read_log(tmp_path)
    assert log.check(log.content, 3) is None


@pytest.mark.parametrize("page_bytes", quick_first(1, [512, 1024, 65536]))
def test_inspection_supports_other_page_sizes(tmp_path: Path, page_bytes: int) -> None:
    connection = create_database(tmp_path, page_bytes)
    for _ in range(5):
        commit(connection, 2)
    log = read_log(tmp_path, page_bytes)
    assert log.check(log.content, 5) is None
    for byte in range(0, len(log.content), len(log.content) // 17):
        assert log.check(log.flipped(byte, byte % 8), 5) is not None
    assert log.check(log.overwritten(log.offset_of(2, 0), random_bytes(page_bytes)), 5) is not None
    connection.close()


@pytest.mark.extended
def test_corruption_is_detected_across_checksum_blocks(tmp_path: Path, connection: sqlite3.Connection) -> None:
    """The inspection computes checksums for blocks of several hundred frames at a time."""
    for _ in range(4):
        commit(connection, 1500)
    log = read_log(tmp_path)
    assert log.frames > 1500
    assert log.check(log.content, 4) is None
    for frame in (0, 511, 512, 513, 1023, 1024, log.frames - 2, log.frames - 1):
        assert log.check(log.flipped(log.offset_of(frame, 1000)), 4) is not None


def with_new_checksums(log: WriteAheadLog, sizes: dict[int, int], byte_order: str = sys.byteorder) -> WriteAheadLog:
    """Return a copy of the log with new database sizes in some frames, and with all checksums recomputed.

    The checksums are computed word by word from SQLite's file format specification, independently of the product's
    code.
    """

    def checksum(content: bytes, before: tuple[int, int]) -> tuple[int, int]:
        s0, s1 = before
        words = struct.unpack(f"{'<' if byte_order == 'little' else '>'}{len(content) // 4}I", content)
        for index in range(0, len(words), 2):
            s0 = (s0 + words[index] + s1) % (1 << 32)
            s1 = (s1 + words[index + 1] + s0) % (1 << 32)
        return s0, s1

    header = struct.pack(">I", 0x377F0682 if byte_order == "little" else 0x377F0683) + log.content[4:24]
    before = checksum(header, (0, 0))
    rebuilt = bytearray(header + struct.pack(">II", *before))
    for frame in range(log.frames):
        start = log.offset_of(frame)
        frame_header = log.content[start : start + 16]
        page = log.content[start + FRAME_HEADER_BYTES : start + log.frame_bytes]
        if frame in sizes:
            frame_header = frame_header[:4] + sizes[frame].to_bytes(4, "big") + frame_header[8:]
        before = checksum(frame_header[:8] + page, before)
        rebuilt += frame_header + struct.pack(">II", *before) + page
    return WriteAheadLog(log.database, bytes(rebuilt), log._scratch)


@pytest.mark.parametrize("byte_order", quick_first(1, ["little", "big"]))
def test_inspection_supports_both_byte_orders(log: WriteAheadLog, byte_order: str) -> None:
    rebuilt = with_new_checksums(log, {}, byte_order)
    assert (rebuilt.content == log.content) == (byte_order == sys.byteorder)
    assert rebuilt.check(rebuilt.content) is None
    for byte in (0, 3, 17, 30, *range(HEADER_BYTES, len(rebuilt.content), len(rebuilt.content) // 50)):
        assert rebuilt.check(rebuilt.flipped(byte, byte % 8)) is not None


# How SqliteEngine handles a corrupt log.


def copy_with_log(killed_directory: Path, directory: Path, log: bytes) -> Path:
    directory.mkdir()
    shutil.copy(killed_directory / DATABASE, directory)
    (directory / LOG).write_bytes(log)
    return directory


async def test_engine_reports_lost_commits_until_the_metadata_entry_is_cleared(
    killed_directory: Path, log: WriteAheadLog, tmp_path: Path
) -> None:
    directory = copy_with_log(killed_directory, tmp_path / "data", log.flipped(log.offset_of(log.commits[9], 100)))
    for restart in range(3):
        engine = SqliteEngine(directory)
        await engine.open()
        assert engine.commit_sequence == 9
        assert LogFinding.load(engine.metadata).state is LogState.LOST
        assert "at least 11 transactions" in LogFinding.load(engine.metadata).loss
        assert await engine.load(list(numbered_batch(9).states)) == numbered_batch(9).states
        assert not (directory / LOG_TRUNCATED_MARKER).exists(), "the reason must have moved into the metadata"
        if restart < 2:
            await engine.close()
    await engine.write(StorageBatch(metadata={LOG_TRUNCATED_METADATA: b""}))
    assert not LogFinding.load(engine.metadata).loss
    await engine.close()
    engine = SqliteEngine(directory)
    await engine.open()
    assert not LogFinding.load(engine.metadata).loss
    await engine.close()


async def test_truncation_marker_survives_a_crash_before_it_is_stored_as_metadata(
    killed_directory: Path, log: WriteAheadLog, tmp_path: Path
) -> None:
    """The marker file is needed because the evidence in the log may have been overwritten by the next start."""
    directory = copy_with_log(killed_directory, tmp_path / "data", log.content)
    (directory / LOG_TRUNCATED_MARKER).write_text("found before the crash")
    engine = SqliteEngine(directory)
    await engine.open()
    assert LogFinding.load(engine.metadata).loss == "found before the crash"
    await engine.close()
    assert not (directory / LOG_TRUNCATED_MARKER).exists()


async def test_intact_log_is_applied_and_emptied_at_startup(
    killed_directory: Path, log: WriteAheadLog, tmp_path: Path
) -> None:
    """Otherwise the remains of a torn transaction could follow a shorter new transaction and look like corruption."""
    torn = log.overwritten(
        log.offset_of(log.last_transaction_start), bytes(FRAME_BYTES)
    )  # A power failure lost this frame.
    directory = copy_with_log(killed_directory, tmp_path / "data", torn)
    for expected in (BATCHES - 1, BATCHES):
        engine = SqliteEngine(directory)
        await engine.open()
        assert not LogFinding.load(engine.metadata).loss
        assert engine.commit_sequence == expected
        assert (directory / LOG).stat().st_size == 0
        await engine.write(StorageBatch(metadata={"short": b"transaction"}))
        assert inspect_log((directory / LOG).read_bytes()) is None
        saved = {name: (directory / name).read_bytes() for name in (DATABASE, LOG)}
        await engine.close()
        for name, content in saved.items():  # Restore the files as a killed process would have left them.
            (directory / name).write_bytes(content)


async def simulate_crash(directory: Path, *, checkpointed: bool) -> WriteAheadLog:
    """Leave 99 batches in the database and 60 in the log. If `checkpointed`, the database has those 60 as well."""
    engine = SqliteEngine(directory)
    await engine.open()
    for number in range(1, 100):
        await engine.write(numbered_batch(number))
        # Keep the batches out of the state journal, because flushing them later would take an extra commit.
        await engine.flush_journal()
    await engine.close()
    engine = SqliteEngine(directory)
    await engine.open()
    for number in range(100, 160):
        await engine.write(numbered_batch(number))

    def read_files() -> dict[str, bytes]:
        connection = engine._writer._guard.connection
        assert connection is not None
        if checkpointed:
            connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
        return {name: (directory / name).read_bytes() for name in (DATABASE, LOG, f"{DATABASE}-shm")}

    saved = await engine._in_thread(read_files)
    await engine.close()
    for name, content in saved.items():
        (directory / name).write_bytes(content)
    log = read_log(directory)
    assert log.check(log.content, 159) is None
    return log


async def test_database_that_is_inconsistent_with_its_truncated_log_is_rejected(tmp_path: Path) -> None:
    """The log was checkpointed, so its surviving frames are older than the other pages of the database."""
    directory = tmp_path / "data"
    log = await simulate_crash(directory, checkpointed=True)
    (directory / LOG).write_bytes(log.flipped(log.offset_of(log.commits[4] + 1, 100)))
    for _ in range(2):
        with pytest.raises(DataDirectoryUnusable, match=r"(?s)log is corrupt.*inconsistent.*start with an empty one"):
            await SqliteEngine(directory).open()


async def test_inconsistent_indexes_are_rebuilt_after_the_log_was_truncated(tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    directory = tmp_path / "data"
    log = await simulate_crash(directory, checkpointed=False)
    content = bytearray((directory / DATABASE).read_bytes())
    offsets = [index for index in range(len(content)) if content.startswith(b"77/3", index)]
    (in_index,) = [index for index in offsets if content[index // PAGE_BYTES * PAGE_BYTES] == INDEX_LEAF]
    content[in_index + 3] ^= 1
    (directory / DATABASE).write_bytes(content)
    (directory / LOG).write_bytes(log.flipped(log.offset_of(0, 100)))
    shutil.copytree(directory, copy)
    assert integrity_check(copy / DATABASE) != "ok"
    engine = SqliteEngine(directory)
    await engine.open()
    assert LogFinding.load(engine.metadata).state is LogState.LOST
    assert engine.commit_sequence == 99
    keys = [key for key in numbered_batch(77).states if key != b"last"]
    assert await engine.load(keys) == {key: numbered_batch(77).states[key] for key in keys}
    await engine.close()
    assert integrity_check(directory / DATABASE) == "ok"
