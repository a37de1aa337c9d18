"""The journal of states: whatever is folded, undone, cut off or written past it, what was committed last is found."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import sqlite3
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.storage.engine import (
    CommitFailed,
    DataDirectoryCorrupt,
    DataDirectoryUnusable,
    OutOfDiskSpace,
    StorageBatch,
)
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.engine import JITTER_MAX, JITTER_MIN, SqliteEngine
from kvstore.storage.sqlite.integrity import blob_checksum
from kvstore.storage.sqlite.journals import leaf_sums, state_journal
from kvstore.storage.sqlite.journals.journal_slots import (
    OBSOLETE_MARKER_SLOT,
    JournalSlot,
    JournalSlots,
    entry_content,
    entry_number,
    pack_entry,
)
from kvstore.storage.sqlite.journals.state_journal import (
    ROWS_MIN,
    VALUE_BYTES_MAX,
    CommitPlan,
    StateJournal,
    decode_entry,
)
from kvstore.storage.sqlite.pragmas import apply_settings
from tests.integration.storage.test_indexes_and_leaf_sums import opened
from tests.support.engine_directories import value

MANY = {b"key %03d" % number: value(5 + number, b"v%d" % number) for number in range(100)}


class Disk:
    """What transactions leave there: a table, and the slots of the journal, each with a number and an entry."""

    def __init__(self) -> None:
        self.table: dict[bytes, ReplicaState] = {}
        self.slots: dict[JournalSlot, tuple[int, bytes]] = {}
        self.nothing_up_to = 0

    def play(self, batch: StorageBatch, plan: CommitPlan) -> None:
        self.table.update(plan.flushed)
        self.table.update(plan.direct)
        for key in batch.drop:
            self.table.pop(key, None)
        if plan.slot is not None:
            there = [slot for slot in self.slots if slot.row == plan.slot.row]
            assert all(self.slots.pop(slot)[0] <= self.nothing_up_to for slot in there), "it was still needed"
            self.slots[plan.slot] = plan.number, plan.encoded
        self.nothing_up_to = plan.obsolete_up_to or self.nothing_up_to
        if plan.clears_journal:
            assert not self.entries, "some were still needed"
            self.slots = {}
            self.nothing_up_to = 0

    @property
    def entries(self) -> dict[int, bytes]:
        """Those that are needed, by number."""
        return {number: entry for number, entry in self.slots.values() if number > self.nothing_up_to}

    def reopened(self) -> StateJournal:
        """What a start makes of it."""
        found = [(number, slot) for slot, (number, _) in self.slots.items()]
        slots = JournalSlots(found, self.nothing_up_to)
        return StateJournal(self.journalled(), max(self.entries, default=0), slots)

    def journalled(self) -> dict[bytes, ReplicaState]:
        """What the entries come to."""
        states: dict[bytes, ReplicaState] = {}
        for number in sorted(self.entries):
            for key, state in decode_entry(self.entries[number])[0]:
                if state is None:
                    states.pop(key, None)
                else:
                    states[key] = state
        return states


keys = st.integers(0, 11).map(lambda number: b"key %d" % number)
values = st.sampled_from([b"small", b"x" * (VALUE_BYTES_MAX + 1)])
steps = st.one_of(
    st.tuples(st.just("write"), st.lists(st.tuples(keys, values), min_size=1, max_size=12), st.sets(keys, max_size=2)),
    st.tuples(st.just("fold"), st.none(), st.none()),
    st.tuples(st.just("undone"), st.lists(st.tuples(keys, values), min_size=1, max_size=12), st.none()),
    st.tuples(st.just("crash"), st.none(), st.none()),
)


@given(st.lists(steps, max_size=40), st.integers(1, 4))
def test_what_was_committed_last_is_what_is_found(story: list[tuple], step: int) -> None:  # type: ignore[type-arg]
    disk = Disk()
    truth = dict[bytes, ReplicaState]()
    ballot = 0
    sequences = iter(range(1, 1_000))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(state_journal, "FLUSH_STEP", step)
        patch.setattr(state_journal, "ROWS_MIN", 4)
        patch.setattr(state_journal, "FLUSH_ROWS", 6)
        journal = disk.reopened()
        for what, written, dropped in story:
            if what == "fold":
                journal.request_flush()
            elif what == "crash":
                journal = disk.reopened()
            else:
                batch = StorageBatch()
                for key, content in written:
                    ballot += 1
                    batch.states[key] = ReplicaState(ballot, Record(ballot, ballot, False, content))
                batch.drop = set(dropped or ()) - set(batch.states)
                plan = journal.plan(batch, next(sequences))
                if what == "undone":
                    journal.on_rolled_back(plan)
                    continue
                disk.play(batch, plan)
                journal.on_committed(plan)
                truth.update(batch.states)
                for key in batch.drop:
                    truth.pop(key, None)
            assert {**disk.table, **disk.journalled()} == truth, "what a start would find"
            for key in {*truth, *disk.table}:
                assert (journal.get(key) or disk.table.get(key)) == truth.get(key), "what a load finds"
                if (state := journal.get(key)) is not None:
                    assert journal.may_promise_up_to(state.promised), "what a purge must know"
        for _ in range(2):
            journal.request_flush()
            while journal.is_flushing:
                plan = journal.plan(StorageBatch(), next(sequences))
                disk.play(StorageBatch(), plan)
                journal.on_committed(plan)
        assert disk.table == truth
        assert journal.is_empty
        assert not disk.slots


@pytest.mark.parametrize("pace", [0.6, 1.0, 1.4])
def test_rows_are_written_at_the_folders_own_pace(pace: float) -> None:
    """Not when those of the other replicas are."""
    journal = StateJournal({}, 0, JournalSlots(), pace)
    written = 0
    for sequence in range(1, 1_000):
        batch = StorageBatch({b"%d" % key: ReplicaState(sequence) for key in range(written, written + 100)})
        plan = journal.plan(batch, sequence)
        if plan.flushed:
            break
        journal.on_committed(plan)
        written += 100
    assert written == pytest.approx(state_journal.FLUSH_ROWS * pace, abs=100)


async def test_each_folder_has_its_own(tmp_path: Path) -> None:
    paces = set()
    for number in range(8):
        engine = await opened(tmp_path / str(number))
        paces.add(engine._jitter)
        await engine.close()
        again = await opened(tmp_path / str(number))
        paces.add(again._jitter)
        await again.close()
    assert len(paces) == 8
    assert JITTER_MIN <= min(paces) < max(paces) <= JITTER_MAX


async def in_table(folder: Path) -> int:
    def count() -> int:
        with sqlite3.connect(f"file:{folder / 'kvstore.db'}?mode=ro", uri=True) as database:
            return int(database.execute("SELECT count(*) FROM records").fetchone()[0])

    return await asyncio.to_thread(count)


async def test_many_rows_are_journalled_and_written_when_somebody_looks_at_the_table(tmp_path: Path) -> None:
    engine = await opened(tmp_path)
    await engine.write(StorageBatch(MANY))
    assert await in_table(tmp_path) == 0
    assert await engine.load([*MANY, b"absent"]) == {**MANY, b"absent": ReplicaState()}
    page = await engine.scan(b"", None, 1_000, True, 1 << 30)
    assert {entry.key: entry.record for entry in page.entries} == {key: state.record for key, state in MANY.items()}
    assert await in_table(tmp_path) == len(MANY)
    assert await engine.load(list(MANY)) == MANY
    await engine.close()


async def test_rows_are_written_in_order_of_their_places(tmp_path: Path) -> None:
    """Then one page of the table takes many when they are written again, and one of the index when they are new."""
    engine = await opened(tmp_path)
    await engine.write(StorageBatch(MANY))
    await engine.close()
    with contextlib.closing(sqlite3.connect(tmp_path / "kvstore.db")) as connection:
        found = [key for (key,) in connection.execute("SELECT key FROM records ORDER BY rowid")]
    assert found == sorted(MANY, key=hash_of)


async def test_a_few_rows_are_written_at_once(tmp_path: Path) -> None:
    engine = await opened(tmp_path)
    await engine.write(StorageBatch(dict(list(MANY.items())[: ROWS_MIN - 1])))
    assert await in_table(tmp_path) == ROWS_MIN - 1
    await engine.close()


async def test_where_nobody_writes_any_more_the_rows_follow_by_themselves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.storage.sqlite.engine.FLUSH_AFTER_S", 0.01)
    monkeypatch.setattr(state_journal, "FLUSH_STEP", 7)
    engine = await opened(tmp_path)
    await engine.write(StorageBatch(MANY))
    async with asyncio.timeout(20):
        while await in_table(tmp_path) < len(MANY):  # noqa: ASYNC110 - nobody tells
            await asyncio.sleep(0.01)
    await engine.close()


async def test_beside_a_lone_write_few_rows_are_written(tmp_path: Path) -> None:
    engine = await opened(tmp_path)
    await engine.write(StorageBatch(MANY))
    engine._journal.request_flush()
    await engine.write(StorageBatch({b"alone": value(1_000)}))
    assert await in_table(tmp_path) == state_journal.FLUSH_STEP_MIN + 1
    await engine.write(StorageBatch())
    assert await in_table(tmp_path) == len(MANY) + 1
    await engine.close()


async def test_while_more_is_journalled_the_rows_wait_until_there_are_many(tmp_path: Path) -> None:
    engine = await opened(tmp_path)
    await engine.write(StorageBatch(MANY))
    before = engine._journal.last
    await engine.write(StorageBatch(MANY))
    engine._flush_if_idle(before)
    assert engine._flush_task is None
    engine._flush_if_idle(engine._journal.last)
    assert engine._flush_task is not None
    await engine._flush_task
    assert await in_table(tmp_path) == len(MANY)
    await engine.close()


def left_behind(folder: Path, copy: Path) -> Path:
    """The folder as it would be after a kill at this moment."""
    shutil.copytree(folder, copy)
    return copy


async def test_after_a_kill_the_journal_says_what_the_rows_dont(tmp_path: Path) -> None:
    engine = await opened(tmp_path / "data")
    await engine.write(StorageBatch(MANY))
    newer = {key: value(1_000, b"newer") for key in list(MANY)[:3]}
    large = {list(MANY)[4]: value(1_000, b"x" * (VALUE_BYTES_MAX + 1))}
    await engine.write(StorageBatch({**newer, **large}, drop={list(MANY)[5]}))
    expected = {**MANY, **newer, **large, list(MANY)[5]: ReplicaState()}
    killed = await opened(left_behind(tmp_path / "data", tmp_path / "killed"))
    assert await killed.load(list(MANY)) == expected
    await killed.close()
    again = await opened(tmp_path / "killed")
    assert await in_table(tmp_path / "killed") == len(MANY) - 1, "a graceful end leaves no journal"
    assert await again.load(list(MANY)) == expected
    for one in (again, engine):
        await one.close()


@pytest.mark.parametrize("seed", range(6))
async def test_the_sums_of_the_leaves_are_found_whichever_journal_has_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Starts after a kill and after a graceful end, folding of either journal, sums that are written all at once."""
    monkeypatch.setattr(leaf_sums, "FLUSH_AFTER_COMMITS", 3)
    monkeypatch.setattr(state_journal, "FLUSH_ROWS", 30)
    monkeypatch.setattr(state_journal, "FLUSH_STEP", 9)
    random = Random(seed)
    sums = dict[int, int]()
    states = dict[bytes, ReplicaState]()
    folder = tmp_path / "0"
    engine = await opened(folder)
    for number in range(1, 61):
        batch = StorageBatch(
            {key: value(number) for key in random.sample(list(MANY), random.choice([0, 3, ROWS_MIN, 20]))}
        )
        batch.leaves = {random.randrange(20): random.randrange(1, 1 << 64) for _ in range(len(batch.states))}
        batch.replaces_all_leaves = random.random() < 0.05
        if batch.replaces_all_leaves:
            batch.leaves = sums = {**sums, **batch.leaves, 7: number}
        await engine.write(batch)
        sums.update(batch.leaves)
        states.update(batch.states)
        if random.random() < 0.1:
            await engine.flush_journal()
        sequence = engine.commit_sequence
        if random.random() < 0.3:
            folder, left = tmp_path / str(number), folder
            if random.random() < 0.5:
                left_behind(left, folder)
                await engine.close()
            else:
                await engine.close()
                left_behind(left, folder)
            engine = await opened(folder)
            assert engine.commit_sequence >= sequence
            assert dict(engine.leaves) == sums
        assert await engine.load(list(MANY)) == {key: states.get(key, ReplicaState()) for key in MANY}
    await engine.close()
    engine = await opened(folder)
    assert not engine.leaves_are_corrupt
    assert dict(engine.leaves) == sums
    await engine.close()


