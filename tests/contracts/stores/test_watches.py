"""Watches deliver the same events on every store."""

import asyncio
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore
from kvstore import Client, Compare, Delete, Event, Get, Incr, Put
from kvstore.client.stores import backend_kind
from kvstore.client.watches import watched_keys
from tests.support.client_helpers import assert_position_is_lost, next_changes, next_events
from tests.support.cluster_harness import wait_until


@pytest.mark.quick_on("nodes")
def test_each_write_produces_an_event(db: Client) -> None:
    with db.watch("a/", values=True) as watch, db.watch("a/é") as without_values:
        for level in ("strong", "weak", "eventual"):
            for value in (b"text\n\n", b"\xff", b"", b"large" * 100_000):
                db.put("a", "outside the prefix")
                written = db.put(f"a/é {level}", value, consistency=level)
                (event,) = next_events(watch)
                assert event == Event(written.key, "put", written.version, value, event.id)
        deleted = db.delete("a/é strong")
        assert [(event.kind, event.version) for event in next_events(watch)] == [("delete", deleted.version)]
        assert next_events(without_values)[0].value is None
        db.batch([Put(f"a/{number}", "1") for number in range(50)])
        assert next_changes(watch, 50) == {("put", f"a/{number}") for number in range(50)}
        db.txn([Incr("a/1"), Delete("a/2")])
        assert next_changes(watch, 2) == {("put", "a/1"), ("delete", "a/2")}


@pytest.mark.quick_on("file")
def test_operations_that_change_no_value_produce_no_event(db: Client, address: str) -> None:
    db.put("b/there", "1", w="all" if backend_kind(address) == "cluster" else None)
    with db.watch("") as watch:
        with pytest.raises(kvstore.ConditionFailed):
            db.txn([Put("b/there", "2"), Put("b/new", "2")], [Compare("b/z", exists=True)])
        db.txn([Get("b/there"), Get("b/none")])
        with db.lock("b") as lock:
            db.get("b/there", fence=lock)
            db.get("b/fenced", fence=lock)
        db.put("b/last", "")
        assert next_changes(watch) == {("put", "b/last")}


@pytest.mark.extended
@pytest.mark.quick_on("etcd")
def test_expiry_produces_an_event_without_a_read(db: Client, short_ttl: float) -> None:
    with db.watch("c/") as watch:
        written = db.put("c/brief", "", ttl=short_ttl)
        event = next(event for event in watch if event.kind != "put")
        assert (event.kind, event.version) == ("expire", written.version)
        db.put("c/long", "", ttl=600)
        deleted = db.delete("c/long")
        event = next(event for event in watch if event.kind != "put")
        assert (event.kind, event.version) == ("delete", deleted.version)


def test_watch_resumes_after_an_event_id_and_fails_after_an_invalid_one(db: Client) -> None:
    with db.watch("d/") as watch:
        for _ in range(2):  # an overwrite is part of the history, too
            db.put("d/1", "")
            (last,) = next_events(watch)
    db.put("d/2", "")
    db.delete("d/1")
    with db.watch("d/", after=last.id) as watch:
        assert (next_changes(watch, 2), watch.resets) == ({("put", "d/2"), ("delete", "d/1")}, 0)
    with db.watch("d/", initial=True) as watch:
        (listed,) = watch.initial_events()
    assert listed.key == "d/2"
    for after in ("no id\n", listed.id):
        assert_position_is_lost(db.watch("d/", after=after))
    with pytest.raises(kvstore.BadRequest, match="after and initial"):
        db.watch("d/", after=last.id, initial=True)


def test_a_timeout_of_zero_polls_for_events(db: Client) -> None:
    with db.watch("poll/") as watch:
        db.put("poll/1", "")
        wait_until(lambda: watch.next(0) is not None, "the event")
    with pytest.raises(kvstore.BadRequest, match="max_outage"):
        db.watch("poll/", max_outage=0)


def test_closing_a_watch_ends_its_iteration_in_another_thread(db: Client) -> None:
    with ThreadPoolExecutor() as pool, db.watch("e/") as watch:
        seen = pool.submit(list, watch)
        assert watch.next(0.01) is None
    assert seen.result() == []


async def test_cancelled_wait_loses_no_event(db: Client) -> None:
    async with pickle.loads(pickle.dumps(db)) as client:
        watch = await client.watch("f/")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(watch), 0.01)
        await client.put("f/1", "")
        assert (await anext(watch)).key == "f/1"
    assert [event async for event in watch] == []


@pytest.mark.parametrize("kind", ["watch", "observer"])
async def test_cancelled_entry_ends_the_stream(db: Client, key: str, kind: str) -> None:
    async with pickle.loads(pickle.dumps(db)) as client:
        stream = client.watch(key) if kind == "watch" else client.election(key).observe()
        before = asyncio.all_tasks()
        entry = asyncio.create_task(stream.__aenter__())
        await asyncio.sleep(0)
        (reader,) = asyncio.all_tasks() - before - {entry}
        entry.cancel()
        _, running = await asyncio.wait([entry, reader], timeout=30)
        assert not running
        assert [each async for each in stream] == []


def test_watch_of_one_key_ignores_longer_keys(db: Client, key: str) -> None:
    db.put(key + "longer", "")
    with db.watch(key=key, initial=True) as watch:
        assert watch.initial_events() == []
    db.put_json(key, 1)
    with db.watch(key=key, values=True, initial=True) as watch:
        assert [(event.key, event.json()) for event in watch.initial_events()] == [(key, 1)]
        db.put(key + "longer", "changed")
        db.delete(key)
        assert next_changes(watch) == {("delete", key)}
    for arguments in ({"key": ""}, {"prefix": "a", "key": "ab"}):
        with pytest.raises(kvstore.BadRequest):
            db.watch(**arguments)


def test_watch_signals_the_end_of_its_initial_state(db: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watched_keys, "LIST_LIMIT_MAX", 2)
    db.put_many({key + name: "" for name in "abcd"})
    with db.watch(key, initial=True) as watch, db.watch(key, initial=True) as other:
        assert not watch.has_initial_state
        assert [next(watch) and watch.has_initial_state for _ in range(4)] == [False, False, False, True]
        assert next(other).key == key + "a"
        assert [event.key for event in other.initial_events()] == [key + name for name in "bcd"]
        db.put_many({key + name: "" for name in "ef"})
        next_events(other)
        assert (other.has_initial_state, other.initial_events()) == (True, [])
    with db.watch(key) as watch, pytest.raises(RuntimeError, match="initial=True"):
        watch.initial_events()
    with db.watch(key, initial=True) as watch:
        pass
    with pytest.raises(RuntimeError, match="closed"):
        watch.initial_events()
