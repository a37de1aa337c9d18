"""The types that a type checker infers for the client's results. `make lint` checks this file, and nothing runs it."""

from dataclasses import dataclass
from datetime import timedelta
from typing import Any, assert_type

import kvstore
from kvstore import Get, Incr, KvstoreError, Put, Value, Written


@dataclass
class User:
    name: str


def synchronous(client: kvstore.Client) -> kvstore.Watch:
    assert_type(kvstore.__version__, str)
    assert_type(client.put_json("k", User("Ada"), ttl=timedelta(minutes=5)), Written)
    assert_type(client.get_json("k"), Any | None)
    assert_type(client.get_json("k", User), User | None)
    assert_type(client.session().get_json("k", list[User]), list[User] | None)
    assert_type(client.get_many(["k"])["k"].json(User), User)
    assert_type(client.get_many(["k"])["k"].json(), Any)
    assert_type(next(client.list(values=True, limit=1)).text, str)
    assert_type(next(client.list(values=True, delimiter="/")).value, bytes | None)
    assert_type(next(client.list()).value, bytes | None)
    assert_type(client.batch([Get("k")], timeout="5s")[0], Value | KvstoreError | None)
    assert_type(client.batch([Put("k", "", ttl="5m")])[0], Written | KvstoreError)
    assert_type(client.batch([Put("k", ""), Get("k")])[0], Value | Written | KvstoreError | None)
    assert_type(client.txn([Get("k")])[0], Value | None)
    assert_type(client.txn([Incr("k")])[0], int)
    watch = client.watch(key="k", values=True, initial=True)
    assert_type(watch.initial_events()[0].text, str)
    if (event := next(watch)).kind == "put":
        assert_type(event.value, bytes)
    assert_type(next(client.watch()).value, bytes | None)
    with client.mirror("app/", max_staleness="1s") as mirror:
        assert_type(mirror.get("k"), kvstore.MirroredValue | None)
        assert_type(mirror.get_json("k", User), User | None)
        assert_type(mirror.get_json("k", bool, default=False), bool)
        assert_type(mirror.setting("k", False), bool)
        assert_type(mirror.setting("k", None, User), User | None)
    return watch


async def asynchronous(client: kvstore.AsyncClient) -> None:
    assert_type(await client.get_json("k", User), User | None)
    assert_type((await client.batch([Get("k")]))[0], Value | KvstoreError | None)
    assert_type((await client.txn([Put("k", "")]))[0], Written)
    assert_type((await client.mirror())["k"].json(User), User)
    async for entry in client.list(values=True):
        assert_type(entry.value, bytes)
    async for event in client.watch(values=True):
        if event.kind == "put":
            assert_type(event.text, str)
