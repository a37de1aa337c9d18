"""How both storage engines store hints, report disk space, and handle a full disk."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.storage.engine import OutOfDiskSpace, StorageBatch, StorageEngine
from kvstore.storage.record import Hint, Record, ReplicaState
from kvstore.storage.sqlite.engine import SqliteEngine
from tests.support.engine_directories import EngineDirectories, accepted, keys, records, run_with_directories
from tests.support.memory_engine import MemoryEngine
from tests.support.tiers import extended

few_examples = settings(max_examples=25)

hints = st.builds(Hint, keys, records, st.lists(st.integers(0, 1023), max_size=4).map(tuple), st.booleans())
numbered_hints = st.dictionaries(st.integers(1, 1 << 62), hints, max_size=40)


def hint(content: bytes, *, is_only_copy: bool = False) -> Hint:
    return Hint(b"k", Record(5, 5, True, content), (1, 2), is_only_copy)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["sqlite", extended("memory")])
@few_examples
@given(
    stored=numbered_hints,
    after=st.integers(0, 1 << 62),
    limit=st.integers(1, 40),
    value_bytes_max=st.integers(0, 2_000),
)
def test_hints_are_paged_in_order_of_arrival(
    kind: str,
    tmp_path_factory: pytest.TempPathFactory,
    stored: dict[int, Hint],
    after: int,
    limit: int,
    value_bytes_max: int,
) -> None:
    async def body(directories: EngineDirectories) -> None:
        engine = await directories.open_engine()
        await engine.write(StorageBatch(hints=stored))
        await engine.close()
        reopened = await directories.open_engine()
        remaining = sorted(number for number in stored if number > after)
        expected: list[int] = []
        value_bytes = 0
        for number in remaining:
            if len(expected) == limit or (expected and value_bytes >= value_bytes_max):
                break
            value_bytes += len(stored[number].record.value or b"")
            expected.append(number)
        page = await reopened.hints(after, limit, value_bytes_max)
        assert page.hints == {number: stored[number] for number in expected}
        assert list(page.hints) == expected
        assert page.complete == (expected == remaining)
        assert page.corrupt == {}

    run_with_directories(kind, tmp_path_factory.mktemp("data"), body)


async def test_hint_is_stored_until_it_is_dropped_or_replaced(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    await engine.write(StorageBatch(hints={number: hint(b"%d" % number) for number in range(1, 200)}))
    replacement = Hint(b"k", Record(5, 5, True, b"7"), (2,), True)
    await engine.write(StorageBatch(hints={7: replacement}, drop_hints={*range(8, 190), 5_000}))
    await engine.close()
    reopened = await directories.open_engine()
    page = await reopened.hints(5, 1_000, 1 << 20)
    assert page.hints == {6: hint(b"6"), 7: replacement, **{number: hint(b"%d" % number) for number in range(190, 200)}}
    assert await reopened.load([b"k"]) != {b"k": accepted(5, b"7")}, "a hint must not become the state of its key"


async def test_corrupt_hint_does_not_block_other_hints_and_can_be_dropped(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    await engine.write(StorageBatch(hints={number: hint(b"v" * 10) for number in range(1, 41)}))
    await engine.close()
    for number in (1, 2, 3, 20):
        await directories.corrupt_hint(engine, number)
    reopened = await directories.open_engine()
    page = await reopened.hints(0, 1, 1 << 20)  # An incomplete page must contain at least one intact hint.
    assert (list(page.hints), page.complete, set(page.corrupt)) == ([4], False, {1, 2, 3})
    page = await reopened.hints(4, 100, 1 << 20)
    assert (set(page.hints), page.complete, set(page.corrupt)) == ({*range(5, 41)} - {20}, True, {20})
    await reopened.write(StorageBatch(hints={20: hint(b"again")}, drop_hints={1, 2, 3}))
    page = await reopened.hints(0, 100, 1 << 20)
    assert (set(page.hints), page.corrupt) == (set(range(4, 41)), {})


async def test_free_space_is_reported_and_nothing_is_reclaimed_without_deletions(engine: StorageEngine) -> None:
    free, total = engine.free_bytes()
    assert 0 < free <= total
    await engine.write(StorageBatch({b"k": accepted(5)}))
    assert await engine.reclaim(1 << 20) == 0
    assert await engine.load([b"k"]) == {b"k": accepted(5)}


async def limit_database_size(engine: StorageEngine, pages: int) -> None:
    """Simulate a disk that is full at this many pages. SQLite never sets the limit below the current database size."""
    if isinstance(engine, MemoryEngine):
        engine.directory.bytes_free = (pages - 1) * 4096
    else:
        assert isinstance(engine, SqliteEngine)
        connection = engine._writer._guard.connection
        assert connection is not None
        await engine._in_thread(lambda: connection.execute(f"PRAGMA max_page_count = {pages}").fetchall())


async def test_full_disk_rolls_back_the_batch_and_a_retry_succeeds(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    before = {b"before": accepted(5), b"dropped": accepted(5)}
    await engine.write(StorageBatch(before, hints={1: hint(b"before")}, leaves={1: 11, 2: 22}, metadata={"f": b"1"}))
    batch = StorageBatch(
        {b"before": accepted(6), b"large": accepted(6, b"." * 100_000)},
        {(b"kept", 7): Record(7, 7, True, b"kept")},
        drop={b"dropped"},
        leaves={2: 23, 3: 33},
        hints={2: hint(b"after")},
        drop_hints={1},
        metadata={"f": b"2"},
    )
    await limit_database_size(engine, 1)
    for _ in range(3):
        with pytest.raises(OutOfDiskSpace, match="Nothing was written"):
            await engine.write(batch)
    assert (engine.commit_sequence, dict(engine.metadata)) == (1, {"f": b"1"})
    assert await engine.load([*batch.states, *before]) == {**before, b"large": ReplicaState()}
    assert (await engine.hints(0, 9, 9_999)).hints == {1: hint(b"before")}
    assert await engine.displaced_writes() == {}
    await limit_database_size(engine, 1_000_000)
    await engine.write(batch)
    await engine.write(StorageBatch({b"last": accepted(7)}, leaves={4: 44}))
    assert engine.commit_sequence == 3
    await engine.close()
    reopened = await directories.open_engine()
    assert (reopened.commit_sequence, dict(reopened.metadata), dict(reopened.leaves)) == (
        3,
        {"f": b"2"},
        {1: 11, 2: 23, 3: 33, 4: 44},
    )
    assert await reopened.load([b"dropped", *batch.states]) == {**batch.states, b"dropped": ReplicaState()}
    assert (await reopened.hints(0, 9, 9_999)).hints == {2: hint(b"after")}
    assert await reopened.displaced_writes() == batch.displaced


async def test_batch_rejected_by_a_full_disk_leaves_no_trace_if_not_retried(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    await engine.write(StorageBatch({b"k": accepted(5)}, leaves={1: 11}))
    await limit_database_size(engine, 1)
    with pytest.raises(OutOfDiskSpace):
        await engine.write(StorageBatch({b"k": accepted(6, b"." * 100_000)}, leaves={1: 12}, metadata={"f": b"1"}))
    await limit_database_size(engine, 1_000_000)
    await engine.write(StorageBatch({b"other": accepted(5)}, leaves={2: 22}))
    await engine.close()
    reopened = await directories.open_engine()
    assert (reopened.commit_sequence, dict(reopened.metadata), dict(reopened.leaves)) == (2, {}, {1: 11, 2: 22})
    assert await reopened.load([b"k"]) == {b"k": accepted(5)}
