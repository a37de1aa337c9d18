"""How SqliteEngine supports anti-entropy and garbage collection: its indexes by key hash and its leaf sums."""

from pathlib import Path

import pytest

from kvstore.storage.engine import OutOfDiskSpace, RowSummary, StorageBatch
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.sqlite import indexes, schema
from kvstore.storage.sqlite.journals import leaf_sums
from tests.integration.storage.database_files import open_engine, run_sql, write_database
from tests.support.engine_directories import accepted
from tests.support.tiers import extended

HASH_SPACE = 1 << 32


# Indexes by key hash, which is stored in the column `place`.


@pytest.mark.parametrize(
    ("query", "parameters", "search"),
    [
        (schema.ROWS_BY_HASH, 5, "records_by_place (shard=? AND place>? AND place<?)"),
        (schema.ESTIMATE_SIZE, 3, "records_by_place (shard=? AND place>? AND place<?)"),
        (schema.PURGEABLE, 5, "records_to_purge (<expr>=? AND <expr><?)"),
        (schema.SCRUB_RECORD, 1, "records_by_place (shard=? AND place=? AND rowid=?)"),
        (schema.SCRUB_RECORD, 1, "records_to_purge (<expr>=? AND <expr>=? AND place=? AND rowid=?)"),
    ],
    ids=["rows", "size", "purgeable", "scrub of the hash index", "scrub of the purge index"],
)
async def test_hash_range_queries_use_an_index(tmp_path: Path, query: str, parameters: int, search: str) -> None:
    database = await write_database(tmp_path)
    plan = [str(row[3]) for row in run_sql(database, f"EXPLAIN QUERY PLAN {query}", *[0] * parameters)]
    assert any(step.endswith(search) for step in plan), plan
    assert not any(step.startswith(("SCAN records", "SCAN found")) for step in plan)


async def test_updating_a_row_does_not_touch_the_hash_index(tmp_path: Path) -> None:
    database = await write_database(tmp_path)
    ((root,),) = run_sql(database, "SELECT rootpage FROM sqlite_master WHERE name = 'records_by_place'")
    program = run_sql(database, f"EXPLAIN {schema.upsert_records(1)}", *[1] * 14)
    (cursor,) = [step[2] for step in program if step[1] == "OpenWrite" and step[3] == root]
    touched = [step[1] for step in program if str(step[1]).startswith("Idx") and step[2] == cursor]
    assert touched == ["IdxInsert"], "only the insertion of a new row may touch the index"


async def test_rows_of_all_shards_are_listed_in_hash_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.storage.sqlite.writing.writer.ROWS_PER_SHARD", 1)
    colliding = [b"plumless", b"buckeroo"]
    assert hash_of(colliding[0]) == hash_of(colliding[1])
    keys = [*colliding, *(b"%d" % number for number in range(300))]
    batches = [StorageBatch(dict.fromkeys(keys[start::60], accepted(5))) for start in range(60)]
    database = await write_database(tmp_path, *batches)
    assert run_sql(database, "SELECT count(DISTINCT shard) > 50 FROM records") == [(1,)]
    engine = await open_engine(tmp_path)
    for limit in (1, 40):
        found: list[tuple[int, bytes]] = []
        complete = False
        while not complete:
            page = await engine.rows(0, HASH_SPACE, found[-1] if found else None, limit)
            found += [(hash_of(row.key), row.key) for row in page.rows]
            complete = page.complete
        assert found == sorted((hash_of(key), key) for key in keys)
    await engine.close()


async def test_purge_index_contains_only_rows_that_may_be_purged(tmp_path: Path) -> None:
    states = {b"%d" % number: accepted(number + 1) for number in range(500)}
    states |= {b"gone": ReplicaState(5, Record(5, 5, False, None)), b"promise": ReplicaState(5)}
    states |= {b"expires": ReplicaState(5, Record(5, 5, False, b"v", "", 77))}
    database = await write_database(
        tmp_path, StorageBatch(states), StorageBatch({b"7": ReplicaState(900, Record(900, 900, False, None))})
    )
    query = f"SELECT key FROM records INDEXED BY records_to_purge WHERE {indexes.MAY_BE_PURGED}"
    assert {row[0] for row in run_sql(database, query)} == {b"gone", b"promise", b"expires", b"7"}


async def test_row_with_a_wrong_stored_hash_is_not_listed(tmp_path: Path) -> None:
    states = {b"%d" % number: ReplicaState(number + 1) for number in range(50)}
    database = await write_database(tmp_path, StorageBatch(states))
    keys = sorted(states, key=hash_of)
    wrong_hash = hash_of(keys[30])
    for key in keys[10:20]:
        run_sql(database, "UPDATE records SET place = ? WHERE key = ?", wrong_hash, key)
    engine = await open_engine(tmp_path)
    remaining = keys[:10] + keys[20:]
    assert [row.key for row in (await engine.rows(0, HASH_SPACE, None, 100)).rows] == remaining
    found: list[bytes] = []
    complete = False
    while not complete:
        page = await engine.rows(0, HASH_SPACE, (hash_of(found[-1]), found[-1]) if found else None, 3)
        complete = page.complete
        assert complete or len(page.rows) == 3
        found += [row.key for row in page.rows]
    assert found == remaining
    assert sorted(await engine.purgeable([(0, HASH_SPACE)], 1000, 0), key=hash_of) == remaining, (
        "another partition's GC watermark must not apply"
    )
    await engine.close()


