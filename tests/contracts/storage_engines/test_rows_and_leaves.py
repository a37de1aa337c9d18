"""The storage calls that anti-entropy and garbage collection use: rows by key hash, purgeable keys and leaf sums."""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.cluster.replica.hash_trees import HashTrees
from kvstore.storage.ballot import EPOCH_MS, NONE
from kvstore.storage.engine import RowPage, RowSummary, StorageBatch, StorageEngine, StorageError
from kvstore.storage.fences import fences_digest
from kvstore.storage.keyspace import hash_of, hash_range_of
from kvstore.storage.ranges import END_OF_KEYS, KeyRange, RangeQuery
from kvstore.storage.record import Record, ReplicaState
from tests.support.engine_directories import EngineDirectories, accepted, keys, run_with_directories, states
from tests.support.tiers import extended

HASH_SPACE = 1 << 32
few_examples = settings(max_examples=25)


def expected_rows(written: dict[bytes, ReplicaState], start: int = 0, end: int = HASH_SPACE) -> list[RowSummary]:
    """Return the row summaries that an engine should list for these states in the hash range [start, end)."""
    rows = []
    for key in sorted(written, key=lambda key: (hash_of(key), key)):
        if start <= hash_of(key) < end:
            state = written[key]
            deleted = state.record is not None and state.record.value is None
            expires_at_ms = state.record.expires_at_ms if state.record is not None else 0
            fences = fences_digest(state.record.fences) if state.record is not None else 0
            rows.append(RowSummary(key, state.promised, state.ballot, state.version, deleted, expires_at_ms, fences))
    return rows


async def all_rows(engine: StorageEngine, start: int, end: int, limit: int) -> list[RowSummary]:
    """Read all rows in the hash range [start, end) page by page, as anti-entropy does."""
    rows: list[RowSummary] = []
    page = RowPage([], complete=False)
    while not page.complete:
        after = (hash_of(rows[-1].key), rows[-1].key) if rows else None
        page = await engine.rows(start, end, after, limit)
        assert page.complete or len(page.rows) == limit
        assert page.rows or not rows, "the previous page should have been marked complete"
        rows += page.rows
    return rows


key_hashes = st.integers(0, HASH_SPACE)


@pytest.mark.parametrize("count", [3, 30])
async def test_key_listing_includes_keys_that_have_only_a_promise(directories: EngineDirectories, count: int) -> None:
    engine = await directories.open_engine()
    written = {b"%03d" % number: accepted(5) if number % 3 else ReplicaState(5) for number in range(count)}
    await engine.write(StorageBatch(written))
    found = [b""]
    while page := await engine.keys(found[-1], 7):
        assert len(page) == min(7, count + 1 - len(found))
        found += page
    assert found[1:] == sorted(written)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["sqlite", extended("memory")])
@few_examples
@given(
    written=st.dictionaries(keys, states, max_size=30),
    bounds=st.tuples(key_hashes, key_hashes),
    limit=st.integers(1, 12),
)
def test_rows_are_paged_in_order_of_key_hash(
    kind: str,
    tmp_path_factory: pytest.TempPathFactory,
    written: dict[bytes, ReplicaState],
    bounds: tuple[int, int],
    limit: int,
) -> None:
    async def body(directories: EngineDirectories) -> None:
        engine = await directories.open_engine()
        await engine.write(StorageBatch(written))
        assert expected_rows(written) == await all_rows(engine, 0, HASH_SPACE, limit)
        start, end = sorted(bounds)
        assert expected_rows(written, start, end) == await all_rows(engine, start, end, limit)

    run_with_directories(kind, tmp_path_factory.mktemp("data"), body)


def colliding_keys() -> list[bytes]:
    """Return keys with equal hashes. Adding the CRC-32 polynomial to a key does not change its CRC-32."""
    polynomial = 0x1_DB71_0641
    return sorted((0x01_0203_0405 ^ polynomial << shift).to_bytes(5, "little") for shift in range(7))