@pytest.mark.parametrize("is_asked", [True, False])
async def test_rows_that_cant_be_written_are_a_failed_commit_though_nobody_wrote(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_asked: bool
) -> None:
    told: list[BaseException] = []
    monkeypatch.setattr("kvstore.storage.sqlite.engine.FLUSH_AFTER_S", 1e6 if is_asked else 0.01)
    engine = SqliteEngine(tmp_path, on_failure=told.append)
    await engine.open()
    await engine.write(StorageBatch(MANY))
    (tmp_path / "kvstore.db-wal").unlink()  # what the writer looks at after each commit
    if is_asked:
        with pytest.raises(CommitFailed):
            await engine.rows(0, 1 << 32, None, 1)
    async with asyncio.timeout(20):
        while not told:  # noqa: ASYNC110 - nobody tells
            await asyncio.sleep(0.01)
    assert isinstance(told[0], CommitFailed)
    with pytest.raises(CommitFailed):
        await engine.load(list(MANY))
    await engine.close()


ROTTEN_CONTENT = "CAST(substr(entry, 1, 100) || x'55' || substr(entry, 102) AS BLOB)"


@pytest.mark.parametrize("rotten", ["zeroblob(length(entry))", "substr(entry, 1, 12)", ROTTEN_CONTENT])
async def test_a_rotten_entry_is_never_passed_over(tmp_path: Path, rotten: str) -> None:
    engine = await opened(tmp_path / "data")
    await engine.write(StorageBatch(MANY))
    killed = left_behind(tmp_path / "data", tmp_path / "killed")
    await engine.close()
    with sqlite3.connect(killed / "kvstore.db") as database:
        database.execute(f"UPDATE state_journal SET entry = {rotten}")
    database.close()
    with pytest.raises(DataDirectoryCorrupt, match="state journal"):
        await opened(killed)


