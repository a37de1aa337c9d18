"""Random operations on a file give the same results as on a dictionary, across two clients and reopening."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

import kvstore
from kvstore import Delete, Get, Put
from kvstore.backends.file.store import FileStore
from kvstore.client.async_client import AsyncClient
from tests.integration.kvstore.backends.file.conftest import ShiftedClock

KEYS = st.sampled_from(["a", "b", "a/1", "ä", "\U0010ffff", "z" * 1_024])
VALUES = st.binary(max_size=40) | st.just(b"." * 9_000)
TTLS = st.none() | st.integers(1, 20)
STEPS = st.one_of(
    st.tuples(st.just("put"), KEYS, VALUES, TTLS),
    st.tuples(st.just("delete"), KEYS),
    st.tuples(st.just("create"), KEYS, VALUES),
    st.tuples(st.just("put_if_match"), KEYS, VALUES, st.booleans()),
    st.tuples(st.just("compare_and_set"), KEYS, VALUES, VALUES),
    st.tuples(st.just("get"), KEYS),
    st.tuples(st.just("list"), st.sampled_from(["", "a", "a/", "ä", "zz"]), st.integers(1, 4)),
    st.tuples(st.just("batch"), st.lists(st.tuples(KEYS, st.none() | VALUES), max_size=4)),
    st.tuples(st.just("wait"), st.integers(1, 10)),
    st.tuples(st.just("reopen")),
)


class Model:
    """The expected content of the file. It maps each key to its value and its expiry time."""

    def __init__(self) -> None:
        self.entries: dict[str, tuple[bytes, int | None]] = {}
        self.now_s = 0

    def get(self, key: str) -> bytes | None:
        value, expires_s = self.entries.get(key, (None, None))
        return None if expires_s is not None and expires_s <= self.now_s else value

    def put(self, key: str, value: bytes | None, ttl: int | None = None) -> None:
        self.entries.pop(key, None)
        if value is not None:
            self.entries[key] = value, None if ttl is None else self.now_s + ttl

    def keys(self, prefix: str) -> list[str]:
        return sorted(
            (key for key in self.entries if key.startswith(prefix) and self.get(key) is not None), key=str.encode
        )


@settings(max_examples=40)
@given(st.lists(st.tuples(st.booleans(), STEPS), min_size=1, max_size=25))
def test_random_operations_match_a_dictionary(steps: list[tuple[bool, tuple[Any, ...]]]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(compare_with_model(Path(directory) / "app.db", steps))


async def compare_with_model(path: Path, steps: list[tuple[bool, tuple[Any, ...]]]) -> None:
    model = Model()
    clock = ShiftedClock()
    frozen_ms = clock.wall_ms()
    clock.wall_ms = lambda: frozen_ms + clock.wall_shift_ms  # type: ignore[method-assign]
    clients = [AsyncClient(FileStore(path, clock=clock)) for _ in range(2)]
    last_version = ""
    for is_second, (operation, *arguments) in steps:
        client = clients[is_second]
        version = None
        match operation, arguments:
            case "put", [key, value, ttl]:
                version = (await client.put(key, value, ttl=ttl)).version
                model.put(key, value, ttl)
            case "delete", [key]:
                version = (await client.delete(key)).version
                model.put(key, None)
            case "create", [key, value]:
                is_free = model.get(key) is None
                assert (await succeeds(client.put(key, value, create=True), kvstore.Exists)) == is_free
                if is_free:
                    model.put(key, value)
            case "put_if_match", [key, value, is_current]:
                found = await client.get(key)
                version_given = found.version if found and is_current else "0" * 15 + "1"
                written = await succeeds(client.put(key, value, if_match=version_given), kvstore.VersionMismatch)
                assert written == (found is not None and is_current)
                if written:
                    model.put(key, value)
            case "compare_and_set", [key, expected, value]:
                is_equal = model.get(key) == expected
                assert (
                    await succeeds(client.compare_and_set(key, expected, value), kvstore.VersionMismatch)
                ) == is_equal
                if is_equal:
                    model.put(key, value)
            case "get", [key]:
                found = await client.get(key)
                assert (None if found is None else found.value) == model.get(key)
            case "list", [prefix, limit]:
                listed = [entry async for entry in client.list(prefix, limit=limit, values=True)]
                assert [entry.key for entry in listed] == model.keys(prefix)[:limit]
                assert [entry.value for entry in listed] == [model.get(entry.key) for entry in listed]
            case "batch", [pairs]:
                operations = [Delete(key) if value is None else Put(key, value) for key, value in pairs]
                results = await client.batch([*operations, *(Get(key) for key, _ in pairs)])
                for key, value in pairs:
                    model.put(key, value)
                read = [getattr(result, "value", None) for result in results[len(pairs) :]]
                assert read == [model.get(key) for key, _ in pairs]
            case "wait", [seconds]:
                clock.wall_shift_ms += seconds * 1_000
                model.now_s += seconds
            case _:
                await client.close()
                clients[is_second] = AsyncClient(FileStore(path, clock=clock))
        if version is not None:
            assert version > last_version
            last_version = version
    assert [entry.key async for entry in clients[0].list()] == model.keys("")
    for client in clients:
        await client.close()


async def succeeds(write: Awaitable[object], error_class: type[kvstore.KvstoreError]) -> bool:
    try:
        await write
    except error_class:
        return False
    return True
