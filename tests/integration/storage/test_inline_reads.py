"""Tests the lookups that run on the event loop instead of in a thread."""

from contextlib import closing
from pathlib import Path

import pytest

from kvstore.storage.engine import INLINE_KEYS_MAX, StorageBatch
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.sqlite.journals.state_journal import ROWS_MIN
from kvstore.storage.sqlite.reading import inline_reader
from kvstore.storage.sqlite.reading.inline_reader import InlineReader
from tests.integration.storage.database_files import flip_bit, open_engine, write_database


def state(ballot: int, value: bytes) -> ReplicaState:
    return ReplicaState(ballot, Record(ballot, ballot, False, value))


async def test_inline_lookup_returns_the_latest_states_or_declines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inline_reader, "EXPECTED_S_PER_KEY", 3_600)
    old = {b"row": state(1, b"old"), b"0": state(1, b"old"), b"corrupt": state(1, b"flip this value")}
    flip_bit(await write_database(tmp_path, StorageBatch(old)), b"flip this value")
    engine = await open_engine(tmp_path)
    try:
        assert engine.try_load([b"row"]) == {b"row": old[b"row"]}
        await engine.write(StorageBatch({b"row": state(2, b"new")}))
        await engine.write(StorageBatch({b"%d" % number: state(2, b"journalled") for number in range(ROWS_MIN)}))
        assert engine.try_load([b"row", b"0", b"absent", b"row"]) == {
            b"row": state(2, b"new"),
            b"0": state(2, b"journalled"),
            b"absent": ReplicaState(),
        }
        assert engine.try_load([b"row", b"corrupt"]) is None
        assert engine.try_load([b"key %d" % number for number in range(INLINE_KEYS_MAX + 1)]) is None
    finally:
        await engine.close()
    assert engine.try_load([b"row"]) is None


@pytest.mark.parametrize(("lookup_s", "expected"), [(0.000_03, range(1_000, 1_001)), (0.01, range(5, 15))])
async def test_slow_lookups_take_about_a_tenth_of_the_time(tmp_path: Path, lookup_s: float, expected: range) -> None:
    """A request arrives every millisecond, and the clock advances by `lookup_s` during each query."""
    now_s = 0.0

    def run_query(_: str) -> None:
        nonlocal now_s
        now_s += lookup_s

    with closing(InlineReader(await write_database(tmp_path), lambda: now_s)) as reader:
        reader._connection.set_trace_callback(run_query)
        served = 0
        for _ in range(1_000):
            now_s += 0.001
            served += reader.load([b"key"]) is not None
    assert served in expected
