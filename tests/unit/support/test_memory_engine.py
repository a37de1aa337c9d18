"""Tests of the fault injection of the in-memory storage engine: crashes, failed commits and delayed commits."""

import asyncio

import pytest

from kvstore.storage.engine import CommitFailed, StorageBatch, StorageError
from kvstore.storage.record import Record, ReplicaState
from tests.support.memory_engine import MemoryDirectory, MemoryEngine


def state(ballot: int) -> ReplicaState:
    return ReplicaState(ballot, Record(ballot, ballot, False, b"v"))


async def open_engine(directory: MemoryDirectory | None = None) -> MemoryEngine:
    engine = MemoryEngine(directory)
    await engine.open()
    return engine


async def test_crash_loses_exactly_the_uncommitted_writes() -> None:
    engine = await open_engine()
    await engine.write(StorageBatch({b"a": state(1)}))
    lost = asyncio.ensure_future(engine.write(StorageBatch({b"a": state(2), b"b": state(2)}, metadata={"f": b"1"})))
    await asyncio.sleep(0)
    engine.crash()
    await asyncio.wait([lost])
    assert lost.cancelled()
    with pytest.raises(StorageError, match="crashed"):
        await engine.load([b"a"])
    reopened = await open_engine(engine.directory)
    await engine.close()
    assert await reopened.load([b"a", b"b"]) == {b"a": state(1), b"b": ReplicaState()}
    assert (reopened.incarnation, reopened.commit_sequence, dict(reopened.metadata)) == (engine.incarnation, 1, {})
    await reopened.write(StorageBatch({b"a": state(3)}))


@pytest.mark.parametrize("applied", [False, True])
async def test_failed_commit_may_be_durable_and_stops_the_engine(applied: bool) -> None:
    engine = await open_engine()
    await engine.write(StorageBatch({b"a": state(1)}))
    engine.fail_next_commit("no space left", applied=applied)
    with pytest.raises(CommitFailed, match="no space left"):
        await engine.write(StorageBatch({b"a": state(2)}))
    for call in (engine.write(StorageBatch()), engine.load([b"a"]), engine.displaced_writes()):
        with pytest.raises(CommitFailed):
            await call
    await engine.close()
    reopened = await open_engine(engine.directory)
    assert await reopened.load([b"a"]) == {b"a": state(2 if applied else 1)}


async def test_commit_waits_for_the_injected_delay() -> None:
    commit_allowed = asyncio.Event()

    async def delay() -> None:
        await commit_allowed.wait()

    engine = MemoryEngine(commit_delay=delay)
    await engine.open()
    write = asyncio.ensure_future(engine.write(StorageBatch({b"a": state(1)})))
    for _ in range(20):
        await asyncio.sleep(0)
    assert not write.done()
    assert await engine.load([b"a"]) == {b"a": ReplicaState()}
    commit_allowed.set()
    await write
    assert await engine.load([b"a"]) == {b"a": state(1)}
