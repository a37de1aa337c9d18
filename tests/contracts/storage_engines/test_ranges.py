"""SQLite computes the blocks of key ranges that the rules in storage/ranges.py specify."""

import asyncio
import random
import sqlite3
import threading
from contextlib import closing
from functools import partial

import pytest
from msgspec.structs import replace

from kvstore.storage.engine import ScanEntry, StorageBatch, StorageError
from kvstore.storage.ranges import (
    END_OF_KEYS,
    KeyRange,
    RangeBlock,
    RangeQuery,
    block_of,
    digest_of,
    overlay,
    with_ballots,
)
from kvstore.storage.record import INTENT_TYPE, Record, ReplicaState
from kvstore.storage.sqlite.engine import SqliteEngine
from kvstore.storage.sqlite.ranges import columns, pieces, preparation, scanner, summary_cache
from tests.support.tiers import extended

ALL_KEYS = KeyRange(b"", END_OF_KEYS)
KEYS = [b"\0lock/%d" % n for n in range(5)] + [f"k/{n:03}{'é' * (n % 3)}".encode() for n in range(150)]


@pytest.fixture
async def database(tmp_path):
    engine = SqliteEngine(tmp_path)
    await engine.open()
    yield engine
    await engine.close()


def random_record(rng, dead_share):
    ballot = rng.randrange(1, 1 << 62)
    fences = {"lock": rng.randrange(9)} if rng.random() < 0.05 else None
    if rng.random() < dead_share:
        return rng.choice([None, Record(ballot, ballot, False, None, fences=fences)])
    content_type = rng.choices(["", "text/plain; é", INTENT_TYPE], [10, 10, 1])[0]
    value = rng.choice([b"", b"\0\xff,", rng.randbytes(rng.randrange(50))])
    return Record(
        ballot, ballot - 1, rng.random() < 0.5, value, content_type, rng.choice([0, 0, 0, 10, 20, 30]), fences
    )


def random_query(rng):
    bounds = rng.choice([(b"", END_OF_KEYS), sorted(rng.sample(KEYS, 2))])
    limit = rng.choice([0, 0, 1, 7, 15, 500])
    dead_until_ms, live_after_ms = sorted(rng.choices([0, 10, 20, 30], k=2))
    return RangeQuery(
        KeyRange(*bounds, reverse=rng.random() < 0.5),
        limit,
        bytes_max=rng.choice([0, 60, 1 << 20]) if limit else 0,
        wants_rows=bool(limit) and rng.random() < 0.7,
        wants_ballots=rng.random() < 0.2,
        slices=rng.choice([1, 1, 1, 5]),
        dead_until_ms=dead_until_ms,
        live_after_ms=live_after_ms,
        wants_fenced_keys=rng.random() < 0.1,
        watermarks=rng.choice([(), (), (), (1 << 55,), (1 << 62,), (0, 1 << 61, 1 << 62)]),
    )


def expected_block(records, query):
    keys = sorted((key for key in records if key in query.keys and records[key]), reverse=query.keys.reverse)
    return block_of([ScanEntry.from_record(key, records[key], True) for key in keys], query)


def comparable(block: RangeBlock) -> RangeBlock:
    """Leave out the number of scanned rows, which in SQLite includes the rows that have only a promise."""
    return replace(block, scanned=0)


async def write(engine, records):
    states = {key: ReplicaState(record.ballot if record else 5, record) for key, record in records.items()}
    await engine.write(StorageBatch(states))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("dead_share", "keeps_nul_bytes"),
    [extended(0.0, True), extended(1.0, True), (0.1, True), extended(0.5, False), extended(0.97, True)],
)
async def test_blocks_match_the_rules_while_rows_change(database, monkeypatch, dead_share, keeps_nul_bytes):
    monkeypatch.setattr(scanner, "PIECE_ROWS", 16)
    monkeypatch.setattr(scanner, "UNDECIDED_MAX", len(KEYS))
    monkeypatch.setattr(summary_cache, "ROWS_MIN", 4)
    monkeypatch.setattr(scanner, "DECODED_ROWS", 3)
    if not keeps_nul_bytes:
        monkeypatch.setattr(columns, "concatenates_nul_bytes", lambda: False)
        for name in ("_piece_sql", "_plain_piece_sql", "_live_block_sql"):
            monkeypatch.setattr(pieces, name, getattr(pieces, name).__wrapped__)
    rng = random.Random(dead_share)
    records = {key: random_record(rng, dead_share) for key in KEYS}
    await write(database, records)
    for step in range(150):
        if step % 10 == 0:
            changed = {key: random_record(rng, dead_share) for key in rng.sample(KEYS, rng.choice([1, 12]))}
            await write(database, changed)
            records |= changed
        if step % 25 == 0:
            purged = rng.choice(
                [key for key, record in records.items() if record and record.value and not record.expires_at_ms]
                or [b"none"]
            )
            await database.write(StorageBatch(drop={purged}))
            records[purged] = None
        query = random_query(rng)
        assert comparable(await database.read_range(query)) == comparable(expected_block(records, query)), query