async def test_paging_works_across_keys_with_equal_hashes(engine: StorageEngine) -> None:
    colliding = colliding_keys()
    assert len({hash_of(key) for key in colliding}) == 1
    await engine.write(StorageBatch({key: accepted(5) for key in (*reversed(colliding), b"another")}))
    for limit in (1, 2, 7, 8):
        found = [row.key for row in await all_rows(engine, 0, HASH_SPACE, limit)]
        assert [key for key in found if key != b"another"] == colliding
        assert len(found) == 8


async def test_each_row_belongs_to_exactly_one_partition(engine: StorageEngine) -> None:
    written = {b"%d" % number: accepted(number + 1) for number in range(500)}
    await engine.write(StorageBatch(written))
    found = [row.key for part in range(7) for row in await all_rows(engine, *hash_range_of(part, 7), 64)]
    assert sorted(found) == sorted(written)


async def test_overwritten_row_is_listed_once_with_its_new_state(engine: StorageEngine) -> None:
    await engine.write(StorageBatch({b"a": accepted(5), b"b": ReplicaState(4)}))
    new = {b"a": ReplicaState(9, Record(8, 7, True, None)), b"b": accepted(6, b"late", expires_at_ms=77)}
    await engine.write(StorageBatch(new))
    assert expected_rows(new) == await all_rows(engine, 0, HASH_SPACE, 10)


async def test_fence_digest_depends_on_the_tokens_but_not_their_order(engine: StorageEngine) -> None:
    fences = {"a": 1, "b": 2}
    reordered = {"b": 2, "a": 1}
    await engine.write(
        StorageBatch({b"1": accepted(5, fences=fences), b"2": accepted(5, fences=reordered), b"3": accepted(5)})
    )
    await engine.write(StorageBatch({b"4": accepted(5, fences={"a": 2, "b": 2})}))

    rows = {row.key: row.fences for row in await all_rows(engine, 0, HASH_SPACE, 10)}
    assert rows[b"1"] == rows[b"2"] == fences_digest(fences) != 0
    assert rows[b"3"] == 0
    assert rows[b"4"] not in (rows[b"1"], 0)


async def test_key_with_a_fencing_token_is_listed_apart_from_the_purgeable_ones(engine: StorageEngine) -> None:
    fenced = {"fences": {"lock": 7}}
    deleted = ReplicaState(5, Record(5, 5, False, None))
    await engine.write(
        StorageBatch(
            {
                b"deleted": deleted,
                b"deleted, fenced": ReplicaState(5, Record(5, 5, False, None, fences={"lock": 7})),
                b"expired": accepted(5, expires_at_ms=9),
                b"expired, fenced": accepted(5, expires_at_ms=9, **fenced),
            }
        )
    )
    assert sorted(await engine.purgeable([(0, HASH_SPACE)], 9, 10)) == [b"deleted", b"expired"]
    hashes = (0, HASH_SPACE)
    assert await engine.count_fenced(hashes) == 2
    both = sorted([b"deleted, fenced", b"expired, fenced"], key=hash_of)
    for arguments, expected in [
        ((hashes, 5, 10, 9), both),
        ((hashes, 5, 10, 1), both[:1]),
        (((hash_of(both[1]), HASH_SPACE), 5, 10, 9), both[1:]),
        ((hashes, 4, 10, 9), [b"expired, fenced"]),
        ((hashes, 5, 9, 9), [b"deleted, fenced"]),
    ]:
        found = await engine.dead_fenced(*arguments)
        assert [(row.key, row.promised, row.record.fences) for row in found] == [(k, 5, {"lock": 7}) for k in expected]


