"""The scrub (the background check for corruption) and the repair of corrupt rows, in both storage engines."""

from kvstore.storage.engine import CorruptState, StorageBatch, StorageEngine
from kvstore.storage.record import Hint, Record, ReplicaState
from tests.support.engine_directories import EngineDirectories, accepted


async def scrub_all(engine: StorageEngine, limit: int) -> tuple[int, list[tuple[int, bytes | None]]]:
    """Run a full scrub. Return the number of rows checked, and the (row number, key) of each corrupt row."""
    checked = 0
    last = 0
    found: list[tuple[int, bytes | None]] = []
    while True:
        page = await engine.scrub(last, limit)
        checked += page.checked
        found += [(corrupt.row, corrupt.key) for corrupt in page.corrupt]
        if page.last is None:
            return checked, found
        assert page.last > last
        last = page.last


async def test_scrub_reports_corrupt_rows_and_repair_deletes_them(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    states = {b"%d" % number: accepted(number) for number in range(1, 11)}
    for key, state in states.items():  # Separate commits number the rows in this order.
        await engine.write(StorageBatch({key: state}))
    await engine.write(StorageBatch(drop={b"2"}))
    for limit in (1, 3, 9, 100):
        assert await scrub_all(engine, limit) == (9, [])
    await engine.close()
    for key in (b"4", b"9"):
        await directories.corrupt_row(engine, key)
    engine = await directories.open_engine()
    for limit in (1, 3, 9, 100):
        assert await scrub_all(engine, limit) == (9, [(4, b"4"), (9, b"9")])
    assert isinstance((await engine.load([b"4"]))[b"4"], CorruptState)
    await engine.write(StorageBatch({b"9": accepted(99)}))  # This write repairs row 9.
    sequence = engine.commit_sequence
    await engine.repair_rows([4, 9, 5, 1000, 0, -1])
    assert engine.commit_sequence == sequence + 1
    expected = {**states, b"2": ReplicaState(), b"4": ReplicaState(), b"9": accepted(99)}
    assert await engine.load(list(expected)) == expected
    assert await scrub_all(engine, 100) == (8, [])
    await engine.repair_rows([4, 9])
    assert engine.commit_sequence == sequence + 1, "a repair with nothing to do must not commit"


async def test_scrub_reports_a_corrupt_hint_as_row_zero(directories: EngineDirectories) -> None:
    engine = await directories.open_engine()
    hint = Hint(b"h", Record(5, 5, True, b"v"), (1,), False)
    await engine.write(StorageBatch({b"k": accepted(5)}, hints={1: hint, 2: hint}))
    await engine.close()
    await directories.corrupt_hint(engine, 2)
    engine = await directories.open_engine()
    assert await scrub_all(engine, 10) == (3, [(0, b"h")])
