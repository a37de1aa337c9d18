"""The basic StorageEngine contract: writes, loads, scans, metadata, and opening and closing.

Every test runs with both engines, because tests that use MemoryEngine are valid only if it behaves like SqliteEngine.
"""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.storage.engine import CorruptState, DataDirectoryLocked, StorageBatch, StorageEngine, StorageError
from kvstore.storage.record import Record, ReplicaState
from tests.support.engine_directories import EngineDirectories, accepted, keys, records, run_with_directories, states
from tests.support.tiers import extended

few_examples = settings(max_examples=25)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["sqlite", extended("memory")])
@few_examples
@given(written=st.dictionaries(keys, states, max_size=20), displaced_by_key=st.dictionaries(keys, records, max_size=5))
def test_written_data_is_read_back_after_a_restart(
    kind: str,
    tmp_path_factory: pytest.TempPathFactory,
    written: dict[bytes, ReplicaState],
    displaced_by_key: dict[bytes, Record],
) -> None:
    async def body(directories: EngineDirectories) -> None:
        displaced = {(key, record.version): record for key, record in displaced_by_key.items()}
        engine = await directories.open_engine()
        await engine.write(StorageBatch(written, displaced))
        assert written == await engine.load(list(written))
        await engine.close()
        reopened = await directories.open_engine()
        assert written == await reopened.load(list(written))
        assert displaced == await reopened.displaced_writes()

    run_with_directories(kind, tmp_path_factory.mktemp("data"), body)


@pytest.mark.parametrize("kind", ["sqlite", extended("memory")])
@few_examples
@given(
    written=st.dictionaries(keys, states, max_size=30),
    prefix=st.sampled_from([b"", b"a", b"\xff", b"\xff\xff", b"\0"]) | st.binary(max_size=2),
    after=st.none() | keys,
    limit=st.integers(0, 12),
    values=st.booleans(),
    value_bytes_max=st.integers(0, 600),
)
def test_scan_returns_sorted_records_within_its_limits(
    kind: str,
    tmp_path_factory: pytest.TempPathFactory,
    written: dict[bytes, ReplicaState],
    prefix: bytes,
    after: bytes | None,
    limit: int,
    values: bool,
    value_bytes_max: int,
) -> None:
    async def body(directories: EngineDirectories) -> None:
        engine = await directories.open_engine()
        await engine.write(StorageBatch(written))
        page = await engine.scan(prefix, after, limit, values, value_bytes_max)
        expected: list[bytes] = []
        value_bytes = 0
        in_range = [
            key
            for key in sorted(written)
            if key.startswith(prefix) and (after is None or key > after) and written[key].record is not None
        ]
        for key in in_range:
            if len(expected) == limit or (values and expected and value_bytes >= value_bytes_max):
                break
            record = written[key].record
            assert record is not None
            value_bytes += len(record.value or b"")
            expected.append(key)
        assert expected == [entry.key for entry in page.entries]
        assert page.complete == (expected == in_range)
        for entry in page.entries:
            record = written[entry.key].record
            assert record is not None
            assert entry.record == (record if values else record.without_value())
            assert (entry.size, entry.tombstone) == (len(record.value or b""), record.value is None)

    run_with_directories(kind, tmp_path_factory.mktemp("data"), body)


async def test_tombstone_promise_empty_value_and_unknown_key_are_distinct(engine: StorageEngine) -> None:
    tombstone = ReplicaState(9, Record(9, 7, False, None))
    await engine.write(StorageBatch({b"deleted": tombstone, b"promised": ReplicaState(9), b"empty": accepted(9, b"")}))
    found = await engine.load([b"deleted", b"promised", b"empty", b"absent"])
    assert found == {
        b"deleted": tombstone,
        b"promised": ReplicaState(9, None),
        b"empty": accepted(9, b""),
        b"absent": ReplicaState(),
    }
    page = await engine.scan(b"", None, 10, True, 1 << 20)
    assert [(entry.key, entry.tombstone) for entry in page.entries] == [(b"deleted", True), (b"empty", False)]