async def test_what_rots_in_an_entry_that_is_no_longer_needed_does_no_harm(tmp_path: Path) -> None:
    engine = await opened(tmp_path / "data")
    await engine.write(StorageBatch(MANY))
    await engine.write(StorageBatch(MANY))
    killed = left_behind(tmp_path / "data", tmp_path / "killed")
    await engine.close()
    with sqlite3.connect(killed / "kvstore.db") as database:
        first, second = (entry_number(entry) for (entry,) in database.execute("SELECT entry FROM state_journal"))
        assert first < second
        database.execute("INSERT INTO state_journal VALUES (?, ?)", (OBSOLETE_MARKER_SLOT, pack_entry(first, b"")))
        database.execute(f"UPDATE state_journal SET entry = {ROTTEN_CONTENT} WHERE slot = 1")
    database.close()
    engine = await opened(killed)
    assert await engine.load(list(MANY)) == MANY
    await engine.close()


def in_log(folder: Path) -> int:
    """How many pages the log has."""
    return (folder / "kvstore.db-wal").stat().st_size // (4096 + 24)


@pytest.mark.parametrize(("keys", "pages"), [(8, 1), (20, 2), (40, 4)])
async def test_an_entry_is_written_over_another_one_and_costs_its_own_pages_alone(
    tmp_path: Path, keys: int, pages: int
) -> None:
    """Values of 300 bytes: what is journalled fits into so many pages of 4 KiB, if nothing else is touched."""
    engine = await opened(tmp_path)

    async def write(first: int, behind: int) -> None:
        for number in range(first, behind):
            await engine.write(StorageBatch({b"%04d" % key: value(number, b"%0300d" % number) for key in range(keys)}))

    await write(1, 21)
    engine._journal.request_flush()
    await write(21, 24)  # so that some are still needed when those before are not
    await engine.reclaim(1)  # empties the log
    before = in_log(tmp_path)
    await write(21, 31)
    assert in_log(tmp_path) - before == 10 * pages
    await engine.close()


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="nothing tells which files are open")
@pytest.mark.parametrize("are_set", [True, False])
def test_what_undoes_a_large_statement_needs_no_other_file(tmp_path: Path, are_set: bool) -> None:
    """A node may have no other folder that it can write to, or one that is full."""
    with contextlib.closing(sqlite3.connect(tmp_path / "some.db", isolation_level=None)) as connection:
        if are_set:
            apply_settings(connection, schema.WRITER_SETTINGS)
        connection.execute("CREATE TABLE wide (number INTEGER PRIMARY KEY, content BLOB UNIQUE)")
        connection.execute("BEGIN IMMEDIATE")
        for _ in range(2):  # the second time it changes 100 pages that are there
            connection.execute(
                "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 100) "
                "INSERT OR REPLACE INTO wide SELECT n, randomblob(3000) FROM numbers"
            )
        assert len(temporary_files()) == (0 if are_set else 1)