def count_rows_read(monkeypatch):
    """Return a list that receives the number of rows of each piece that is read from the table."""
    rows_read = []

    async def counting(*arguments):
        piece = await pieces.read_piece(*arguments)
        rows_read.append(piece.block.scanned)
        return piece

    monkeypatch.setattr(scanner, "read_piece", counting)
    return rows_read


@pytest.mark.parametrize(("slices", "now_ms"), [(1, 0), (5, 20), (1, 30)])
async def test_cached_summaries_stay_correct_under_scattered_writes(database, monkeypatch, slices, now_ms):
    monkeypatch.setattr(scanner, "PIECE_ROWS", 32)
    monkeypatch.setattr(summary_cache, "ROWS_MIN", 4)
    rng = random.Random(now_ms)

    def ordinary_record():
        record = random_record(rng, 0.3)
        return record and replace(record, content_type="")

    records = {key: ordinary_record() for key in KEYS[::2] + KEYS[1::4]}
    await write(database, records)
    query = RangeQuery(ALL_KEYS, slices=slices, dead_until_ms=now_ms, live_after_ms=now_ms)
    rows_read = count_rows_read(monkeypatch)
    for _ in range(40):
        assert comparable(await database.read_range(query)) == comparable(expected_block(records, query))
        changed = {key: ordinary_record() for key in rng.sample(KEYS, rng.choice([2, 9]))}
        await write(database, changed)
        records |= changed
    assert sum(rows_read) < 10 * len(KEYS)  # Without updates, each count would read most rows again.


@pytest.mark.parametrize("slices", [1, 5])
async def test_count_notices_each_other_kind_of_row_among_values_without_a_ttl(database, monkeypatch, slices):
    monkeypatch.setattr(scanner, "PIECE_ROWS", 8)
    records = {key: Record(9, 9, False, b"value") for key in KEYS}
    others = [None, Record(9, 9, False, None), Record(9, 9, False, b"", INTENT_TYPE), Record(9, 9, False, b"", "", 10)]
    records |= dict(zip(KEYS[30::30], [*others, Record(9, 9, False, b"", "", 30)], strict=True))
    await write(database, records)
    query = RangeQuery(ALL_KEYS, slices=slices, dead_until_ms=20, live_after_ms=20)
    assert comparable(await database.read_range(query)) == comparable(expected_block(records, query))


async def test_consumer_of_a_queue_reads_few_rows_after_a_purge(database, monkeypatch):
    monkeypatch.setattr(scanner, "PIECE_ROWS", 32)
    monkeypatch.setattr(summary_cache, "ROWS_MIN", 4)
    monkeypatch.setattr(summary_cache, "JOINED_ROWS_MAX", 32)
    await write(
        database, {key: Record(n + 1, n + 1, False, b"value" if n >= 90 else None) for n, key in enumerate(KEYS)}
    )
    query = RangeQuery(ALL_KEYS, 1, wants_rows=True)
    await database.read_range(query)
    await database.write(StorageBatch(drop=set(KEYS[:31])))
    query = replace(query, watermarks=(33,))
    await database.read_range(query)
    rows_read = count_rows_read(monkeypatch)
    for number in range(90, 130, 5):
        await write(database, dict.fromkeys(KEYS[number : number + 5], Record(999, 999, False, None)))
        assert [row.key for row in (await database.read_range(query)).rows] == [KEYS[number + 5]]
    assert sum(rows_read) < 2 * 40


async def test_listing_does_not_query_the_purged_start_of_a_queue_again(database, monkeypatch):
    monkeypatch.setattr(summary_cache, "JOINED_ROWS_MAX", 32)
    monkeypatch.setattr(scanner, "PIECE_ROWS", 32)
    monkeypatch.setattr(summary_cache, "ROWS_MIN", 4)
    await write(
        database, {key: Record(n + 1, n + 1, False, b"value" if n >= 90 else None) for n, key in enumerate(KEYS)}
    )
    await database.read_range(RangeQuery(ALL_KEYS, 1))
    await database.write(StorageBatch(drop=set(KEYS[:40])))
    query = RangeQuery(ALL_KEYS, 1, wants_rows=True, watermarks=(40,))
    await database.read_range(query)
    rows_read = count_rows_read(monkeypatch)
    assert [row.key for row in (await database.read_range(query)).rows] == [KEYS[90]]
    assert rows_read == [1]
    await write(database, {KEYS[5]: Record(999, 999, False, b"value")})
    assert [row.key for row in (await database.read_range(query)).rows] == [KEYS[5]]