async def test_new_state_replaces_all_fields_of_the_old_state(engine: StorageEngine) -> None:
    await engine.write(
        StorageBatch({b"k": accepted(5, b"old", content_type="text/plain", expires_at_ms=9, fences={"l": 1})})
    )
    await engine.write(StorageBatch({b"k": accepted(6, b"new")}))
    assert await engine.load([b"k"]) == {b"k": accepted(6, b"new")}
    await engine.write(StorageBatch({b"k": ReplicaState(8)}))
    assert await engine.load([b"k"]) == {b"k": ReplicaState(8)}


async def test_engine_stores_a_state_even_if_its_ballot_is_lower(engine: StorageEngine) -> None:
    await engine.write(StorageBatch({b"k": accepted(6)}))
    await engine.write(StorageBatch({b"k": accepted(5)}))
    assert await engine.load([b"k"]) == {b"k": accepted(5)}


async def test_many_keys_fit_in_one_batch_and_one_load(engine: StorageEngine) -> None:
    written = {b"%05d" % number: accepted(number + 1, b"%d" % number) for number in range(1_337)}
    await engine.write(StorageBatch(written))
    assert written == await engine.load(list(written))
    assert await engine.load([b"00001"] * 70) == {b"00001": written[b"00001"]}
    assert await engine.load([]) == {}