def temporary_files() -> list[str]:
    """Those of SQLite's that this process has open; their names are gone already."""
    found = []
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # the one that lists them
            found.append(os.readlink(link))
    return [name for name in found if "etilqs" in name]


async def test_a_journal_of_version_3_is_taken_over(tmp_path: Path) -> None:
    engine = await opened(tmp_path / "data")
    await engine.write(StorageBatch(MANY))
    killed = left_behind(tmp_path / "data", tmp_path / "killed")
    await engine.close()
    with sqlite3.connect(killed / "kvstore.db") as database:
        number, content = next(
            (entry_number(entry), entry_content(entry))
            for slot, entry in database.execute("SELECT slot, entry FROM state_journal")
            if slot != OBSOLETE_MARKER_SLOT
        )
        database.execute("DROP TABLE state_journal")
        database.execute("CREATE TABLE state_journal (number INTEGER PRIMARY KEY, content BLOB, checksum INTEGER)")
        row = (number, content, blob_checksum(number, content))
        database.execute("INSERT INTO state_journal VALUES (?, ?, ?)", row)
        database.execute("PRAGMA user_version = 3")
    database.close()
    engine = await opened(killed)
    assert await engine.load(list(MANY)) == MANY
    await engine.close()


async def test_a_folder_from_before_the_journal_is_given_one(tmp_path: Path) -> None:
    engine = await opened(tmp_path)
    await engine.write(StorageBatch(MANY))
    await engine.close()
    with sqlite3.connect(tmp_path / "kvstore.db") as database:
        database.execute("DROP TABLE state_journal")
        database.execute(f"PRAGMA user_version = {schema.OLDEST_VERSION}")
    database.close()
    engine = await opened(tmp_path)
    assert await engine.load(list(MANY)) == MANY
    await engine.write(StorageBatch(MANY))
    await engine.close()
    with sqlite3.connect(tmp_path / "kvstore.db") as database:
        database.execute(f"PRAGMA user_version = {schema.OLDEST_VERSION - 1}")
    database.close()
    with pytest.raises(DataDirectoryUnusable, match="schema version 1"):
        await SqliteEngine(tmp_path).open()


