"""The state journal, which stores a whole batch in one row and flushes it to the records table later.

After any sequence of flushes, rollbacks, crashes and direct writes, a load must return the last committed state.
"""

import asyncio
import contextlib
import os
import shutil
import sqlite3
from pathlib import Path
from random import Random
from typing import Any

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
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.engine import SqliteEngine
from kvstore.storage.sqlite.journals import leaf_sums, state_journal
from kvstore.storage.sqlite.journals.entry_count import entry_count_statement
from kvstore.storage.sqlite.journals.journal_slots import (
    OBSOLETE_MARKER_SLOT,
    JournalSlot,
    JournalSlots,
    entry_number,
    pack_entry,
)
from kvstore.storage.sqlite.journals.state_journal import (
    JITTER_MAX,
    JITTER_MIN,
    ROWS_MIN,
    VALUE_BYTES_MAX,
    CommitPlan,
    StateJournal,
    decode_entry,
)
from kvstore.storage.sqlite.pragmas import apply_settings
from tests.integration.storage.database_files import open_engine
from tests.support.engine_directories import accepted
from tests.support.tiers import quick_first

MANY_STATES = {b"key %03d" % number: accepted(5 + number, b"v%d" % number) for number in range(100)}


class JournalDiskModel:
    """A model of the data on disk: the records table, and the journal slots with their numbered entries."""

    def __init__(self) -> None:
        self.table: dict[bytes, ReplicaState] = {}
        self.slots: dict[JournalSlot, tuple[int, bytes]] = {}
        self.obsolete_up_to = 0

    def apply(self, batch: StorageBatch, plan: CommitPlan) -> None:
        self.table.update(plan.flushed)
        self.table.update(plan.direct)
        for key in batch.drop:
            self.table.pop(key, None)
        if plan.slot is not None:
            replaced = [slot for slot in self.slots if slot.row == plan.slot.row]
            assert all(self.slots.pop(slot)[0] <= self.obsolete_up_to for slot in replaced), (
                "a live journal entry was overwritten"
            )
            self.slots[plan.slot] = plan.number, plan.encoded
        self.obsolete_up_to = plan.obsolete_up_to or self.obsolete_up_to
        if plan.clears_journal:
            assert not self.entries, "the journal was cleared while it had live entries"
            self.slots = {}
            self.obsolete_up_to = 0

    @property
    def entries(self) -> dict[int, bytes]:
        """The journal entries that are not obsolete, by entry number."""
        return {number: entry for number, entry in self.slots.values() if number > self.obsolete_up_to}

    def reopen(self) -> StateJournal:
        """Return the StateJournal that a restart would load."""
        found = [(number, slot) for slot, (number, _) in self.slots.items()]
        slots = JournalSlots(found, self.obsolete_up_to)
        return StateJournal(self.journalled(), max(self.entries, default=0), slots)

    def journalled(self) -> dict[bytes, ReplicaState]:
        """Return the key states that result from replaying the journal entries."""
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
    st.tuples(st.just("flush"), st.none(), st.none()),
    st.tuples(st.just("rollback"), st.lists(st.tuples(keys, values), min_size=1, max_size=12), st.none()),
    st.tuples(st.just("crash"), st.none(), st.none()),
)