async def test_first_summary_is_dropped_if_it_is_cached_during_a_transaction(database):
    records = dict.fromkeys(KEYS, Record(1, 1, False, b"old"))
    await write(database, records)
    await database.flush_journal()
    query = RangeQuery(ALL_KEYS)
    may_commit = threading.Event()
    database._thread.submit(may_commit.wait)
    changed = {KEYS[9]: Record(2, 2, False, b"new")}
    writing = asyncio.ensure_future(write(database, changed))
    await asyncio.sleep(0)
    assert database._is_committing
    assert not database._ranges.cache.intervals
    await database.read_range(query)
    assert database._ranges.cache.intervals
    may_commit.set()
    await writing
    assert comparable(await database.read_range(query)) == comparable(expected_block(records | changed, query))


async def test_key_that_enters_the_journal_twice_changes_a_summary_once(database):
    records = dict.fromkeys(KEYS, Record(1, 1, False, None)) | {KEYS[-1]: Record(1, 1, False, b"live")}
    await write(database, records)
    query = RangeQuery(ALL_KEYS)
    await database.read_range(query)
    for ballot, value in enumerate([b"small", b"large enough to bypass the journal" * 100, None], 2):
        changed = dict.fromkeys(KEYS[10:20], Record(ballot, ballot, False, value))
        await write(database, changed)
    assert comparable(await database.read_range(query)) == comparable(expected_block(records | changed, query))


@pytest.mark.parametrize("is_noticed", [True, False])
async def test_replacing_a_corrupt_row_leaves_no_wrong_summary(database, tmp_path, is_noticed):
    records = dict.fromkeys(KEYS, Record(1, 1, False, b"value", "", 0 if is_noticed else 10))
    await write(database, records)
    query = RangeQuery(ALL_KEYS, dead_until_ms=20, live_after_ms=20)
    await database.read_range(query)
    with closing(sqlite3.connect(next(tmp_path.glob("*.db")), isolation_level=None)) as other:
        column = "ballot" if is_noticed else "expires_at_ms"
        other.execute(f"UPDATE records SET {column} = 1000 WHERE key = ?", (KEYS[9],))
    if is_noticed:
        await database.load([KEYS[9]])
    changed = {KEYS[9]: Record(2, 2, False, b"live")}
    await write(database, changed)
    assert comparable(await database.read_range(query)) == comparable(expected_block(records | changed, query))


async def test_scrub_replaces_an_updated_summary_that_hides_a_lost_row(database, tmp_path):
    await write(database, {key: Record(1, 1, False, b"value") for key in KEYS})
    await database.read_range(RangeQuery(ALL_KEYS))
    await write(database, {KEYS[0]: Record(2, 2, False, b"new")})
    with closing(sqlite3.connect(next(tmp_path.glob("*.db")), isolation_level=None)) as other:
        other.execute("DELETE FROM records WHERE key = ?", (KEYS[-1],))
    await database.scrub(0, 1)
    assert (await database.read_range(RangeQuery(ALL_KEYS))).summaries[0][2] == len(KEYS) - 1


async def test_summaries_of_a_load_with_a_ttl_are_ready_and_short_when_it_ends(database, monkeypatch):
    for name, number in {"KEYS_MIN": 64, "STEP_KEYS": 64, "GROWN_ROWS_MAX": 256}.items():
        monkeypatch.setattr(preparation, name, number)
    monkeypatch.setattr(scanner, "PIECE_ROWS", 64)
    monkeypatch.setattr(summary_cache, "ROWS_MIN", 1)
    monkeypatch.setattr(summary_cache, "JOINED_ROWS_MAX", 64)
    preparer = database._preparer
    monkeypatch.setattr(preparer, "_run", partial(asyncio.sleep, 0))  # The test takes the steps, and never pauses.
    for first in range(0, 2_000, 100):
        keys = [b"k/%04d" % (number * 1_237 % 2_000) for number in range(first, first + 100)]
        await write(database, dict.fromkeys(keys, Record(first + 1, first + 1, False, b"value", "", 10)))
        await database.flush_journal()
        await preparer._summarize_during_writes()
    await write(database, {b"k/1500": Record(9_000, 9_000, False, b"live")})
    rows_read = count_rows_read(monkeypatch)
    block = await database.read_range(RangeQuery(ALL_KEYS, 1, wants_rows=True, dead_until_ms=10, live_after_ms=10))
    assert ([row.key for row in block.rows], block.scanned) == ([b"k/1500"], 1_501)
    assert sum(rows_read) < 400


