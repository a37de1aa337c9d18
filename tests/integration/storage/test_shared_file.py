"""SharedFile, the SQLite file behind `kvstore.open`: rejected files, transactions, corruption, forks and crashes."""

import os
import re
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvstore.storage.engine import OutOfDiskSpace
from kvstore.storage.filesystem_check import network_file_system_of
from kvstore.storage.shared_file import schema
from kvstore.storage.shared_file.errors import EntryCorrupt, FileBusy, FileUnusable
from kvstore.storage.shared_file.file import SharedFile
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import WriteTransaction
from kvstore.storage.sqlite.engine import SqliteEngine
from tests.integration.storage.database_files import run_sql
from tests.support.repository import ROOT
from tests.support.requirements import require_program
from tests.support.shared_files import NOW_MS, putting, value_at


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "app.db"


@pytest.fixture
def file(path: Path) -> Iterator[SharedFile]:
    shared = SharedFile(path)
    yield shared
    shared.close()


def test_file_that_another_user_creates_during_the_format_check_is_accepted(
    file: SharedFile, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect = sqlite3.connect
    creators = [SharedFile(path)]

    def create_before_tables_are_counted(statement: str) -> None:
        if "sqlite_master" in statement and creators:
            creator = creators.pop()
            creator.write(putting(b"k", b"v"))
            creator.close()

    def connect_with_trace(*arguments, **options):
        connection = connect(*arguments, **options)
        connection.set_trace_callback(create_before_tables_are_counted)
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect_with_trace)
    assert value_at(file, b"k") == b"v"


# Files that SharedFile rejects.


def snapshot_files(directory: Path) -> dict[str, tuple[bytes, int]]:
    """Return the content and modification time of each file in the directory."""
    return {file.name: (file.read_bytes(), file.stat().st_mtime_ns) for file in directory.iterdir()}


def assert_rejected(path: Path) -> str:
    """Assert that a write to the file is rejected and changes nothing in its directory. Return the error message."""
    before = snapshot_files(path.parent)
    with pytest.raises(FileUnusable, match="Nothing was changed") as rejection:
        SharedFile(path).write(putting(b"a", b"1"))
    assert snapshot_files(path.parent) == before
    return str(rejection.value)


async def test_node_database_is_rejected_unchanged(tmp_path: Path) -> None:
    engine = SqliteEngine(tmp_path)
    await engine.open()
    await engine.close()
    assert "node's database" in assert_rejected(tmp_path / "kvstore.db")


def test_another_programs_database_is_rejected_unchanged_even_in_wal_mode(path: Path) -> None:
    other_program = sqlite3.connect(path, isolation_level=None)
    other_program.execute("PRAGMA journal_mode = wal")
    other_program.execute("CREATE TABLE theirs (x)")
    other_program.execute("INSERT INTO theirs VALUES (1)")
    assert "another program's" in assert_rejected(path)
    other_program.close()
    assert "another program's" in assert_rejected(path)


@pytest.mark.parametrize("content", [b"a letter to a friend", b"\0" * 5_000])
def test_file_that_is_not_a_database_is_rejected_unchanged(path: Path, content: bytes) -> None:
    path.write_bytes(content)
    assert "not a kvstore database" in assert_rejected(path)


def test_truncated_file_is_rejected_unchanged(file: SharedFile, path: Path) -> None:
    file.write(putting(b"a", b"." * 20_000))
    file.close()
    os.truncate(path, 8_192)
    assert "corrupt" in assert_rejected(path)


def test_newer_schema_is_rejected_unchanged(file: SharedFile, path: Path) -> None:
    file.write(putting(b"a", b"1"))
    file.close()
    newer = sqlite3.connect(path)
    newer.execute(f"PRAGMA user_version = {schema.SCHEMA_VERSION + 1}")
    newer.close()
    assert "newer release" in assert_rejected(path)