@given(st.lists(steps, max_size=40), st.integers(1, 4))
def test_last_committed_state_is_found_after_any_sequence_of_steps(history: list[tuple], flush_step: int) -> None:  # type: ignore[type-arg]
    disk = JournalDiskModel()
    expected = dict[bytes, ReplicaState]()
    ballot = 0
    sequences = iter(range(1, 1_000))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(state_journal, "FLUSH_STEP", flush_step)
        patch.setattr(state_journal, "ROWS_MIN", 4)
        patch.setattr(state_journal, "FLUSH_ROWS", 6)
        journal = disk.reopen()
        for action, written, dropped in history:
            if action == "flush":
                journal.request_flush()
            elif action == "crash":
                journal = disk.reopen()
            else:
                batch = StorageBatch()
                for key, content in written:
                    ballot += 1
                    batch.states[key] = ReplicaState(ballot, Record(ballot, ballot, False, content))
                batch.drop = set(dropped or ()) - set(batch.states)
                plan = journal.plan(batch, next(sequences))
                if action == "rollback":
                    journal.on_rolled_back(plan)
                    continue
                disk.apply(batch, plan)
                journal.on_committed(plan)
                expected.update(batch.states)
                for key in batch.drop:
                    expected.pop(key, None)
            assert {**disk.table, **disk.journalled()} == expected, "a restart would load the wrong states"
            for key in {*expected, *disk.table}:
                assert (journal.get_many([key]).get(key) or disk.table.get(key)) == expected.get(key), (
                    "a load would return the wrong state"
                )
                if (state := journal.get_many([key]).get(key)) is not None:
                    assert journal.may_promise_up_to(state.promised), "a purge would miss this promise"
        for _ in range(2):
            journal.request_flush()
            while journal.is_flushing:
                plan = journal.plan(StorageBatch(), next(sequences))
                disk.apply(StorageBatch(), plan)
                journal.on_committed(plan)
        assert disk.table == expected
        assert journal.is_empty
        assert not disk.slots


@pytest.mark.parametrize("jitter", [0.6, 1.0, 1.4])
def test_flush_threshold_is_scaled_by_the_jitter(jitter: float) -> None:
    """The jitter keeps the replicas of a key from all flushing at the same time."""
    journal = StateJournal({}, 0, JournalSlots(), jitter)
    written = 0
    for sequence in range(1, 1_000):
        batch = StorageBatch({b"%d" % key: ReplicaState(sequence) for key in range(written, written + 100)})
        plan = journal.plan(batch, sequence)
        if plan.flushed:
            break
        journal.on_committed(plan)
        written += 100
    assert written == pytest.approx(state_journal.FLUSH_ROWS * jitter, abs=100)


def test_flush_keeps_up_with_batches_that_are_larger_than_its_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_journal, "FLUSH_ROWS", 1_000)
    monkeypatch.setattr(state_journal, "FLUSH_STEP", 20)
    monkeypatch.setattr(state_journal, "SORTED_RUN_KEYS", 250)
    journal = StateJournal({}, 0, JournalSlots())
    flushed = 0
    for sequence in range(1, 100):
        batch = StorageBatch({b"%d/%d" % (key, sequence): ReplicaState(sequence) for key in range(100)})
        plan = journal.plan(batch, sequence)
        assert plan.flushed == sorted(plan.flushed, key=lambda row: row[0])
        flushed += len(plan.flushed)
        journal.on_committed(plan)
        assert len(journal) <= 2_000
    assert flushed >= 99 * 100 - 2_000


def test_journal_knows_which_key_ranges_are_not_in_the_table_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_journal, "FLUSH_ROWS", 100)
    monkeypatch.setattr(state_journal, "SORTED_RUN_KEYS", 25)
    journal = StateJournal({}, 0, JournalSlots())
    keys = [b"%03d" % (number * 7 % 300) for number in range(300)]
    unflushed: set[bytes] = set()
    for sequence in range(30):
        plan = journal.plan(StorageBatch(dict.fromkeys(keys[sequence::30], accepted(5))), sequence + 1)
        journal.on_committed(plan)
        unflushed = unflushed - dict(plan.flushed).keys() | plan.journalled.keys()
        assert {key for key in keys if journal.may_change_range(key, key + b"\0")} == unflushed


@pytest.mark.parametrize(
    "other", [{"metadata": {"name": b"value"}}, {"drop_hints": {1}}, {"drop": {b"gone"}}, {"replaces_all_leaves": True}]
)
def test_batch_with_anything_besides_states_and_leaves_needs_more_than_an_entry(other: dict[str, Any]) -> None:
    journal = StateJournal({}, 0, JournalSlots())
    assert journal.plan(StorageBatch(MANY_STATES, leaves={1: 2}), 1).is_entry_only
    assert not journal.plan(StorageBatch(MANY_STATES, leaves={1: 2}, **other), 1).is_entry_only