async def test_corrupt_row_is_listed_with_its_readable_fields(tmp_path: Path) -> None:
    database = await write_database(tmp_path, StorageBatch({b"k": accepted(5), b"other": accepted(5)}))
    run_sql(database, "UPDATE records SET promised = 'text', origin = x'00' WHERE key = ?", b"k")
    run_sql(database, "UPDATE records SET key = 'other' WHERE key = ?", b"other")
    engine = await open_engine(tmp_path)
    assert (await engine.rows(0, HASH_SPACE, None, 9)).rows == [RowSummary(b"k", 0, 5, 0, False, 0)]
    await engine.close()


# The sums of the hash tree leaves.


@pytest.mark.parametrize("restart_every", [extended(1), 7, extended(1_000)])
async def test_flushing_the_leaf_journal_loses_no_sum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restart_every: int
) -> None:
    monkeypatch.setattr(leaf_sums, "FLUSH_AFTER_COMMITS", 5)
    expected: dict[int, int] = {}
    engine = await open_engine(tmp_path)
    for number in range(1, 60):
        if number % restart_every == 0:
            await engine.close()
            ((length,),) = run_sql(tmp_path / "kvstore.db", "SELECT count(*) FROM tree_journal WHERE changes <> x''")
            assert 0 < length <= 5 or number == 1
            engine = await open_engine(tmp_path)
            assert dict(engine.leaves) == expected
        leaves = {number: number, number * 131 % 1_000: number, 7: number, 128 * number: 1}
        await engine.write(StorageBatch(leaves=leaves))
        expected |= leaves
        if number % 10 == 0:
            await engine.write(StorageBatch({b"no leaf": accepted(number)}))
    await engine.close()
    counts = "SELECT (SELECT count(*) FROM trees), (SELECT count(*) FROM tree_journal)"
    ((chunks, length),) = run_sql(tmp_path / "kvstore.db", counts)
    assert chunks > 40
    assert 0 < length <= 5
    engine = await open_engine(tmp_path)
    assert dict(engine.leaves) == expected
    await engine.close()


async def test_leaf_journal_flush_is_retried_after_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leaf_sums, "FLUSH_AFTER_COMMITS", 3)
    expected: dict[int, int] = {7: 3, **{chunk * 128: 3 for chunk in range(100)}}
    engine = await open_engine(tmp_path)
    for number in range(1, 4):
        await engine.write(StorageBatch(leaves=dict.fromkeys(expected, number)))
    connection = engine._writer._guard.connection
    assert connection is not None
    await engine._in_thread(lambda: connection.execute("PRAGMA max_page_count = 1").fetchall())
    for _ in range(2):
        with pytest.raises(OutOfDiskSpace):
            await engine.write(StorageBatch(leaves={4: 4, 7: 4}))
    await engine.close()
    engine = await open_engine(tmp_path)
    assert dict(engine.leaves) == expected
    await engine.write(StorageBatch(leaves={5: 5, 128: 5}))
    await engine.close()
    engine = await open_engine(tmp_path)
    assert dict(engine.leaves) == expected | {5: 5, 128: 5}
    await engine.close()


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE trees SET sums = zeroblob(1024) WHERE chunk = 2",
        "UPDATE trees SET sums = 'text' WHERE chunk = 2",
        "UPDATE trees SET chunk = 77 WHERE chunk = 2",
        "UPDATE trees SET checksum = checksum + 1 WHERE chunk = 2",
        "UPDATE trees SET sums = x'00' WHERE chunk = 2",
        "UPDATE tree_journal SET changes = zeroblob(16)",
        "UPDATE tree_journal SET changes = x'00'",
        "UPDATE tree_journal SET commit_sequence = commit_sequence + 1000",
        "UPDATE tree_journal SET checksum = 'text'",
    ],
)
async def test_corrupt_leaf_sums_are_all_discarded_and_the_engine_opens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, statement: str
) -> None:
    monkeypatch.setattr(leaf_sums, "FLUSH_AFTER_COMMITS", 2)
    database = await write_database(
        tmp_path, *[StorageBatch({b"k": accepted(5)}, leaves={number: 5, 300: 6}) for number in range(3)]
    )
    run_sql(database, statement)
    engine = await open_engine(tmp_path)
    assert (dict(engine.leaves), engine.leaves_are_corrupt) == ({}, True)
    assert await engine.load([b"k"]) == {b"k": accepted(5)}
    await engine.write(StorageBatch(leaves={300: 7, 2: 5}, replaces_all_leaves=True))
    await engine.close()
    engine = await open_engine(tmp_path)
    assert (dict(engine.leaves), engine.leaves_are_corrupt) == ({300: 7, 2: 5}, False)
    await engine.close()