async def test_overlay_gives_the_block_of_the_replaced_records():
    rng = random.Random(1)
    for _ in range(50):
        stored = {key: random_record(rng, 0.3) for key in KEYS}
        replacements = {key: random_record(rng, 0.3) for key in rng.sample(KEYS, 30)}
        query = replace(random_query(rng), limit=500, bytes_max=1 << 20, dead_until_ms=0)
        block = expected_block(stored, with_ballots(query))
        overlay(block, replacements, query)
        assert comparable(block) == comparable(expected_block(stored | replacements, query))


@pytest.mark.parametrize(("value", "expires_at_ms"), [(None, 0), (b"value", 10)])
async def test_listing_does_not_read_the_rows_of_a_mass_deletion(database, monkeypatch, value, expires_at_ms):
    await write(database, {b"k/last": Record(1, 1, False, b"value")})
    await write(database, {b"k/%05d" % n: Record(n + 1, n + 1, False, value, "", expires_at_ms) for n in range(9_000)})
    await database._preparer._task
    rows_read = count_rows_read(monkeypatch)
    block = await database.read_range(RangeQuery(ALL_KEYS, 1, wants_rows=True, dead_until_ms=10, live_after_ms=10))
    assert [row.key for row in block.rows] == [b"k/last"]
    assert block.scanned == 9_001
    query = RangeQuery(ALL_KEYS, 1, dead_until_ms=10, live_after_ms=10, watermarks=(9_000, 10_000))
    assert (await database.read_range(query)).summaries == {0: (*digest_of(b"k/last", 1), 1, 0)}
    assert sum(rows_read) < 10


@pytest.mark.parametrize(
    "change",
    ["value = x'76616c7566'", "origin = origin + 1", "content_type = x'41'", "promised = 'text'", "ballot = 1.5"],
)
async def test_corrupt_row_is_never_returned(database, tmp_path, change):
    await write(database, {key: Record(9, 9, False, b"value") for key in (b"a", b"b", b"c")})
    await database.flush_journal()
    with closing(sqlite3.connect(next(tmp_path.glob("*.db")), isolation_level=None)) as other:
        other.execute(f"UPDATE records SET {change} WHERE key = x'62'")
    with pytest.raises(StorageError, match="corrupt"):
        await database.read_range(RangeQuery(ALL_KEYS, 10, 1 << 20, wants_rows=True))


@pytest.mark.parametrize("value", ["NULL", "0"])
async def test_value_that_corruption_has_removed_does_not_pass_for_a_tombstone(database, tmp_path, value):
    await write(database, {b"a": Record(9, 9, False, b"value")})
    await database.flush_journal()
    with closing(sqlite3.connect(next(tmp_path.glob("*.db")), isolation_level=None)) as other:
        other.execute(f"UPDATE records SET value = {value}")
    assert list((await database.read_range(RangeQuery(ALL_KEYS))).undecided) == [b"a"]


@pytest.mark.parametrize("reverse", [False, True])
async def test_journalled_writes_are_listed_in_bounded_blocks_when_the_disk_is_full(database, reverse):
    await write(database, {key: Record(8, 8, False, b"old") for key in KEYS[::2]})
    await database.flush_journal()
    await write(database, {key: Record(9, 9, False, None if key in KEYS[::3] else b"new") for key in KEYS[20:]})
    database._journal.is_write_blocked = True
    query = RangeQuery(replace(ALL_KEYS, reverse=reverse), 10, 1 << 20, wants_rows=True)
    blocks = [await database.read_range(query)]
    while blocks[-1].last is not None:
        blocks.append(await database.read_range(replace(query, keys=query.keys.after(blocks[-1].last))))
    database._journal.is_write_blocked = False
    assert max(len(block.rows) for block in blocks) <= 20
    assert [row for block in blocks for row in block.rows] == (
        await database.read_range(replace(query, limit=500))
    ).rows


async def test_purge_of_tombstones_below_the_watermark_does_not_change_the_digest(database):
    await write(database, {key: Record(n + 1, n + 1, False, None) for n, key in enumerate(KEYS)})
    query = RangeQuery(ALL_KEYS, watermarks=(100,))
    before = await database.read_range(query)
    await database.write(StorageBatch(drop=set(KEYS[:100])))
    database.expect_range_slices(1)  # This empties the cache.
    assert (await database.read_range(query)).summaries == before.summaries != {}