async def test_expired_values_are_listed_by_the_time_of_their_expiry(engine: StorageEngine) -> None:
    written = {b"%d" % ms: ReplicaState(5, Record(5, 5, False, b"abc", "", EPOCH_MS + ms)) for ms in (1, 2, 3)}
    await engine.write(StorageBatch(written | {b"deleted": ReplicaState(5, Record(5, 5, False, None))}))
    assert await engine.expired((0, HASH_SPACE), EPOCH_MS + 2, EPOCH_MS + 3, 9) == {b"2": 3}
    assert await engine.expired((0, HASH_SPACE), 0, EPOCH_MS + 3, 9) == {b"1": 3, b"2": 3}


async def test_corrupt_row_is_still_listed(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    written = {b"%d" % number: accepted(number + 1) for number in range(9)}
    await engine.write(StorageBatch(written))
    await engine.close()
    await directories.corrupt_row(engine, b"5")
    reopened = await directories.open_engine()
    assert [row.key for row in expected_rows(written)] == [
        row.key for row in await all_rows(reopened, 0, HASH_SPACE, 2)
    ]


@pytest.mark.parametrize("kind", ["sqlite", extended("memory")])
@few_examples
@given(
    written=st.dictionaries(keys, states, max_size=30),
    bounds=st.tuples(key_hashes, key_hashes),
    ballot_max=st.integers(0, 1 << 62),
    expired_before_ms=st.integers(0, 1 << 62),
)
def test_purgeable_keys_are_deleted_expired_or_promise_only_up_to_the_ballot_limit(
    kind: str,
    tmp_path_factory: pytest.TempPathFactory,
    written: dict[bytes, ReplicaState],
    bounds: tuple[int, int],
    ballot_max: int,
    expired_before_ms: int,
) -> None:
    start, end = sorted(bounds)
    expected = {
        row.key
        for row in expected_rows(written, start, end)
        if row.ballot <= ballot_max
        and row.promised <= ballot_max
        and (row.ballot == NONE or row.tombstone or 0 < row.expires_at_ms < expired_before_ms)
        and not row.fences
    }

    async def body(directories: EngineDirectories) -> None:
        engine = await directories.open_engine()
        await engine.write(StorageBatch({key: ReplicaState(1, Record(1, 1, False, b"first")) for key in written}))
        await engine.write(StorageBatch(written))
        found = await engine.purgeable([(start, end)], ballot_max, expired_before_ms)
        assert found == {key: written[key].ballot for key in expected}
        halves = [(start, (start + end) // 2), ((start + end) // 2, end)]
        assert await engine.purgeable(halves, ballot_max, expired_before_ms) == found

    run_with_directories(kind, tmp_path_factory.mktemp("data"), body)


async def test_recent_promises_do_not_hide_purgeable_keys(engine: StorageEngine) -> None:
    promises = {b"promise-%d" % number: ReplicaState(1 << 41) for number in range(400)}
    await engine.write(StorageBatch(promises | {b"old": ReplicaState(1 << 30, Record(1 << 30, 1, False, None))}))
    halves = [(0, HASH_SPACE // 2), (HASH_SPACE // 2, HASH_SPACE)]
    assert await engine.purgeable(halves, 1 << 40, 0, 2) == {b"old": 1 << 30}


async def test_purgeable_includes_the_ballot_limit_and_excludes_the_expiry_limit(engine: StorageEngine) -> None:
    written = {
        b"promise": ReplicaState(5),
        b"promise above": ReplicaState(6),
        b"tombstone": ReplicaState(5, Record(5, 5, False, None)),
        b"tombstone promised above": ReplicaState(6, Record(5, 5, False, None)),
        b"expired": accepted(5, expires_at_ms=99),
        b"expires now": accepted(5, expires_at_ms=100),
        b"expired above": accepted(6, expires_at_ms=99),
        b"value": accepted(5),
        b"empty value": accepted(5, b""),
    }
    await engine.write(StorageBatch(written))
    assert sorted(await engine.purgeable([(0, HASH_SPACE)], 5, 100)) == [b"expired", b"promise", b"tombstone"]


async def test_dropping_a_key_removes_its_record_and_its_promise(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    written = {b"%d" % number: accepted(number + 1) for number in range(300)}
    await engine.write(StorageBatch(written))
    dropped = {key for key in written if len(key) == 3}
    await engine.write(StorageBatch({b"7": accepted(900)}, drop={*dropped, b"never there"}, metadata={"floor": b"1"}))
    await engine.close()
    reopened = await directories.open_engine()
    remaining = {key: state for key, state in written.items() if key not in dropped} | {b"7": accepted(900)}
    assert await reopened.load(list(written)) == remaining | dict.fromkeys(dropped, ReplicaState())
    assert expected_rows(remaining) == await all_rows(reopened, 0, HASH_SPACE, 64)
    assert [entry.key for entry in (await reopened.scan(b"", None, 1000, False, 0)).entries] == sorted(remaining)
    assert dict(reopened.metadata) == {"floor": b"1"}
    await reopened.write(StorageBatch({b"100": accepted(5)}))
    assert await reopened.load([b"100"]) == {b"100": accepted(5)}, "a dropped key must be writable again"


async def test_committed_leaf_sums_are_loaded_after_a_restart(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    assert (dict(engine.leaves), engine.leaves_are_corrupt) == ({}, False)
    highest = (1 << 64) - 1
    await engine.write(StorageBatch({b"a": accepted(5)}, leaves={0: 1, 127: highest, 128: 3, 1 << 20: 4}))
    await engine.write(StorageBatch({b"a": accepted(6)}, leaves={127: 2, 128: 0}))
    await engine.close()
    reopened = await directories.open_engine()
    assert dict(reopened.leaves) == {0: 1, 127: 2, 1 << 20: 4}
    await reopened.write(StorageBatch({b"a": accepted(7)}, leaves={5: 5}))
    assert dict(reopened.leaves) == {0: 1, 127: 2, 1 << 20: 4}, "leaves must keep the values from startup"
    await reopened.close()
    assert dict((await directories.open_engine()).leaves) == {0: 1, 5: 5, 127: 2, 1 << 20: 4}


async def test_leaves_stay_corrupt_until_all_are_replaced(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    await engine.write(StorageBatch({b"a": accepted(5)}, leaves={1: 11, 300: 33}))
    await engine.close()
    await directories.corrupt_leaves(engine)
    for _ in range(2):
        engine = await directories.open_engine()
        assert (dict(engine.leaves), engine.leaves_are_corrupt) == ({}, True)
        await engine.write(StorageBatch({b"b": accepted(5)}, leaves={2: 22}))
        await engine.close()
    engine = await directories.open_engine()
    await engine.write(StorageBatch(leaves={1: 12, 2: 22}, replaces_all_leaves=True))
    assert not engine.leaves_are_corrupt
    await engine.write(StorageBatch(leaves={3: 33}))
    await engine.close()
    engine = await directories.open_engine()
    assert (dict(engine.leaves), engine.leaves_are_corrupt) == ({1: 12, 2: 22, 3: 33}, False)


async def test_engine_that_is_not_open_rejects_listings(directories: EngineDirectories) -> None:
    engine = directories.create_engine()
    for call in (
        engine.keys(b"", 1),
        engine.rows(0, 1, None, 1),
        engine.purgeable([(0, 1)], 1, 1),
        engine.hints(0, 1, 1),
        engine.reclaim(1),
    ):
        with pytest.raises(StorageError, match="Nothing was read or written"):
            await call


@pytest.mark.parametrize(("count", "error"), [(0, 0.0), (300, 0.0), (6_000, 0.1)])
async def test_estimate_size_counts_values_and_tombstones_in_a_hash_range(
    directories: EngineDirectories, count: int, error: float
) -> None:
    engine = await directories.open_engine()
    values = {b"%05d" % number: bytes(95) if number % 3 else None for number in range(count)}
    await engine.write(
        StorageBatch(states={key: ReplicaState(5, Record(5, 5, False, content)) for key, content in values.items()})
    )
    sizes = [len(key + (content or b"")) for key, content in values.items() if hash_of(key) >= HASH_SPACE // 2]
    assert await engine.estimate_size(HASH_SPACE // 2, HASH_SPACE) == pytest.approx((len(sizes), sum(sizes)), rel=error)


@pytest.mark.parametrize("rows_max", [1, 2, 5, 100])
async def test_large_keys_are_found_in_steps_of_any_size(engine: StorageEngine, rows_max: int) -> None:
    values = {b"e": b"x" * 11, b"d": b"x" * 10, b"c": None, b"b": b"", b"a": b"x" * 100_000}
    written = {key: ReplicaState(7, Record(7, 7, False, value)) for key, value in values.items()}
    await engine.write(StorageBatch(states=written))
    found: list[bytes] = []
    cursor: int | None = 0
    while cursor is not None:
        large, cursor = await engine.large_keys(cursor, rows_max, 10)
        found += large
    assert sorted(found) == [b"a", b"e"]


async def test_background_scans_finish_while_ranges_are_read_without_a_pause(engine: StorageEngine) -> None:
    await engine.write(StorageBatch({b"a": accepted(5, b"large")}))

    async def read_forever() -> None:
        while True:
            await engine.read_range(RangeQuery(KeyRange(b"", END_OF_KEYS), limit=1))
            await asyncio.sleep(0)

    async with asyncio.TaskGroup() as tasks:
        readers = [tasks.create_task(read_forever()) for _ in range(2)]
        assert await asyncio.gather(engine.keys(b"", 2), engine.large_keys(0, 2, 1)) == [[b"a"], ([b"a"], None)]
        for reader in readers:
            reader.cancel()


async def test_versions_show_the_latest_records_of_a_hash_range(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    names = [b"%d" % number for number in range(40)]
    await engine.write(StorageBatch(dict.fromkeys(names, accepted(1)) | {b"promised": ReplicaState(5)}))
    await engine.rows(0, HASH_SPACE, None, 1)  # This moves the rows from the state journal to the table.
    await engine.write(StorageBatch(dict.fromkeys(names, accepted(2))))
    for half in (range(HASH_SPACE // 2), range(HASH_SPACE // 2, HASH_SPACE)):
        expected = [(name, 2, 0) for name in sorted(names) if hash_of(name) in half]
        assert sorted(await engine.versions(half.start, half.stop)) == expected


@pytest.mark.parametrize("keys_per_commit", [1, 20], ids=["table", "journal"])
async def test_leaf_comparison_finds_only_the_stale_row_beside_constant_writes(
    directories: EngineDirectories, keys_per_commit: int
) -> None:
    engine = await directories.open_engine()
    trees = HashTrees(1, {})
    ballots = {b"stale": 2}
    await engine.write(StorageBatch({b"stale": accepted(1)}, leaves=trees.sums_of([(b"stale", 2, 0)])))

    async def write() -> None:
        for ballot in range(3, 60):
            changed = {b"%d" % ((ballot + number) % 30): ballot for number in range(keys_per_commit)}
            ballots.update(changed)
            leaves = trees.sums_of((key, ballot, 0) for key, ballot in ballots.items())
            await engine.write(StorageBatch(dict.fromkeys(changed, accepted(ballot)), leaves=leaves))

    writing = asyncio.create_task(write())
    while not writing.done():
        found, start = [], 0
        while start < trees.leaf_count:
            step = await engine.compare_leaves(range(start, trees.leaf_count), trees.leaf_count, 10, trees.sums_of)
            found += step.differences
            start = step.end
            await asyncio.sleep(0)
        assert found == [trees.leaf_of(b"stale")]
    await writing