async def test_displaced_write_is_stored_until_it_is_dropped(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    first = Record(5, 5, True, b"mine")
    other = Record(7, 6, True, None)
    await engine.write(StorageBatch(displaced={(b"k", 5): first, (b"k", 6): other}))
    assert await engine.load([b"k"]) == {b"k": ReplicaState()}, "a displaced write must not become the state of its key"
    await engine.write(StorageBatch(displaced={(b"k", 6): other.with_ballot(9, True)}))
    assert await engine.displaced_writes() == {(b"k", 5): first, (b"k", 6): other.with_ballot(9, True)}
    await engine.write(StorageBatch(drop_displaced={(b"k", 5), (b"never", 1)}))
    await engine.close()
    assert await (await directories.open_engine()).displaced_writes() == {(b"k", 6): other.with_ballot(9, True)}


async def test_metadata_survives_a_restart(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    assert dict(engine.metadata) == {}
    await engine.write(StorageBatch(metadata={"topology": b"\0\xff", "ceiling": b"1", "gone": b""}))
    await engine.write(StorageBatch(metadata={"ceiling": b"2"}, drop_metadata={"gone", "never there"}))
    assert dict(engine.metadata) == {"topology": b"\0\xff", "ceiling": b"2"}
    await engine.close()
    assert dict((await directories.open_engine()).metadata) == {"topology": b"\0\xff", "ceiling": b"2"}


async def test_incarnation_survives_a_restart_and_differs_between_directories(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    first = engine.incarnation
    assert len(first) == 32
    assert int(first, 16) >= 0
    await engine.close()
    assert first == (await directories.open_engine()).incarnation
    assert first != (await directories.open_engine("other")).incarnation


async def test_commit_sequence_counts_every_commit_across_restarts(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    start = engine.commit_sequence
    await engine.write(StorageBatch({b"a": accepted(1), b"b": accepted(1)}))
    await engine.write(StorageBatch(metadata={"f": b""}))
    assert start + 2 == engine.commit_sequence
    await engine.close()
    reopened = await directories.open_engine()
    assert start + 2 == reopened.commit_sequence
    await reopened.write(StorageBatch({b"a": accepted(2)}))
    assert start + 3 == reopened.commit_sequence


async def test_cancelling_a_write_does_not_undo_it(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    task = asyncio.get_running_loop().create_task(engine.write(StorageBatch({b"k": accepted(5)}, metadata={"f": b"1"})))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await engine.write(StorageBatch({b"after": accepted(6)}))
    assert await engine.load([b"k", b"after"]) == {b"k": accepted(5), b"after": accepted(6)}
    assert (engine.commit_sequence, dict(engine.metadata)) == (2, {"f": b"1"})


async def test_close_finishes_the_write_in_progress(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    task = asyncio.get_running_loop().create_task(engine.write(StorageBatch({b"k": accepted(5)})))
    await asyncio.sleep(0)
    await engine.close()
    await task
    assert await (await directories.open_engine()).load([b"k"]) == {b"k": accepted(5)}


async def test_second_engine_cannot_open_a_directory_in_use(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    with pytest.raises(DataDirectoryLocked, match="Nothing was changed"):
        await directories.create_engine().open()
    await engine.write(StorageBatch({b"k": accepted(5)}))
    await engine.close()
    assert await (await directories.open_engine()).load([b"k"]) == {b"k": accepted(5)}


async def test_engine_that_is_not_open_rejects_reads_and_writes(directories: EngineDirectories) -> None:
    async def assert_rejects_all_calls(engine: StorageEngine) -> None:
        scan = engine.scan(b"", None, 1, False, 0)
        for call in (engine.write(StorageBatch()), engine.load([b"k"]), scan, engine.displaced_writes()):
            with pytest.raises(StorageError, match="Nothing was read or written"):
                await call

    engine = directories.create_engine()
    await assert_rejects_all_calls(engine)
    await engine.open()
    await engine.close()
    await engine.close()
    await assert_rejects_all_calls(engine)


async def test_corrupt_row_is_reported_and_never_looks_like_a_missing_key(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    await engine.write(StorageBatch({b"a": accepted(5), b"b": accepted(5), b"p": ReplicaState(5)}))
    await engine.close()
    await directories.corrupt_row(engine, b"b")
    await directories.corrupt_row(engine, b"p")
    reopened = await directories.open_engine()
    found = await reopened.load([b"a", b"b", b"p", b"absent"])
    assert (found[b"a"], found[b"absent"]) == (accepted(5), ReplicaState())
    assert isinstance(found[b"b"], CorruptState)
    assert isinstance(found[b"p"], CorruptState)
    assert [entry.key for entry in (await reopened.scan(b"", None, 1, False, 0)).entries] == [b"a"]
    for values in (False, True):
        with pytest.raises(StorageError, match="'b'"):
            await reopened.scan(b"", None, 10, values, 1 << 20)
        with pytest.raises(StorageError, match="'p'"):
            await reopened.scan(b"p", None, 10, values, 1 << 20)
    await reopened.write(StorageBatch({b"b": accepted(6), b"p": ReplicaState(6)}))
    assert (await reopened.load([b"b"]))[b"b"] == accepted(6), "overwriting a corrupt row must repair it"


async def test_scan_stays_within_its_prefix_for_any_start_key(engine: StorageEngine) -> None:
    written = {key: accepted(5) for key in (b"a", b"aa", b"b", b"b\xff", b"b\xff\xff", b"c", b"\xff", b"\xff\xff")}
    await engine.write(StorageBatch(written))

    async def scan_keys(prefix: bytes, after: bytes | None) -> list[bytes]:
        return [entry.key for entry in (await engine.scan(prefix, after, 10, False, 0)).entries]

    assert await scan_keys(b"b", b"a") == [b"b", b"b\xff", b"b\xff\xff"]
    assert await scan_keys(b"b\xff", b"b\xff") == [b"b\xff\xff"]
    assert await scan_keys(b"b", b"c") == []
    assert await scan_keys(b"\xff", None) == [b"\xff", b"\xff\xff"]
    assert await scan_keys(b"\xff", b"\xff") == [b"\xff\xff"]
    assert await scan_keys(b"", None) == sorted(written)


@pytest.mark.parametrize("kind", ["sqlite", extended("memory")])
def test_describe_returns_value_sizes_without_the_values(kind: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    async def body(directories: EngineDirectories) -> None:
        engine = await directories.open_engine()
        stored = {b"%d" % size: bytes(size) for size in (0, 1, *range(3_000, 3_070), 100_000)} | {b"deleted": None}
        await engine.write(
            StorageBatch({key: ReplicaState(1, Record(1, 1, False, content)) for key, content in stored.items()})
        )
        await engine.write(
            StorageBatch({b"3000": ReplicaState(2, Record(2, 2, False, b"ab")), b"promised": ReplicaState(3)})
        )
        entries = await engine.describe([*stored, b"promised", b"absent"])
        sizes = {key: len(content or b"") for key, content in stored.items()} | {b"3000": 2}
        assert {entry.key: entry.size for entry in entries} == sizes
        assert {entry.record.value for entry in entries} == {None}

    run_with_directories(kind, tmp_path_factory.mktemp("data"), body)
