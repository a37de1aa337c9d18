"""The scrub finds silent corruption in a SQLite database file, and `repair_rows` removes the corruption."""

import random
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.storage.engine import CorruptRow, CorruptState, RepairFailed, StorageBatch, StorageEngine, StorageError
from kvstore.storage.record import Hint, Record, ReplicaState
from kvstore.storage.sqlite.engine import SqliteEngine
from kvstore.storage.sqlite.indexes import SHARDS
from tests.integration.storage.database_files import (
    INDEX_LEAF,
    PAGE_BYTES,
    TABLE_LEAF,
    edit_file,
    flip_bit_in_pages,
    integrity_check,
    offsets_of,
    open_engine,
    overwrite_page,
    write_database,
)
from tests.integration.storage.sample_states import KEY, KEY_COUNT, STATES, VICTIM, key_of, state_of
from tests.support.tiers import quick_first

ROWS = {key: row for row, key in enumerate(sorted(STATES), 1)}
"""The rowid of each key. The state journal writes rows in key order."""
ROW = ROWS[KEY]


@pytest.fixture
async def database(tmp_path: Path) -> Path:
    return await write_database(tmp_path, StorageBatch(STATES))


@pytest.fixture
async def create_engine() -> AsyncIterator[Callable[[Path], SqliteEngine]]:
    created: list[SqliteEngine] = []

    def create(directory: Path) -> SqliteEngine:
        created.append(SqliteEngine(directory))
        return created[-1]

    yield create
    for engine in created:
        await engine.close()


def update_row(path: Path, statement: str, *parameters: object, skip_indexes: Iterable[str] = ()) -> None:
    """Change exactly one row without updating the indexes in `skip_indexes`, as corruption would."""
    hidden = []
    for name in skip_indexes:
        with writable_schema(path) as database:
            schema_entry = database.execute("SELECT * FROM sqlite_master WHERE name = ?", (name,)).fetchone()
            hidden.append(schema_entry)
            database.execute("DELETE FROM sqlite_master WHERE name = ?", (name,))
    with writable_schema(path) as database:
        assert database.execute(statement, parameters).rowcount == 1
        database.executemany("INSERT INTO sqlite_master VALUES (?, ?, ?, ?, ?)", hidden)


@contextmanager
def writable_schema(path: Path) -> Iterator[sqlite3.Connection]:
    database = sqlite3.connect(path, isolation_level=None)
    database.execute("PRAGMA writable_schema = 1")
    try:
        yield database
    finally:
        database.close()


async def scrub_all(engine: StorageEngine, limit: int = 50) -> list[CorruptRow]:
    """Run a full scrub, and return the corrupt rows that it finds."""
    findings: list[CorruptRow] = []
    last: int | None = 0
    while last is not None:
        page = await engine.scrub(last, limit)
        assert page.checked <= limit or page.last is None
        assert page.last is None or page.last > last
        findings += page.corrupt
        last = page.last
    return findings


async def repair_and_verify(
    engine: SqliteEngine, path: Path, findings: list[CorruptRow], expected: Mapping[bytes, object]
) -> None:
    """Repair the rows and close the engine, checking that the data is as expected before and after a restart."""
    sequence = engine.commit_sequence
    await engine.repair_rows([finding.row for finding in findings])
    assert engine.commit_sequence == sequence + 1
    for _ in range(2):
        assert await engine.load(list(expected)) == expected
        assert await scrub_all(engine) == []
        await engine.close()
        assert integrity_check(path) == "ok"
        engine = await open_engine(path.parent)
        assert engine.commit_sequence == sequence + 1
        # The repaired database must support lookups by key hash and by key, and must accept writes.
        assert (await engine.rows(0, 1 << 32, None, 1000)).complete
    await engine.write(StorageBatch({KEY: state_of(VICTIM)}))
    assert await engine.load([KEY]) == {KEY: state_of(VICTIM)}
    assert len((await engine.rows(0, 1 << 32, None, 1000)).rows) == len(
        {key for key, state in expected.items() if state != ReplicaState()} | {KEY}
    )
    await engine.close()
    assert integrity_check(path) == "ok"