def test_path_in_a_missing_directory_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(FileUnusable, match="does not exist"):
        SharedFile(tmp_path / "nowhere" / "app.db").read(lambda _: None)


def test_network_file_system_is_recognised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mounts = tmp_path / "mountinfo"
    monkeypatch.setattr("kvstore.storage.filesystem_check._MOUNTS", mounts)
    assert network_file_system_of("/app.db") is None
    mounts.write_text(
        "21 1 8:1 / / rw - ext4 /dev/sda1 rw\n"
        "30 21 0:40 / /mnt/team\\040files rw,relatime shared:1 - nfs4 server:/x rw\n"
        "31 30 8:2 / /mnt/team\\040files/local rw - xfs /dev/sdb rw\n"
        "32 21 0:41 / /home/me/far rw - fuse.sshfs me@far: rw\n"
    )
    assert network_file_system_of("/mnt/team files/app.db") == "nfs4"
    assert network_file_system_of("/home/me/far/app.db") == "fuse.sshfs"
    assert network_file_system_of("/mnt/team files/local/app.db") is None
    assert network_file_system_of("/mnt/team files 2/app.db") is None


def test_removed_or_replaced_file_is_rejected(file: SharedFile, path: Path) -> None:
    file.write(putting(b"a", b"1"))
    path.unlink()
    for _ in range(2):
        with pytest.raises(FileUnusable, match="removed or replaced"):
            file.write(putting(b"a", b"2"))
    assert not path.exists(), "a new file must not be created silently"
    other = SharedFile(path)
    other.write(putting(b"b", b"1"))
    with pytest.raises(FileUnusable, match="removed or replaced"):
        file.read(lambda transaction: transaction.entry(b"a"))
    other.close()


def test_file_switched_to_wal_mode_rejects_writes_until_it_is_reopened(file: SharedFile, path: Path) -> None:
    file.write(putting(b"a", b"1"))
    other_program = sqlite3.connect(path, isolation_level=None)
    assert other_program.execute("PRAGMA journal_mode = wal").fetchone() == ("wal",)
    with pytest.raises(FileUnusable, match="journal mode wal"):
        file.write(putting(b"a", b"2"))
    other_program.close()
    file.close()
    reopened = SharedFile(path)
    reopened.write(putting(b"a", b"3"))
    assert value_at(reopened, b"a") == b"3"
    reopened.close()


def test_closed_file_rejects_reads(file: SharedFile) -> None:
    file.write(putting(b"a", b"1"))
    file.close()
    file.close()
    with pytest.raises(FileUnusable, match="was closed"):
        value_at(file, b"a")


# Transactions.


def test_versions_increase_despite_clock_jumps_deletes_and_reopening(path: Path) -> None:
    versions = []
    for now_ms in (NOW_MS, NOW_MS - 10_000, 0, NOW_MS + 5, 1 << 62, NOW_MS):
        file = SharedFile(path)
        versions += [file.write(putting(b"a", value, now_ms)) for value in (b"1", None, b"2")]
        file.close()
    assert versions == sorted(set(versions))


def test_transaction_is_rolled_back_if_its_function_raises(file: SharedFile) -> None:
    file.write(putting(b"a", b"1"))

    def work(transaction: WriteTransaction) -> int:
        putting(b"a", b"2")(transaction)
        raise LookupError("the work failed")

    with pytest.raises(LookupError):
        file.write(work)
    assert value_at(file, b"a") == b"1"
    assert file.write(putting(b"b", b"3"))


def test_write_fails_as_busy_while_another_connection_writes(file: SharedFile, path: Path) -> None:
    file.write(putting(b"a", b"1"))
    other = sqlite3.connect(path, isolation_level=None)
    other.execute("BEGIN IMMEDIATE")
    with pytest.raises(FileBusy, match="Nothing was read or written"):
        file.write(putting(b"a", b"2"))
    assert value_at(file, b"a") == b"1", "reads must work until the other writer commits"
    other.execute("ROLLBACK")
    file.write(putting(b"a", b"2"))
    other.close()


