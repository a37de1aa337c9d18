"""Snapshot listings and counts show one moment on every store, and a watch can start from that moment."""

import asyncio
import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore import AsyncClient, Client, Delete, Put
from kvstore.backends import snapshots
from tests.support.cli_runner import Cli
from tests.support.client_helpers import next_events
from tests.support.cluster_harness import wait_until
from tests.support.transfers import Transfers, check_one_moment

KEYS = 1_100
"""More keys than fit into one page."""


def in_thread(work: Callable[[], object]) -> None:
    """Run a synchronous client call from a callback of another call."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(work).result()


def fill(db: Client, prefix: str) -> list[str]:
    keys = [f"{prefix}{number:04}" for number in range(KEYS)]
    db.put_many(dict.fromkeys(keys, "1"))
    return keys


@pytest.mark.extended
def test_listings_and_counts_show_one_moment_during_transfers(db: Client, key: str) -> None:
    with Transfers(db, key, KEYS) as transfers:
        while transfers.count < 60:
            check_one_moment({entry.key: entry.text for entry in db.list(key, values=True, snapshot=True)}, KEYS)
            assert db.count(key, snapshot=True) == KEYS


@pytest.mark.extended
@pytest.mark.parametrize("reverse", [False, True])
async def test_key_that_moves_between_two_pages_is_listed_once(
    db: Client, client: AsyncClient, key: str, reverse: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = fill(db, key)
    monkeypatch.setattr("kvstore.backends.file.snapshots.ROWS_MAX", 1_000)
    moves = [[Delete(keys[-1]), Put(f"{key}!", "1")] if not reverse else [Delete(keys[0]), Put(f"{key}~", "1")]]

    class MovingSink(snapshots.MemorySink):
        def add(self, page: Any) -> None:
            super().add(page)
            if moves:
                in_thread(lambda: db.txn(moves.pop()))

    await client.pages(key, reverse=reverse, snapshot=True).copy_snapshot_to(listed := MovingSink())
    assert len(listed.entries) == KEYS


@pytest.mark.extended
async def test_values_that_expire_between_two_pages_are_counted_all_or_not_at_all(
    db: Client, client: AsyncClient, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = fill(db, key)
    monkeypatch.setattr("kvstore.backends.file.snapshots.ROWS_MAX", 1_000)
    db.txn([Put(keys[0], "1", ttl=3), Put(keys[-1], "1", ttl=3)])

    def wait_for_expiry(_: int) -> None:
        in_thread(lambda: wait_until(lambda: not db.exists(keys[0]) and not db.exists(keys[-1]), "the keys expire"))

    assert await client.count(key, snapshot=True, progress=wait_for_expiry) in (KEYS, KEYS - 2)
    assert db.count(key, snapshot=True) == KEYS - 2


def test_snapshot_is_strong_unless_the_call_asks_for_another_level(address: str, key: str) -> None:
    with kvstore.connect(address, consistency="eventual", timeout=30) as weak:
        weak.put(key, "1", consistency="strong")
        assert [entry.key for entry in weak.list(key, snapshot=True)] == [key]
        assert weak.count(key, snapshot=True) == 1
        with pytest.raises(kvstore.NeedsStrong, match="snapshot listing"):
            next(weak.list(key, snapshot=True, consistency="eventual"))
        with pytest.raises(kvstore.NeedsStrong, match="snapshot listing"):
            weak.count(key, snapshot=True, consistency="weak")


def test_range_beyond_the_memory_limit_is_too_large(db: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    db.put_many({f"{key}a": bytes(3_000), f"{key}b": bytes(3_000)})
    monkeypatch.setattr(snapshots, "LISTING_BYTES_MAX", 5_000)
    with pytest.raises(kvstore.TooLarge, match="narrower prefix"):
        next(db.list(key, values=True, snapshot=True))
    with db.watch(key, values=True, initial=True, snapshot=True) as watch, pytest.raises(kvstore.TooLarge):
        watch.initial_events()
    assert len(list(db.list(key, snapshot=True))) == 2
    assert len(list(db.list(key, values=True, limit=1, snapshot=True))) == 1


@pytest.mark.parametrize("is_one_key", [False, True])
def test_watch_delivers_nothing_from_before_its_snapshot_and_everything_after(
    db: Client, key: str, is_one_key: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    scan = snapshots.scan

    async def scan_between_writes(*arguments: Any, **keywords: Any) -> int | None:
        for write in (Put(key, "old"), Put(f"{key}kept", "old"), Delete(key), Put(f"{key}kept", "listed")):
            await asyncio.to_thread(db.txn, [write])
        version = await scan(*arguments, **keywords)
        await asyncio.to_thread(db.put, f"{key}later", "new")
        return version

    monkeypatch.setattr(snapshots, "scan", scan_between_writes)
    watched: dict[str, Any] = {"key" if is_one_key else "prefix": key}
    with db.watch(values=True, initial=True, snapshot=True, **watched) as watch:
        assert [event.text for event in watch.initial_events()] == ([] if is_one_key else ["listed"])
        if not is_one_key:
            assert [(event.key, event.text) for event in next_events(watch)] == [(f"{key}later", "new")]
        db.put(key, "last")
        assert [(event.key, event.text) for event in next_events(watch)] == [(key, "last")]


@pytest.mark.extended
def test_commands_take_snapshots(address: str, db: Client, key: str, tmp_path: Path) -> None:
    cli = Cli([address], {"KVSTORE_TIMEOUT": "30s"})
    with Transfers(db, key, KEYS):
        listed = cli("list", key, "--values", "--snapshot", "-o", "json").json()["keys"]
        check_one_moment({entry["key"]: entry["value"] for entry in listed}, KEYS)
        assert cli("count", key, "--snapshot").out == b"%d\n" % KEYS
        lines = map(json.loads, cli("export", "-", "--prefix", key, "--snapshot").out.splitlines())
        check_one_moment({line["key"]: line["value"] for line in lines}, KEYS)
        assert cli("export", str(tmp_path / "out"), "--prefix", key, "--snapshot").code == 0
        check_one_moment({path.name: path.read_text() for path in (tmp_path / "out").glob("[0-9]*")}, KEYS)
        with cli.started("watch", key, "--initial", "--values", "--snapshot", "-o", "json") as watch:
            events = [json.loads(watch.stdout.readline()) for _ in range(KEYS)]
            watch.kill()
        check_one_moment({event["key"]: event["value"] for event in events}, KEYS)
    for command in (["list"], ["count"], ["export", "-"]):
        assert "Strong consistency required" in cli(*command, "--snapshot", "--consistency", "weak").err