async def test_single_writes_are_journalled_only_after_many_in_a_row_without_a_listing(tmp_path: Path) -> None:
    engine = SqliteEngine(tmp_path)
    limit = state_journal.SMALL_COMMITS_MAX
    await engine.open()
    for number in range(limit + 2):
        await engine.write(StorageBatch({b"single-%d" % number: value(number + 1)}))
    assert await in_table(tmp_path) == limit
    assert len((await engine.scan(b"", None, 1000, False, 0)).entries) == limit + 2
    await engine.write(StorageBatch({b"after the listing": value(1)}))
    assert await in_table(tmp_path) == limit + 3
    await engine.close()


async def test_a_deletion_that_finds_no_room_in_the_journal_replaces_its_row(tmp_path: Path) -> None:
    engine = SqliteEngine(tmp_path)
    await engine.open()
    keys = [b"large-%d" % number for number in range(state_journal.SMALL_COMMITS_MAX + 5)]
    for key in keys:
        await engine.write(StorageBatch({key: ReplicaState(1, Record(1, 1, False, b"x" * 20_000))}))
    connection = engine._writer._connection
    await engine._in_thread(lambda: connection.execute("PRAGMA max_page_count = 1").fetchall())
    for key in keys:
        deletion = StorageBatch({key: ReplicaState(2, Record(2, 2, False, None))})
        try:
            await engine.write(deletion)
        except OutOfDiskSpace:
            await engine.write(deletion)
    assert all(state.record.value is None for state in (await engine.load(keys)).values())
    await engine.close()