def test_commit_blocked_by_a_reader_is_rolled_back(file: SharedFile, path: Path) -> None:
    file.write(putting(b"a", b"1"))
    reader = sqlite3.connect(path, isolation_level=None)
    reader.execute("BEGIN")
    reader.execute("SELECT count(*) FROM entries").fetchone()
    with pytest.raises(FileBusy, match=r"blocks all writes.* Nothing was written"):
        file.write(putting(b"a", b"2"))
    reader.execute("ROLLBACK")
    assert value_at(file, b"a") == b"1"
    file.write(putting(b"a", b"3"))
    reader.close()


@pytest.mark.alone
def test_commit_waits_for_a_short_read(file: SharedFile, path: Path) -> None:
    file.write(putting(b"a", b"1"))
    reader = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    reader.execute("BEGIN")
    reader.execute("SELECT count(*) FROM entries").fetchone()
    rollback_timer = threading.Timer(3 * schema.BUSY_MS / 1000, reader.execute, ["ROLLBACK"])
    rollback_timer.start()
    file.write(putting(b"a", b"2"))
    assert value_at(file, b"a") == b"2"
    rollback_timer.join()
    reader.close()


def test_full_disk_is_reported_and_nothing_is_written(file: SharedFile) -> None:
    file.write(putting(b"a", b"1"))
    connection = file._connection
    assert connection is not None
    pages = connection.execute("PRAGMA page_count").fetchone()[0]
    connection.execute(f"PRAGMA max_page_count = {pages + 2}")
    with pytest.raises(OutOfDiskSpace, match="Nothing was written"):
        file.write(putting(b"large", b"." * 100_000))
    assert value_at(file, b"a") == b"1"
    assert value_at(file, b"large") is None
    file.write(putting(b"a", b"2"))


def test_deleted_key_keeps_a_row_only_if_it_has_fencing_tokens(file: SharedFile, path: Path) -> None:
    file.write(putting(b"fenced", None, fences={"lock": 7}))
    file.write(putting(b"plain", b"1"))
    file.write(putting(b"plain", None))
    assert file.read(lambda transaction: transaction.entry(b"plain")) is None
    record = file.read(lambda transaction: transaction.entry(b"fenced"))
    assert record is not None
    assert (record.value, record.fences) == (None, {"lock": 7})
    assert file.read(lambda transaction: list(transaction.rows(b"", b"\xff"))) == []


def test_rows_are_returned_in_byte_order_within_their_range(file: SharedFile) -> None:
    def keys(first: bytes, end: bytes, reverse: bool = False) -> list[bytes]:
        return file.read(lambda transaction: [row[0] for row in transaction.rows(first, end, reverse=reverse)])

    for key in (b"b", b"a/2", b"a/1", "ä".encode(), b"a0"):
        file.write(putting(key, b"123"))
    assert keys(b"a/", b"a0") == [b"a/1", b"a/2"]
    assert keys(b"a/", b"a0", reverse=True) == [b"a/2", b"a/1"]
    assert keys(b"a0", b"\xff") == [b"a0", b"b", "ä".encode()]


# Corruption.


def test_corrupt_value_fails_reads_and_can_be_overwritten(file: SharedFile, path: Path) -> None:
    file.write(putting(b"a", b"1", fences={"lock": 3}))
    file.write(putting(b"b", b"2"))
    run_sql(path, "UPDATE entries SET value = x'39' WHERE key = x'61'")
    with pytest.raises(EntryCorrupt, match="b'a' is corrupt: its value does not match"):
        value_at(file, b"a")
    with pytest.raises(EntryCorrupt):
        file.read(lambda transaction: list(transaction.rows(b"", b"\xff", values=True)))
    assert value_at(file, b"b") == b"2"
    header = file.read(lambda transaction: transaction.header(b"a"))
    assert header is not None
    assert header.fences == {"lock": 3}
    file.write(putting(b"a", b"3", fences=header.fences))
    assert value_at(file, b"a") == b"3"