async def test_each_data_directory_has_its_own_stable_jitter(tmp_path: Path) -> None:
    jitters = set()
    for number in range(8):
        engine = await open_engine(tmp_path / str(number))
        jitters.add(engine._journal.jitter)
        await engine.close()
        reopened = await open_engine(tmp_path / str(number))
        jitters.add(reopened._journal.jitter)
        await reopened.close()
    assert len(jitters) == 8
    assert JITTER_MIN <= min(jitters) < max(jitters) <= JITTER_MAX


async def count_table_rows(directory: Path) -> int:
    def count() -> int:
        with sqlite3.connect(f"file:{directory / 'kvstore.db'}?mode=ro", uri=True) as database:
            return int(database.execute("SELECT count(*) FROM records").fetchone()[0])

    return await asyncio.to_thread(count)


async def test_large_batch_is_journalled_and_a_scan_flushes_it(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    await engine.write(StorageBatch(MANY_STATES))
    assert await count_table_rows(tmp_path) == 0
    assert await engine.load([*MANY_STATES, b"absent"]) == {**MANY_STATES, b"absent": ReplicaState()}
    page = await engine.scan(b"", None, 1_000, True, 1 << 30)
    assert {entry.key: entry.record for entry in page.entries} == {
        key: state.record for key, state in MANY_STATES.items()
    }
    assert await count_table_rows(tmp_path) == len(MANY_STATES)
    assert await engine.load(list(MANY_STATES)) == MANY_STATES
    await engine.close()


async def test_rows_are_flushed_in_key_order(tmp_path: Path) -> None:
    """In this order, many updates share one table page, and many new keys share one index page."""
    engine = await open_engine(tmp_path)
    await engine.write(StorageBatch(MANY_STATES))
    await engine.close()
    with contextlib.closing(sqlite3.connect(tmp_path / "kvstore.db")) as connection:
        found = [key for (key,) in connection.execute("SELECT key FROM records ORDER BY rowid")]
    assert found == sorted(MANY_STATES)


async def test_small_batch_is_written_directly_to_the_table(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    await engine.write(StorageBatch(dict(list(MANY_STATES.items())[: ROWS_MIN - 1])))
    assert await count_table_rows(tmp_path) == ROWS_MIN - 1
    await engine.close()


async def test_idle_engine_flushes_the_journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.storage.sqlite.journals.flusher.FLUSH_AFTER_S", 0.01)
    monkeypatch.setattr(state_journal, "FLUSH_STEP", 7)
    engine = await open_engine(tmp_path)
    await engine.write(StorageBatch(MANY_STATES))
    async with asyncio.timeout(20):
        while await count_table_rows(tmp_path) < len(MANY_STATES):  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.01)
    await engine.close()


async def test_single_write_flushes_only_a_few_rows(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    await engine.write(StorageBatch(MANY_STATES))
    engine._journal.request_flush()
    await engine.write(StorageBatch({b"alone": accepted(1_000)}))
    assert await count_table_rows(tmp_path) == state_journal.FLUSH_STEP_MIN + 1
    await engine.write(StorageBatch())
    assert await count_table_rows(tmp_path) == len(MANY_STATES) + 1
    await engine.close()


@pytest.mark.parametrize("gradual_flush_s", [0, 3_600])
async def test_size_estimate_leaves_the_flush_to_other_writes_until_its_time_is_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, gradual_flush_s: float
) -> None:
    monkeypatch.setattr("kvstore.storage.sqlite.engine.ESTIMATE_FLUSH_S", gradual_flush_s)
    engine = await open_engine(tmp_path)
    await engine.write(StorageBatch(MANY_STATES))
    estimate = asyncio.ensure_future(engine.estimate_size(0, 1 << 32, may_wait=True))
    await asyncio.sleep(0)
    async with engine._write_turn:  # A forced flush has queued its transaction by now, and a gradual flush has not.
        assert await count_table_rows(tmp_path) == (0 if gradual_flush_s else len(MANY_STATES))
    assert (await estimate)[0] == len(MANY_STATES)
    await engine.close()


async def test_scan_as_of_a_commit_flushes_only_if_that_commit_is_still_in_the_journal(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    await engine.write(StorageBatch(MANY_STATES))
    commit = engine.commit_sequence
    first = await engine.scan(b"", None, 1_000, False, 0, commit)
    assert len(first.entries) == len(MANY_STATES)
    await engine.write(StorageBatch({b"later " + key: state for key, state in MANY_STATES.items()}))
    assert await engine.scan(b"", None, 1_000, False, 0, commit) == first
    await engine.close()


async def test_idle_flush_is_skipped_while_new_entries_arrive(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    await engine.write(StorageBatch(MANY_STATES))
    before_s = engine._flusher._due_s
    await engine.write(StorageBatch(MANY_STATES))
    engine._flusher._flush_if_idle(before_s)
    assert engine._flusher._task is None
    engine._flusher._flush_if_idle(engine._flusher._due_s)
    assert engine._flusher._task is not None
    await engine._flusher._task
    assert await count_table_rows(tmp_path) == len(MANY_STATES)
    await engine.close()


def copy_as_if_killed(directory: Path, copy: Path) -> Path:
    """Copy the data directory in the state that a SIGKILL at this moment would leave."""
    shutil.copytree(directory, copy)
    return copy


async def test_journalled_writes_survive_a_kill(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path / "data")
    await engine.write(StorageBatch(MANY_STATES))
    newer = {key: accepted(1_000, b"newer") for key in list(MANY_STATES)[:3]}
    large = {list(MANY_STATES)[4]: accepted(1_000, b"x" * (VALUE_BYTES_MAX + 1))}
    await engine.write(StorageBatch({**newer, **large}, drop={list(MANY_STATES)[5]}))
    expected = {**MANY_STATES, **newer, **large, list(MANY_STATES)[5]: ReplicaState()}
    killed = await open_engine(copy_as_if_killed(tmp_path / "data", tmp_path / "killed"))
    assert await killed.load(list(MANY_STATES)) == expected
    await killed.close()
    reopened = await open_engine(tmp_path / "killed")
    assert await count_table_rows(tmp_path / "killed") == len(MANY_STATES) - 1, (
        "a clean shutdown must flush the journal"
    )
    assert await reopened.load(list(MANY_STATES)) == expected
    await reopened.close()
    await engine.close()


@pytest.mark.parametrize("seed", quick_first(1, range(6)))
async def test_leaf_sums_are_recovered_from_either_journal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Mix kills, clean restarts, flushes of both journals and replacements of all leaves at random."""
    monkeypatch.setattr(leaf_sums, "FLUSH_AFTER_COMMITS", 3)
    monkeypatch.setattr(state_journal, "FLUSH_ROWS", 30)
    monkeypatch.setattr(state_journal, "FLUSH_STEP", 9)
    random = Random(seed)
    sums = dict[int, int]()
    states = dict[bytes, ReplicaState]()
    directory = tmp_path / "0"
    engine = await open_engine(directory)
    for number in range(1, 61):
        batch = StorageBatch(
            {key: accepted(number) for key in random.sample(list(MANY_STATES), random.choice([0, 3, ROWS_MIN, 20]))}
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
            directory, previous = tmp_path / str(number), directory
            if random.random() < 0.5:
                copy_as_if_killed(previous, directory)
                await engine.close()
            else:
                await engine.close()
                copy_as_if_killed(previous, directory)
            engine = await open_engine(directory)
            assert engine.commit_sequence >= sequence
            assert dict(engine.leaves) == sums
        assert await engine.load(list(MANY_STATES)) == {key: states.get(key, ReplicaState()) for key in MANY_STATES}
    await engine.close()
    engine = await open_engine(directory)
    assert not engine.leaves_are_corrupt
    assert dict(engine.leaves) == sums
    await engine.close()


@pytest.mark.parametrize("flush_on_read", [True, False])
async def test_failed_flush_is_reported_as_a_failed_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flush_on_read: bool
) -> None:
    failures: list[BaseException] = []
    monkeypatch.setattr("kvstore.storage.sqlite.journals.flusher.FLUSH_AFTER_S", 1e6 if flush_on_read else 0.01)
    engine = SqliteEngine(tmp_path, on_failure=failures.append)
    await engine.open()
    await engine.write(StorageBatch(MANY_STATES))
    (tmp_path / "kvstore.db-wal").unlink()  # The writer checks this file after each commit, so the commit fails.
    if flush_on_read:
        with pytest.raises(CommitFailed):
            await engine.rows(0, 1 << 32, None, 1)
    async with asyncio.timeout(20):
        while not failures:  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.01)
    assert isinstance(failures[0], CommitFailed)
    with pytest.raises(CommitFailed):
        await engine.load(list(MANY_STATES))
    await engine.close()


CORRUPT_ENTRY_SQL = "CAST(substr(entry, 1, 100) || x'55' || substr(entry, 102) AS BLOB)"


@pytest.mark.parametrize("corrupt_sql", ["zeroblob(length(entry))", "substr(entry, 1, 12)", CORRUPT_ENTRY_SQL])
async def test_corrupt_journal_entry_prevents_startup(tmp_path: Path, corrupt_sql: str) -> None:
    engine = await open_engine(tmp_path / "data")
    await engine.write(StorageBatch(MANY_STATES))
    killed = copy_as_if_killed(tmp_path / "data", tmp_path / "killed")
    await engine.close()
    with sqlite3.connect(killed / "kvstore.db") as database:
        database.execute(f"UPDATE state_journal SET entry = {corrupt_sql}")
    database.close()
    with pytest.raises(DataDirectoryCorrupt, match="journal of recent writes"):
        await open_engine(killed)


async def test_corrupt_obsolete_journal_entry_is_ignored(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path / "data")
    await engine.write(StorageBatch(MANY_STATES))
    await engine.write(StorageBatch(MANY_STATES))
    killed = copy_as_if_killed(tmp_path / "data", tmp_path / "killed")
    await engine.close()
    with sqlite3.connect(killed / "kvstore.db") as database:
        first, second = (entry_number(entry) for (entry,) in database.execute("SELECT entry FROM state_journal"))
        assert first < second
        database.execute("INSERT INTO state_journal VALUES (?, ?)", (OBSOLETE_MARKER_SLOT, pack_entry(first, b"")))
        database.execute(f"UPDATE state_journal SET entry = {CORRUPT_ENTRY_SQL} WHERE slot = 1")
    database.close()
    engine = await open_engine(killed)
    assert await engine.load(list(MANY_STATES)) == MANY_STATES
    await engine.close()


@pytest.mark.parametrize(("metadata_after", "lost"), [(None, 1), (None, 2), (2, 1), (2, 2), (1, 2), (3, 3)])
async def test_missing_journal_entry_prevents_startup(tmp_path: Path, metadata_after: int | None, lost: int) -> None:
    engine = await open_engine(tmp_path / "data")
    for slot in (1, 2, 3):
        await engine.write(StorageBatch(MANY_STATES))
        if slot == metadata_after:
            await engine.write(StorageBatch(metadata={"name": b"value"}))
    killed = copy_as_if_killed(tmp_path / "data", tmp_path / "killed")
    await engine.close()
    with contextlib.closing(sqlite3.connect(killed / "kvstore.db")) as database, database:
        database.execute("DELETE FROM state_journal WHERE slot = ?", (lost,))
    with pytest.raises(DataDirectoryCorrupt, match="journal of recent writes"):
        await open_engine(killed)


async def test_entry_count_that_an_older_release_left_behind_is_ignored(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    await engine.write(StorageBatch(MANY_STATES))
    await engine.close()
    with contextlib.closing(sqlite3.connect(tmp_path / "kvstore.db")) as database, database:
        database.execute(*entry_count_statement(1, 1))
    engine = await open_engine(tmp_path)
    assert not engine.metadata
    await engine.close()


async def test_small_entries_share_pages_and_soon_overwrite_the_log(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    await engine.write(StorageBatch(MANY_STATES))
    for number in range(schema.WAL_CHECKPOINT_COMMITS + 100):
        await engine.write(StorageBatch({b"key 000": accepted(1_000 + number, b"x" * 300)}))
    assert count_log_pages(tmp_path) < 1.7 * schema.WAL_CHECKPOINT_COMMITS
    assert engine.log_bytes() < 200 * schema.PAGE_BYTES
    await engine.close()


def count_log_pages(directory: Path) -> int:
    """Return the number of pages in the write-ahead log."""
    return (directory / "kvstore.db-wal").stat().st_size // (4096 + 24)


@pytest.mark.parametrize(("keys", "pages"), [(8, 1), (20, 2), (40, 4)])
async def test_entry_that_reuses_a_slot_writes_only_its_own_pages(tmp_path: Path, keys: int, pages: int) -> None:
    """With values of 300 bytes, an entry fits into the given number of 4 KiB pages. No other page may be written."""
    engine = await open_engine(tmp_path)

    async def write(first: int, end: int) -> None:
        for number in range(first, end):
            await engine.write(
                StorageBatch({b"%04d" % key: accepted(number, b"%0300d" % number) for key in range(keys)})
            )

    await write(1, 21)
    engine._journal.request_flush()
    await write(21, 24)  # These entries stay live when the earlier ones become obsolete.
    await engine.reclaim(1)  # This empties the log.
    before = count_log_pages(tmp_path)
    await write(21, 31)
    assert count_log_pages(tmp_path) - before == 10 * pages
    await engine.close()


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="listing open files requires /proc")
@pytest.mark.parametrize("with_settings", [True, False])
def test_large_statement_needs_no_temporary_file(tmp_path: Path, with_settings: bool) -> None:
    """A node may have no writable temporary directory, or that directory may be full."""
    before = temporary_files()
    with contextlib.closing(sqlite3.connect(tmp_path / "some.db", isolation_level=None)) as connection:
        if with_settings:
            apply_settings(connection, schema.WRITER_SETTINGS)
        connection.execute("CREATE TABLE wide (number INTEGER PRIMARY KEY, content BLOB UNIQUE)")
        connection.execute("BEGIN IMMEDIATE")
        for _ in range(2):  # The second statement changes 100 existing pages.
            connection.execute(
                "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 100) "
                "INSERT OR REPLACE INTO wide SELECT n, randomblob(3000) FROM numbers"
            )
        assert len(temporary_files() - before) == (0 if with_settings else 1)


def temporary_files() -> set[str]:
    """Return the open files of this process that have no name, as SQLite's temporary files do."""
    found = []
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # The descriptor that listed the directory is already closed.
            found.append(os.readlink(link))
    return {name for name in found if name.endswith("(deleted)")}


@pytest.mark.parametrize("version", [1, 2, 3])
async def test_schema_version_that_no_release_wrote_is_refused(tmp_path: Path, version: int) -> None:
    await (await open_engine(tmp_path)).close()
    with contextlib.closing(sqlite3.connect(tmp_path / "kvstore.db")) as database:
        database.execute(f"PRAGMA user_version = {version}")
    with pytest.raises(DataDirectoryUnusable, match=f"schema version {version}"):
        await SqliteEngine(tmp_path).open()


async def test_single_writes_are_journalled_only_after_many_in_a_row_without_a_scan(tmp_path: Path) -> None:
    engine = SqliteEngine(tmp_path)
    limit = state_journal.SMALL_COMMITS_MAX
    await engine.open()
    for number in range(limit + 2):
        await engine.write(StorageBatch({b"single-%d" % number: accepted(number + 1)}))
    assert await count_table_rows(tmp_path) == limit
    assert len((await engine.scan(b"", None, 1000, False, 0)).entries) == limit + 2
    await engine.write(StorageBatch({b"after the listing": accepted(1)}))
    assert await count_table_rows(tmp_path) == limit + 3
    await engine.close()


async def test_delete_is_written_directly_if_the_journal_has_no_disk_space(tmp_path: Path) -> None:
    engine = SqliteEngine(tmp_path)
    await engine.open()
    keys = [b"large-%d" % number for number in range(state_journal.SMALL_COMMITS_MAX + 5)]
    for key in keys:
        await engine.write(StorageBatch({key: ReplicaState(1, Record(1, 1, False, b"x" * 20_000))}))
    connection = engine._writer._guard.connection
    await engine._in_thread(lambda: connection.execute("PRAGMA max_page_count = 1").fetchall())
    for key in keys:
        deletion = StorageBatch({key: ReplicaState(2, Record(2, 2, False, None))})
        try:
            await engine.write(deletion)
        except OutOfDiskSpace:
            await engine.write(deletion)
    assert all(state.record.value is None for state in (await engine.load(keys)).values())
    await engine.close()
