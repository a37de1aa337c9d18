"""Tests the rules of history that are particular to a file. tests/contracts/stores/test_history.py has the others."""

import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest

import kvstore
from kvstore.client.async_client import AsyncClient
from kvstore.cluster.model.history import HISTORY_PREFIX, VALUE_PREFIX, history_key
from kvstore.cluster.model.policies import POLICIES_KEY, POLICIES_MAX
from kvstore.storage.shared_file.changes import FileChange
from tests.integration.kvstore.backends.file.conftest import ShiftedClock

LARGE = "large " * 200


async def texts(db: AsyncClient, key: str) -> list[str | None]:
    return [entry.text async for entry in db.history(key)]


def stored_rows(path: Path, prefix: bytes) -> int:
    with closing(sqlite3.connect(path)) as file:
        return sum(key.startswith(prefix) for (key,) in file.execute("SELECT key FROM registers"))


def corrupt(path: Path, table: str, key: bytes) -> None:
    with closing(sqlite3.connect(path)) as file, file:
        file.execute(f"UPDATE {table} SET value = zeroblob(length(value)) WHERE key = ?", (key,))


async def test_writes_remove_the_old_entries_of_other_keys(db: AsyncClient, path: Path, clock: ShiftedClock) -> None:
    await db.set_policy("", keep_for="1h")
    await db.put_many({f"old/{number}": LARGE for number in range(6)})
    await db.delete_prefix("old/")
    assert (stored_rows(path, HISTORY_PREFIX), stored_rows(path, VALUE_PREFIX)) == (6, 6)
    clock.wall_shift_ms = 7_200_000
    for _ in range(6):
        await db.put("new", "")
    assert (stored_rows(path, HISTORY_PREFIX), stored_rows(path, VALUE_PREFIX)) == (1, 0)


async def test_expiry_adds_no_entry_and_the_plan_sees_it(db: AsyncClient, clock: ShiftedClock) -> None:
    await db.set_policy("", keep_versions=5)
    await db.put("a", "lasting")
    moment = datetime.now(UTC)
    clock.wall_shift_ms = 10_000
    await db.put("a", "brief", ttl=60)
    clock.wall_shift_ms = 100_000
    steps = [(step.action, step.version, step.entry.text) async for step in db.plan_rollback("", moment)]
    assert steps == [("put", None, "lasting")]
    assert (await db.delete_prefix("a"), await texts(db, "a")) == (0, ["brief", "lasting"])


async def test_prefix_delete_records_a_fenced_key_and_keeps_its_fencing_token(db: AsyncClient) -> None:
    await db.set_policy("a", keep_versions=5)
    async with db.lock("lock") as lock:
        stale = lock.fenced
    async with db.lock("lock") as lock:
        await db.put("a", "fenced", fence=lock)
    await db.put_many({"0": "", "b": ""})
    assert (await db.delete_prefix("", all=True), await texts(db, "a")) == (3, [None, "fenced"])
    with pytest.raises(kvstore.Fenced):
        await db.put("a", "late", fence=stale)


async def test_corrupt_value_history_and_policies_can_be_replaced(db: AsyncClient, path: Path) -> None:
    await db.set_policy("", keep_versions=5)
    await db.put("a", LARGE)
    corrupt(path, "entries", b"a")
    await db.put("a", "repaired")
    assert await texts(db, "a") == ["repaired", LARGE]
    corrupt(path, "registers", history_key(b"a"))
    refused, written = await db.batch([kvstore.Put("a", "refused"), kvstore.Put("b", "")])
    assert (refused.code, written.key) == ("damaged", "b")
    await db.erase_history("a")
    assert stored_rows(path, VALUE_PREFIX) == 0
    corrupt(path, "registers", POLICIES_KEY)
    with pytest.raises(kvstore.NotApplied, match="corrupt"):
        await db.put("a", "refused")
    await db.set_policy("", keep_versions=5)
    await db.put("a", "written")
    assert await texts(db, "a") == ["written", "repaired"]


@pytest.mark.extended
async def test_number_of_policies_is_limited(db: AsyncClient) -> None:
    for number in range(POLICIES_MAX):
        await db.set_policy(str(number), value_bytes_max=1)
    with pytest.raises(kvstore.BadRequest, match="256 policies"):
        await db.set_policy("one more", value_bytes_max=1)
    await db.set_policy("0", value_bytes_max=2)


@pytest.mark.parametrize("prefix", [None, "", "con"])
def test_erasure_clears_the_change_log_of_a_key_without_history(tmp_path: Path, prefix: str | None) -> None:
    with kvstore.open(tmp_path / "app.db") as db, db.watch(""):
        db.put("config", "secret")
        db.delete("config")
        assert (db.erase_history("config") if prefix is None else db.erase_prefix_history(prefix)) == 0
    with closing(sqlite3.connect(tmp_path / "app.db")) as file:
        _, put, _ = (msgspec.msgpack.decode(change) for (change,) in file.execute("SELECT change FROM changes"))
    assert (put[:2], put[3]) == ([b"config", "put"], None)


def test_change_log_entries_with_and_without_the_checksum_of_an_erasure_are_read() -> None:
    samples = {b"\x94\xc4\x01k\xa3put\x07\xc0": None, b"\x95\xc4\x01k\xa3put\x07\xc0\x09": 9}
    for stored, checksum in samples.items():
        assert msgspec.msgpack.decode(stored, type=FileChange) == FileChange(b"k", "put", 7, None, checksum)