@pytest.mark.parametrize(
    "column", ["version = version + 1", "expires_at_ms = 5", "fences = x'80'", "content_type = x'41'", "value = NULL"]
)
def test_corrupt_header_never_looks_like_a_missing_key(file: SharedFile, path: Path, column: str) -> None:
    file.write(putting(b"a", b"1"))
    run_sql(path, f"UPDATE entries SET {column}")
    with pytest.raises(EntryCorrupt, match="is corrupt"):
        value_at(file, b"a")
    with pytest.raises(EntryCorrupt, match="is corrupt"):
        file.read(lambda transaction: transaction.header(b"a"))


@pytest.mark.parametrize("column", ["value = x'39'", "beside = NULL", "key = x'62'", "value = 5"])
def test_corrupt_register_never_looks_like_a_free_lock(file: SharedFile, path: Path, column: str) -> None:
    file.write(lambda transaction: transaction.put_register(b"a", RegisterRow(b"1", b"2")))
    assert file.read(lambda transaction: transaction.register(b"a")) == RegisterRow(b"1", b"2")
    run_sql(path, f"UPDATE registers SET {column}")
    with pytest.raises(EntryCorrupt, match="is corrupt"):
        file.read(lambda transaction: transaction.registers(b"a", b"c", 10))


def test_corrupt_version_counter_rejects_writes(file: SharedFile, path: Path) -> None:
    file.write(putting(b"a", b"1"))
    run_sql(path, "UPDATE file SET last_version = last_version - 1")
    with pytest.raises(EntryCorrupt, match="version counter"):
        file.write(putting(b"a", b"2"))
    assert value_at(file, b"a") == b"1"


def test_unreadable_page_is_reported_as_corruption(file: SharedFile, path: Path) -> None:
    file.write(lambda transaction: [putting(b"%03d" % number, b"." * 300)(transaction) for number in range(200)])
    file.close()
    content = bytearray(path.read_bytes())
    content[8 * 4096 : 12 * 4096] = b"\xff" * (4 * 4096)
    path.write_bytes(content)
    corrupt = SharedFile(path)
    with pytest.raises(EntryCorrupt, match=r"Corrupt file|is corrupt"):
        corrupt.read(lambda transaction: list(transaction.rows(b"", b"\xff", values=True)))
    corrupt.close()


# Forked processes.


def run_in_fork(work: Callable[[], None]) -> int:
    """Run the function in a forked process, and return that process's exit code."""
    child = os.fork()
    if child == 0:
        code = 1
        try:
            work()
            code = 0
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_forked_child_opens_its_own_connection(file: SharedFile) -> None:
    file.write(putting(b"a", b"1"))
    inherited = file._connection

    def work() -> None:
        assert file._connection is None
        file.write(putting(b"b", b"2"))
        assert file._connection is not inherited

    assert run_in_fork(work) == 0
    assert value_at(file, b"b") == b"2"
    assert file._connection is inherited


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_fork_waits_for_the_transaction_of_another_thread(file: SharedFile, path: Path) -> None:
    """Otherwise the child's SQLite would assume that it holds the parent's lock, and both could write at once."""
    file.write(putting(b"a", b"0"))
    in_transaction = threading.Event()
    may_end = threading.Event()

    def slow(transaction: WriteTransaction) -> int:
        in_transaction.set()
        assert may_end.wait(30)
        return putting(b"a", b"1")(transaction)

    writer = threading.Thread(target=file.write, args=(slow,))
    writer.start()
    assert in_transaction.wait(30)
    end_timer = threading.Timer(0.3, may_end.set)
    end_timer.start()
    try:

        def work() -> None:
            assert value_at(file, b"a") == b"1", "the fork must wait for the parent's transaction"
            file.write(putting(b"a", b"2"))

        assert run_in_fork(work) == 0
    finally:
        writer.join()
        end_timer.join()
    assert value_at(file, b"a") == b"2"