STATES_WITHOUT_KEY = {**STATES, KEY: ReplicaState()}


@pytest.mark.parametrize("limit", [1, 7, 16, 50, 300, 1000])
async def test_scrub_checks_each_intact_row_once_and_finds_nothing(
    database: Path, create_engine: Callable[[Path], SqliteEngine], limit: int
) -> None:
    engine = create_engine(database.parent)
    await engine.open()
    await engine.write(StorageBatch(displaced={(b"kept", 5): Record(5, 5, True, b"v")}, drop={key_of(17)}))
    checked = 0
    last = 0
    while True:
        page = await engine.scrub(last, limit)
        assert page.corrupt == []
        checked += page.checked
        if page.last is None:
            break
        last = page.last
    assert checked == KEY_COUNT - 1 + 1


async def test_scrub_and_repair_do_nothing_on_an_empty_database(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    page = await engine.scrub(0, 100)
    assert (page.checked, page.corrupt, page.last) == (0, [], None)
    await engine.repair_rows([1, 2, 3])
    assert engine.commit_sequence == 0, "a repair with nothing to do must not commit"
    await engine.close()


@pytest.mark.parametrize(
    ("marker", "page_type", "reason"),
    [
        (b"the value of number %04d" % VICTIM, TABLE_LEAF, "its value does not match its checksum"),
        (b"text/x-%04d" % VICTIM, TABLE_LEAF, "is corrupt: its header"),
        (KEY, TABLE_LEAF, "does not match its checksum"),
    ],
    ids=["value", "header", "key"],
)
async def test_flipped_bit_in_a_row_is_found_and_repaired(
    database: Path, marker: bytes, page_type: int, reason: str
) -> None:
    flip_bit_in_pages(database, marker, page_type)
    engine = await open_engine(database.parent)
    findings = await scrub_all(engine)
    assert [(finding.row, finding.key) for finding in findings] == [(ROW, KEY)]
    assert reason in findings[0].reason
    await repair_and_verify(engine, database, findings, STATES_WITHOUT_KEY)


async def test_changed_promise_is_found_and_repaired(database: Path) -> None:
    update_row(database, "UPDATE records SET promised = -7 WHERE key = ?", KEY)
    engine = await open_engine(database.parent)
    findings = await scrub_all(engine)
    assert [(finding.row, finding.key) for finding in findings] == [(ROW, KEY)]
    await repair_and_verify(engine, database, findings, STATES_WITHOUT_KEY)


async def test_value_whose_type_changed_to_text_is_found_and_repaired(tmp_path: Path) -> None:
    """By default, Python's sqlite3 would fail the whole query on invalid UTF-8 instead of reporting corruption."""
    database = await write_database(
        tmp_path, StorageBatch({**STATES, KEY: ReplicaState(5, Record(5, 5, False, b"\xff\xfe" * 40))})
    )
    update_row(database, "UPDATE records SET value = CAST(value AS TEXT) WHERE key = ?", KEY)
    engine = await open_engine(tmp_path)
    loaded = await engine.load(list(STATES))
    assert isinstance(loaded[KEY], CorruptState)
    assert {**loaded, KEY: STATES[KEY]} == STATES
    findings = await scrub_all(engine)
    assert [(finding.row, finding.key) for finding in findings] == [(ROW, KEY)]
    await repair_and_verify(engine, database, findings, STATES_WITHOUT_KEY)


async def test_repair_restores_a_record_whose_index_entry_is_corrupt(database: Path) -> None:
    flip_bit_in_pages(database, KEY, INDEX_LEAF)
    engine = await open_engine(database.parent)
    assert await engine.load([KEY]) == {KEY: ReplicaState()}, "a lookup cannot detect a corrupt index entry"
    findings = await scrub_all(engine)
    assert [(finding.row, finding.key) for finding in findings] == [(ROW, KEY)]
    assert "cannot be found by its key because" in findings[0].reason
    await repair_and_verify(engine, database, findings, dict(STATES))


@pytest.mark.parametrize("limit", [138, 200], ids=["last of its page", "within its page"])
async def test_pass_over_the_keys_fails_instead_of_skipping_past_a_corrupt_index_entry(database, limit):
    flip_bit_in_pages(database, KEY, INDEX_LEAF, at=len(KEY) - 4)  # Key 0137 becomes 1137.
    engine = await open_engine(database.parent)
    with pytest.raises(StorageError, match="out of order"):
        await engine.keys(b"", limit)
    await engine.close()


@pytest.mark.parametrize("page_type", [TABLE_LEAF, INDEX_LEAF])
async def test_key_corrupted_into_another_existing_key_is_repaired(database: Path, page_type: int) -> None:
    """Key 0137 becomes 0136, which exists. The unique index cannot be rebuilt until the corrupt row is deleted."""
    flip_bit_in_pages(database, KEY, page_type)
    engine = await open_engine(database.parent)
    assert (await engine.load([key_of(136)]))[key_of(136)] == state_of(136)
    findings = await scrub_all(engine)
    assert [finding.key for finding in findings if finding.row == ROW] == [KEY]
    await repair_and_verify(engine, database, findings, STATES_WITHOUT_KEY if page_type == TABLE_LEAF else dict(STATES))


async def test_repair_keeps_the_newer_row_if_an_unreachable_key_was_written_again(database: Path) -> None:
    flip_bit_in_pages(database, KEY, INDEX_LEAF)
    engine = await open_engine(database.parent)
    newer = ReplicaState(9000, Record(9000, 9000, False, b"newer"))
    await engine.write(StorageBatch({KEY: newer}))
    findings = await scrub_all(engine)
    assert [(finding.row, finding.key) for finding in findings] == [(ROW, KEY)]
    await repair_and_verify(engine, database, findings, {**STATES, KEY: newer})


async def test_repair_keeps_the_newest_of_several_unreachable_rows_of_a_key(database: Path) -> None:
    newer = ReplicaState(9000, Record(9000, 9000, False, b"newer"))
    flip_bit_in_pages(database, KEY, INDEX_LEAF)
    await write_database(database.parent, StorageBatch({KEY: newer}))
    flip_bit_in_pages(database, KEY, INDEX_LEAF, at=0)
    engine = await open_engine(database.parent)
    findings = await scrub_all(engine)
    assert [(finding.row, finding.key) for finding in findings] == [(ROW, KEY), (KEY_COUNT + 1, KEY)]
    await repair_and_verify(engine, database, findings, {**STATES, KEY: newer})


async def test_row_with_corrupt_key_and_header_is_reported_without_a_key(database: Path) -> None:
    flip_bit_in_pages(database, KEY, TABLE_LEAF)
    flip_bit_in_pages(database, b"text/x-%04d" % VICTIM, TABLE_LEAF)
    engine = await open_engine(database.parent)
    findings = await scrub_all(engine)
    assert [(finding.row, finding.key) for finding in findings] == [(ROW, None)]
    await repair_and_verify(engine, database, findings, STATES_WITHOUT_KEY)


HASH_INDEXES = ("records_by_place", "records_to_purge")


@pytest.mark.parametrize(
    "stale_indexes",
    quick_first(1, [("records_by_place",), ("records_to_purge",), ()]),
    ids=["hash index", "purge index", "stored hash"],
)
async def test_row_that_cannot_be_found_by_its_hash_is_repaired(tmp_path: Path, stale_indexes: tuple[str, ...]) -> None:
    states = {**STATES, KEY: ReplicaState(500, Record(500, 500, False, None))}
    database = await write_database(tmp_path, StorageBatch(states))
    if stale_indexes:
        update_row(database, "UPDATE records SET place = place + 1 WHERE key = ?", KEY)
        update_row(database, "UPDATE records SET place = place - 1 WHERE key = ?", KEY, skip_indexes=stale_indexes)
    else:
        update_row(database, "UPDATE records SET place = place + 1 WHERE key = ?", KEY, skip_indexes=HASH_INDEXES)
    assert integrity_check(database) != "ok"
    engine = await open_engine(tmp_path)
    found = await scrub_all(engine)
    assert [(finding.row, finding.key) for finding in found] == [(ROW, KEY)]
    assert "cannot be found by its key hash" in found[0].reason
    await repair_and_verify(engine, database, found, dict(states))


@pytest.mark.parametrize(
    ("shard", "stale_indexes"), [(7, ("records_by_place",)), (SHARDS, ()), (-1, ()), ("text", ("records_by_place",))]
)
async def test_corrupt_shard_is_repaired(database: Path, shard: object, stale_indexes: tuple[str, ...]) -> None:
    update_row(database, "UPDATE records SET shard = ? WHERE key = ?", shard, KEY, skip_indexes=stale_indexes)
    engine = await open_engine(database.parent)
    found = await scrub_all(engine)
    assert [(finding.row, finding.key, finding.is_index_fault) for finding in found] == [(ROW, KEY, True)]
    await repair_and_verify(engine, database, found, dict(STATES))


async def test_several_corrupt_rows_are_repaired_in_one_call(database: Path) -> None:
    for number in (3, 50, 51, 52, 250):
        flip_bit_in_pages(database, b"the value of number %04d" % number, TABLE_LEAF, at=0)
    flip_bit_in_pages(database, key_of(100), TABLE_LEAF)
    flip_bit_in_pages(database, key_of(200), INDEX_LEAF)  # The entry becomes 0201, which then leads to either row.
    engine = await open_engine(database.parent)
    findings = await scrub_all(engine, limit=20)
    deleted = (3, 50, 51, 52, 100, 250)
    assert [finding.key for finding in findings] == sorted([key_of(number) for number in (*deleted, 200, 201)])
    await repair_and_verify(
        engine, database, findings, {**STATES, **{key_of(number): ReplicaState() for number in deleted}}
    )


async def test_repair_keeps_a_row_that_was_overwritten_after_the_scrub(database: Path) -> None:
    flip_bit_in_pages(database, b"the value of number %04d" % VICTIM, TABLE_LEAF)
    engine = await open_engine(database.parent)
    (finding,) = await scrub_all(engine)
    await engine.write(StorageBatch({KEY: state_of(VICTIM)}))
    sequence = engine.commit_sequence
    await engine.repair_rows([finding.row, 12, 10_000, 0, -1])
    assert engine.commit_sequence == sequence
    assert await engine.load(list(STATES)) == STATES
    await engine.close()


async def test_failed_repair_changes_nothing_and_leaves_the_engine_usable(database: Path) -> None:
    """The first repair omits a row whose corrupt key duplicates another key, so the index cannot be rebuilt."""
    flip_bit_in_pages(database, KEY, TABLE_LEAF)
    flip_bit_in_pages(database, b"the value of number 0012", TABLE_LEAF)
    engine = await open_engine(database.parent)
    findings = await scrub_all(engine)
    sequence = engine.commit_sequence
    with pytest.raises(RepairFailed, match="Nothing was changed"):
        await engine.repair_rows([ROWS[key_of(12)]])
    assert engine.commit_sequence == sequence
    assert await scrub_all(engine) == findings
    await engine.write(StorageBatch({b"another": state_of(1)}))
    await repair_and_verify(
        engine, database, findings, {**STATES_WITHOUT_KEY, key_of(12): ReplicaState(), b"another": state_of(1)}
    )


@pytest.mark.parametrize("size", [10_000, 100_000])
async def test_corrupt_value_on_overflow_pages_is_found_and_repaired(tmp_path: Path, size: int) -> None:
    states = {key_of(number): state_of(number, size) for number in range(20)}
    database = await write_database(tmp_path, StorageBatch(states))
    content = bytearray(database.read_bytes())
    content[content.index(b"the value of number 0007") + 9_000] ^= 1
    database.write_bytes(content)
    engine = await open_engine(tmp_path)
    findings = await scrub_all(engine)
    assert [(finding.row, finding.key) for finding in findings] == [(8, key_of(7))]
    await engine.repair_rows([8])
    assert await engine.load(list(states)) == {**states, key_of(7): ReplicaState()}
    await engine.close()
    assert integrity_check(database) == "ok"


async def test_repair_does_not_free_overflow_pages_that_belong_to_another_value(tmp_path: Path) -> None:
    def large(letter: bytes, size: int = 30_000) -> ReplicaState:
        return ReplicaState(5, Record(5, 5, False, letter * size))

    fillers = {key_of(number): large(b"f", 9_000) for number in range(20)}
    # The value is written into gaps, because SQLite ignores a wrong page pointer between adjacent overflow pages.
    gaps = set(list(fillers)[::2])
    database = await write_database(
        tmp_path,
        StorageBatch({**fillers, b"other": large(b"o")}),
        StorageBatch(drop=gaps),
        StorageBatch({b"ours": large(b"x")}),
    )

    def edit(content: bytearray) -> None:
        ours, others = (
            [
                page
                for page in range(0, len(content), PAGE_BYTES)
                if content[page + 4 : page + PAGE_BYTES] == letter * (PAGE_BYTES - 4)
            ]
            for letter in (b"x", b"o")
        )
        next_page = {page: (int.from_bytes(content[page : page + 4], "big") - 1) * PAGE_BYTES for page in ours}
        jump = next(page for page in ours if next_page[page] > 0 and next_page[page] != page + PAGE_BYTES)
        content[jump : jump + 4] = (others[1] // PAGE_BYTES + 1).to_bytes(4, "big")

    edit_file(database, edit)
    engine = await open_engine(tmp_path)
    findings = await scrub_all(engine)
    assert [finding.key for finding in findings] == [b"ours"]
    with pytest.raises(RepairFailed, match="Nothing was changed"):
        await engine.repair_rows([findings[0].row])
    assert await engine.load([b"other"]) == {b"other": large(b"o")}
    await engine.write(StorageBatch({b"new": large(b"n")}))
    assert await engine.load([b"other", b"new"]) == {b"other": large(b"o"), b"new": large(b"n")}
    await engine.close()


async def test_scrub_reports_the_keys_of_an_unreadable_table_page_and_continues(database: Path) -> None:
    overwrite_page(database, b"the value of number %04d" % VICTIM, TABLE_LEAF)
    flip_bit_in_pages(database, b"the value of number 0299", TABLE_LEAF)
    engine = await open_engine(database.parent)
    corrupt_keys = {key for key, state in (await engine.load(list(STATES))).items() if isinstance(state, CorruptState)}
    assert KEY in corrupt_keys
    findings = await scrub_all(engine)
    assert {finding.key for finding in findings} == corrupt_keys
    assert [finding.key for finding in findings if finding.row > 0] == [key_of(299)], (
        "the scrub must continue past the page"
    )
    unreadable = [finding for finding in findings if finding.row == -1]
    assert len(unreadable) == len(findings) - 1
    assert all("cannot be read" in finding.reason and "must be replaced" in finding.reason for finding in unreadable)
    await engine.repair_rows([finding.row for finding in unreadable])
    assert {finding.key for finding in await scrub_all(engine)} == corrupt_keys
    await engine.close()


async def test_scrub_finds_rows_that_are_missing_from_the_row_count_of_their_page(database: Path) -> None:
    """A page header stores the number of rows, and a table scan skips the rows beyond that number."""

    def edit(content: bytearray) -> None:
        (page, *_) = (
            offset // PAGE_BYTES * PAGE_BYTES for offset in offsets_of(content, b"the value of number 0030", TABLE_LEAF)
        )
        content[page + 4] -= 2

    edit_file(database, edit)
    engine = await open_engine(database.parent)
    corrupt_keys = {key for key, state in (await engine.load(list(STATES))).items() if isinstance(state, CorruptState)}
    assert len(corrupt_keys) == 2
    findings = await scrub_all(engine)
    assert {finding.key for finding in findings} == corrupt_keys
    assert all(finding.row == -1 and "is lost" in finding.reason for finding in findings)
    await engine.close()


async def test_scrub_finds_rows_that_are_out_of_order(database: Path) -> None:
    """The pointer to the first row of a page is changed to point to another row of that page."""

    def edit(content: bytearray) -> None:
        (page, *_) = (
            offset // PAGE_BYTES * PAGE_BYTES for offset in offsets_of(content, b"the value of number 0030", TABLE_LEAF)
        )
        content[page + 8 : page + 10] = content[page + 14 : page + 16]

    edit_file(database, edit)
    engine = await open_engine(database.parent)
    corrupt_keys = {key for key, state in (await engine.load(list(STATES))).items() if isinstance(state, CorruptState)}
    assert corrupt_keys
    findings = await scrub_all(engine)
    assert {finding.key for finding in findings} >= corrupt_keys
    await engine.close()


async def test_unreadable_index_page_is_found_but_cannot_be_repaired(database: Path) -> None:
    overwrite_page(database, KEY, INDEX_LEAF)
    flip_bit_in_pages(database, b"the value of number 0299", TABLE_LEAF)
    engine = await open_engine(database.parent)
    findings = await scrub_all(engine)
    assert {KEY, key_of(299)} <= {finding.key for finding in findings}
    assert len(findings) < KEY_COUNT
    with pytest.raises(RepairFailed, match="start with an empty one"):
        await engine.repair_rows([finding.row for finding in findings])
    await engine.write(StorageBatch(metadata={"still": b"alive"}))
    await engine.close()


async def test_unreadable_root_pages_end_the_scrub_with_one_finding(database: Path) -> None:
    with writable_schema(database) as connection:
        schema_entry = connection.execute("SELECT rootpage FROM sqlite_master WHERE tbl_name = 'records'").fetchall()

    def edit(content: bytearray) -> None:
        for (root,) in schema_entry:
            content[(root - 1) * PAGE_BYTES : (root - 1) * PAGE_BYTES + 100] = random.Random(1).randbytes(100)

    edit_file(database, edit)
    engine = await open_engine(database.parent)
    (finding,) = await scrub_all(engine)
    assert (finding.row, finding.key) == (-1, None)
    assert "cannot be read or skipped" in finding.reason
    await engine.close()


async def test_scrub_checks_displaced_writes_and_hints(tmp_path: Path) -> None:
    displaced = {(b"kept %d" % number, number): Record(number, number, True, b"v") for number in range(1, 40)}
    hints = {number: Hint(b"hint %d" % number, Record(5, 5, True, b"v"), (1,), False) for number in range(1, 40)}
    database = await write_database(tmp_path, StorageBatch(STATES, displaced=displaced, hints=hints))
    update_row(database, "UPDATE kept_aside SET expires_at_ms = 7 WHERE origin = 20")
    update_row(database, "UPDATE hints SET targets = x'00' WHERE number = 30")
    engine = await open_engine(tmp_path)
    findings = await scrub_all(engine)
    assert [(finding.row, finding.key) for finding in findings] == [(0, b"kept 20"), (0, b"hint 30")]
    assert "displaced write" in findings[0].reason
    assert "hint" in findings[1].reason
    await engine.repair_rows([finding.row for finding in findings])
    assert await scrub_all(engine) == findings
    await engine.close()


async def open_with_warm_caches(directory: Path) -> SqliteEngine:
    """Return an engine that has all pages in its caches and an empty write-ahead log."""
    engine = await open_engine(directory)
    fillers = {b"filler %03d" % number: state_of(number, 4000) for number in range(50)}
    await engine.write(StorageBatch({**STATES, **fillers}))
    await engine.write(StorageBatch(drop=set(fillers)))
    await engine.flush_journal()
    assert await engine.reclaim(1 << 30) > 0, "reclaiming pages is what empties the log"
    assert (directory / "kvstore.db-wal").stat().st_size == 0
    assert (await engine.scan(b"", None, 1000, True, 1 << 30)).complete
    assert await engine.load(list(STATES)) == STATES
    for _ in range(2):
        assert await scrub_all(engine) == []
    return engine


@pytest.mark.parametrize(
    ("marker", "page_type"),
    [(b"the value of number %04d" % VICTIM, TABLE_LEAF), (KEY, TABLE_LEAF), (KEY, INDEX_LEAF)],
    ids=["value", "key", "key in the index"],
)
async def test_scrub_finds_corruption_that_appears_while_the_engine_is_idle(
    tmp_path: Path, marker: bytes, page_type: int
) -> None:
    """SQLite's page caches, including the writer's, keep the old contents until the next commit."""
    engine = await open_with_warm_caches(tmp_path)
    database = tmp_path / "kvstore.db"
    flip_bit_in_pages(database, marker, page_type)
    findings = await scrub_all(engine)
    assert [finding.key for finding in findings] == [KEY]
    assert findings[0].row > 0
    await repair_and_verify(engine, database, findings, STATES if page_type == INDEX_LEAF else STATES_WITHOUT_KEY)


async def test_scrub_finds_displaced_writes_and_hints_corrupted_while_the_engine_runs(tmp_path: Path) -> None:
    displaced = {(b"a displaced key", 5): Record(5, 5, True, b"the displaced value")}
    hints = {7: Hint(b"a hint", Record(5, 5, True, b"the value of the hint"), (1,), False)}
    database = await write_database(tmp_path, StorageBatch(displaced=displaced, hints=hints))
    engine = await open_engine(tmp_path)
    assert await scrub_all(engine) == []
    flip_bit_in_pages(database, b"the displaced value", TABLE_LEAF)
    assert [finding.key for finding in await scrub_all(engine)] == [b"a displaced key"]
    flip_bit_in_pages(database, b"the value of the hint", TABLE_LEAF)
    assert [finding.key for finding in await scrub_all(engine)] == [b"a displaced key", b"a hint"]
    await engine.close()


async def test_busy_database_is_not_reported_as_corruption(
    database: Path, create_engine: Callable[[Path], SqliteEngine], monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = create_engine(database.parent)
    await engine.open()

    async def busy(sql: str, parameters: object) -> list[tuple[object, ...]]:
        error = sqlite3.OperationalError("database is locked")
        error.sqlite_errorcode = sqlite3.SQLITE_BUSY
        raise error

    assert engine._reader is not None
    monkeypatch.setattr(engine._reader, "fetch_uncached", busy)
    with pytest.raises(StorageError, match="can be retried"):
        await engine.scrub(0, 10)


_INTACT_FILES: dict[str, bytes] = {}
"""Caches the intact data directory across the examples of the Hypothesis test below."""


@pytest.mark.extended
@settings(max_examples=50)
@given(data=st.data())
async def test_any_flipped_bit_in_rows_or_indexes_is_found_or_harmless(
    tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    """A load never returns wrong data, and the scrub reports every key that no longer loads correctly."""
    if not _INTACT_FILES:
        source = await write_database(tmp_path_factory.mktemp("intact"), StorageBatch(STATES))
        database = sqlite3.connect(source)
        database.execute("VACUUM")  # The emptied journal page still contains stale copies of the keys.
        database.close()
        _INTACT_FILES.update({path.name: path.read_bytes() for path in source.parent.iterdir()})
    content = bytearray(_INTACT_FILES["kvstore.db"])
    pages = [page for page in range(0, len(content), PAGE_BYTES) if content[page] in (TABLE_LEAF, INDEX_LEAF)]
    page = data.draw(
        st.sampled_from([page for page in pages if b"that is long enough" in content[page : page + PAGE_BYTES]])
    )
    byte = data.draw(st.integers(page, page + PAGE_BYTES - 1))
    bit = data.draw(st.integers(0, 7))
    content[byte] ^= 1 << bit
    directory = tmp_path_factory.mktemp("flipped")
    for name, stored in (_INTACT_FILES | {"kvstore.db": content}).items():
        (directory / name).write_bytes(stored)
    engine = await open_engine(directory)
    loaded = await engine.load(list(STATES))
    wrong = {key for key, state in loaded.items() if state != STATES[key]}
    assert all(isinstance(loaded[key], CorruptState) or loaded[key] == ReplicaState() for key in wrong), (
        "a load returned corrupt data"
    )
    findings = await scrub_all(engine)
    reported = {finding.key for finding in findings}
    assert wrong <= reported or None in reported
    await engine.close()


async def test_search_for_lost_rows_pauses_between_its_queries(database: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.storage.sqlite.scrub.KEYS_PER_STEP", 7)
    pauses = 0

    async def pause() -> None:
        nonlocal pauses
        pauses += 1

    engine = await open_engine(database.parent)
    page = await engine.scrub(0, 2 * KEY_COUNT, pause)
    await engine.close()
    assert (page.last, pauses) == (None, len(STATES) // 7)
