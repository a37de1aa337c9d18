"""The contract of StorageEngine.load_headers."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.storage.engine import ABSENT_KEY, KeyHeader, StorageBatch
from kvstore.storage.record import INTENT_TYPE, Record, ReplicaState
from kvstore.storage.request_log import RequestLog
from tests.support.engine_directories import keys, run_with_directories, states
from tests.support.tiers import extended


@pytest.mark.parametrize("is_reopened", [False, True])
async def test_only_plain_records_have_headers(directories, is_reopened):
    plain = {
        b"k%d" % n: Record(n + 2, n + 1, False, b"v" * (n % 3) if n % 5 else None, "a/b" * (n % 2)) for n in range(1500)
    }
    special = {
        b"weak": Record(5, 5, True, b"v"),
        b"fenced": Record(5, 5, False, None, fences={"lock": 3}),
        b"logged": Record(5, 5, False, b"v", requests=RequestLog()),
        b"locked": Record(5, 5, False, b"v", INTENT_TYPE),
    }
    engine = await directories.open_engine()
    written = {key: ReplicaState(record.ballot + 7, record) for key, record in (plain | special).items()}
    await engine.write(StorageBatch(written | {b"promised": ReplicaState(9)}))
    if is_reopened:
        await engine.close()
        engine = await directories.open_engine()
    assert await engine.load_headers([*special, *plain, b"promised", b"unknown"]) == {
        **{
            key: KeyHeader(one.ballot + 7, one.ballot, one.version, one.value is not None) for key, one in plain.items()
        },
        b"promised": KeyHeader(9),
        b"unknown": ABSENT_KEY,
    }


async def test_corrupt_row_has_no_header(directories):
    engine = await directories.open_engine()
    await engine.write(StorageBatch({b"k": ReplicaState(5, Record(5, 5, False, b"v"))}))
    await engine.close()
    await directories.corrupt_row(engine, b"k")
    engine = await directories.open_engine()
    assert await engine.load_headers([b"k", b"unknown"]) == {b"unknown": ABSENT_KEY}


@pytest.mark.parametrize("kind", ["sqlite", extended("memory")])
@settings(max_examples=25)
@given(written=st.dictionaries(keys, states, max_size=6))
def test_header_always_describes_the_stored_state(kind, tmp_path_factory, written):
    async def body(directories):
        engine = await directories.open_engine()
        await engine.write(StorageBatch(written))
        for key, header in (await engine.load_headers(list(written))).items():
            assert header == KeyHeader.from_state(written[key])

    run_with_directories(kind, tmp_path_factory.mktemp("data"), body)