# Durability: killed processes, disk errors and the order of syncs.

Writer = subprocess.Popen[str]
WRITER = """
import os, sys
from kvstore.storage.record import Record
from kvstore.storage.shared_file.errors import FileBusy
from kvstore.storage.shared_file.file import SharedFile

file, name = SharedFile(sys.argv[1]), sys.argv[2]

def work(writing, number):
    version = writing.next_version(0)
    for part in ("x", "y"):
        record = Record(version, version, False, b"%d" % number * 2_000)
        writing.put(f"{name}/{part}".encode(), record)
    writing.put(f"{name}/{number}".encode(), Record(version, version, False, b"."))

number = 0
while True:
    number += 1
    while True:
        try:
            file.write(lambda writing: work(writing, number))
            break
        except FileBusy:
            pass
    os.write(1, b"acknowledged %d\\n" % number)
"""


@pytest.fixture
def start_writer(path: Path) -> Iterator[Callable[..., Writer]]:
    """Provide a function that starts a process that writes forever. All writers are killed when the test ends."""
    started: list[Writer] = []

    def start(name: str, *under: str) -> Writer:
        command = [*under, sys.executable, "-c", WRITER, str(path), name]
        started.append(subprocess.Popen(command, cwd=ROOT, text=True, stdout=subprocess.PIPE))
        return started[-1]

    yield start
    for writer in started:
        writer.kill()
        writer.wait()
        if writer.stdout is not None:
            writer.stdout.close()


def next_line(writer: Writer) -> str:
    assert writer.stdout is not None
    return writer.stdout.readline()


def acknowledged_until_killed(writer: Writer) -> int:
    """Kill the writer after at least three writes, and return the number of its last acknowledged write."""
    last = [next_line(writer) for _ in range(3)][-1]
    writer.kill()
    assert writer.stdout is not None
    lines = [last, *writer.stdout.read().splitlines()]
    writer.wait()
    return max(int(line.split()[1]) for line in lines if re.fullmatch(r"acknowledged \d+", line.strip()))


@pytest.mark.extended
def test_acknowledged_writes_survive_sigkill_and_are_atomic(path: Path, start_writer: Callable[..., Writer]) -> None:
    last_acknowledged: dict[str, int] = {}
    for round_number in range(4):
        writers = {f"{name}{round_number}": start_writer(f"{name}{round_number}") for name in "abc"}
        last_acknowledged |= {name: acknowledged_until_killed(writer) for name, writer in writers.items()}
    file = SharedFile(path)
    for name, last in last_acknowledged.items():
        x, y = (value_at(file, f"{name}/{part}".encode()) for part in ("x", "y"))
        assert x is not None
        assert x == y, "a transaction must be atomic"
        found = int(x[: len(x) // 2_000])
        assert found in (last, last + 1), "only the commit in progress may be unacknowledged"
        assert all(value_at(file, f"{name}/{number}".encode()) == b"." for number in range(1, found + 1))
    file.close()
    checker = sqlite3.connect(path)
    assert checker.execute("PRAGMA integrity_check").fetchone() == ("ok",)
    checker.close()


@pytest.mark.parametrize("size", [4_096, 14_000, 61_440], ids=["first page", "half-created tables", "later commit"])
def test_file_opens_after_its_writer_died_while_extending_it(file: SharedFile, path: Path, size: int) -> None:
    """The kernel kills the writer at the size limit, when the header already counts the pages that are missing."""
    limited = (
        "import resource, signal; signal.signal(signal.SIGXFSZ, signal.SIG_DFL); "
        f"resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); resource.setrlimit(resource.RLIMIT_FSIZE, ({size}, {size}))"
    )
    command = [sys.executable, "-B", "-c", limited + WRITER, str(path), "a"]
    killed = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=False, timeout=60)
    assert killed.returncode == -signal.SIGXFSZ
    assert path.stat().st_size == size
    last = len(killed.stdout.splitlines())
    assert value_at(file, b"a/x") == value_at(file, b"a/y") == (b"%d" % last * 2_000 if last else None)
    file.write(putting(b"a/x", b"still writable"))
    assert value_at(file, b"a/x") == b"still writable"


def test_disk_error_loses_no_acknowledged_write(path: Path) -> None:
    limited = "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (60_000, 60_000))"
    command = [sys.executable, "-c", limited + WRITER, str(path), "a"]
    failed = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=False, timeout=60)
    assert re.search(
        r"(CommitFailed: .*may or may not have been applied|FileFailed: .*Nothing was written)", failed.stderr
    )
    last = max(int(line.split()[1]) for line in failed.stdout.splitlines())
    file = SharedFile(path)
    found = value_at(file, b"a/x")
    assert found is not None
    assert found == value_at(file, b"a/y")
    assert int(found[: len(found) // 2_000]) in (last, last + 1)
    assert all(value_at(file, b"a/%d" % number) == b"." for number in range(1, last + 1))
    file.write(putting(b"a/x", b"still writable"))
    file.close()


def test_journal_and_database_are_synced_before_a_write_is_acknowledged(
    path: Path, tmp_path: Path, start_writer: Callable[..., Writer]
) -> None:
    require_program("strace")
    trace = tmp_path / "trace"
    calls = "trace=openat,pwrite64,fdatasync,fsync,write,close,ftruncate"
    writer = start_writer("a", "strace", "-f", "-y", "-o", str(trace), "-e", calls)
    for _ in range(5):
        assert next_line(writer).startswith("acknowledged")
    (child,) = (int(pid) for pid in Path(f"/proc/{writer.pid}/task/{writer.pid}/children").read_text().split())
    os.kill(child, signal.SIGKILL)
    writer.communicate()
    unsynced: set[str] = set()
    seen = 0
    for line in trace.read_text().splitlines():
        name = match[1] if (match := re.search(rf"<{re.escape(str(path))}(|-journal)>", line)) else None
        if name is not None and "pwrite64(" in line:
            if name == "" and "-journal" in unsynced:
                pytest.fail("the file was changed before its journal was synced")
            unsynced.add(name)
        elif name is not None and re.search(r"\bf(data)?sync\(", line):
            unsynced.discard(name)
        elif '"acknowledged' in line and "write(1" in line:
            assert not unsynced, "acknowledged before it was on disk"
            seen += 1
    assert seen >= 5


def test_file_that_another_process_is_still_creating_is_not_rejected(tmp_path: Path) -> None:
    """The other process has written some pages, but not yet the first page, which identifies the file."""
    template = tmp_path / "made.db"
    path = tmp_path / "app.db"
    first = SharedFile(template)
    first.write(lambda file: file.next_version(1))
    first.close()
    complete = template.read_bytes()
    path.write_bytes(bytes(4096) + complete[4096:])
    Path(f"{path}-journal").write_bytes(b"being written")

    def finish() -> None:
        with path.open("r+b") as file:  # SQLite does not truncate the file first, as write_bytes() would.
            file.write(complete[:4096])
        Path(f"{path}-journal").write_bytes(bytes(512))

    finish_timer = threading.Timer(0.2, finish)
    finish_timer.start()
    second = SharedFile(path)
    assert second.read(lambda file: True)
    second.close()
    finish_timer.join()


def test_foreign_file_without_a_journal_is_rejected_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "sleep", lambda _: pytest.fail("the file must be rejected without a retry"))
    (tmp_path / "app.db").write_bytes(b"this text file is not a database" * 200)
    with pytest.raises(FileUnusable):
        SharedFile(tmp_path / "app.db").read(lambda file: True)
