"""Mirrors with real threads, callbacks and event loops. The specification checks what they contain."""

import asyncio
import gc
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore
from kvstore import AsyncClient, Client
from kvstore.client.mirrors.callbacks import BACKLOG_MAX
from tests.support.cluster_harness import wait_until
from tests.support.mirrors import texts

pytestmark = pytest.mark.quick_on("file")


def mirror_tasks() -> list[asyncio.Task]:
    return [task for task in asyncio.all_tasks() if task.get_name().startswith("kvstore mirror")]


def test_invalid_arguments_are_rejected(db: Client, key: str) -> None:
    for name, values in {"max_staleness": (0, -1, 0.09, float("nan"), "soon"), "max_bytes": (0, -1)}.items():
        for value in values:
            with pytest.raises(kvstore.BadRequest, match=name):
                db.mirror(key, **{name: value})
    wrong_types = {"prefix": (None, 1), "max_staleness": (True,), "max_bytes": (None,), "on_change": (1, asyncio.sleep)}
    for name, values in wrong_types.items():
        for value in values:
            with pytest.raises(TypeError, match=name):
                db.mirror(**{name: value})
    for prefix in ("k" * 2_000, "\ud800"):
        with pytest.raises(kvstore.BadRequest):
            db.mirror(prefix)
    db.put(key, "{")
    with db.mirror(key, max_staleness="1h") as mirror:
        with pytest.raises(TypeError, match="written"):
            mirror.sync(5)
        with pytest.raises(kvstore.BadRequest, match="timeout"):
            mirror.sync(timeout=0)
        with pytest.raises(TypeError):
            mirror[key] = mirror[key]
        with pytest.raises(ValueError, match="Invalid JSON"):
            mirror.get_json(key, default=1)


def test_readers_on_many_threads_never_fail_or_go_back(db: Client, key: str) -> None:
    def read() -> None:
        last = 0
        while last < 20:
            assert all(name.startswith(key) for name in mirror)
            numbers = [last, mirror.get_json(key), dict(mirror.items())[key].json(), last := int(mirror[key].text)]
            assert numbers == sorted(numbers)
            time.sleep(0.002)  # The writer needs the interpreter too.

    db.put(key, "0")
    with ThreadPoolExecutor(8) as threads, db.mirror(key) as mirror:
        readers = [threads.submit(read) for _ in range(8)]
        for number in range(1, 21):
            others = [f"{key}{index}" for index in range(20)]
            db.txn([kvstore.Incr(key), *(kvstore.Put(k, "") if number % 2 else kvstore.Delete(k) for k in others)])
        for reader in readers:
            reader.result(60)


@pytest.mark.extended
def test_blocked_callback_does_not_delay_the_mirror_and_its_backlog_is_merged(db: Client, key: str) -> None:
    def on_change(name, old, new) -> None:
        released.wait(120)
        is_consecutive.append(reported.get(name) == old)
        reported[name] = new

    released, reported, is_consecutive = threading.Event(), {}, []
    with db.mirror(key, on_change=on_change) as mirror:
        for number in range(15):
            db.put_many(values := {f"{key}{index}": str(number) for index in range(BACKLOG_MAX // 10)})
            mirror.sync()
            assert texts(mirror) == values
        released.set()
        wait_until(lambda: reported == mirror.copy(), "the callback to catch up")
    assert all(is_consecutive)
    assert len(is_consecutive) <= BACKLOG_MAX


def test_callback_may_raise_use_the_client_and_close_the_mirror(db: Client, key: str, caplog) -> None:
    def on_change(name, old, new) -> None:
        if errors:
            raise errors.pop()
        mirror.sync(db.put(f"{key}own", "v"))
        found = mirror[f"{key}own"].text
        mirror.close()
        results.put((found, threading.current_thread()))

    errors, results = [ValueError, SystemExit, StopIteration, asyncio.CancelledError], queue.Queue()
    mirror = db.mirror(key, on_change=on_change)
    db.put_many({f"{key}{number}": "" for number in range(6)})
    found, thread = results.get(timeout=60)
    wait_until(lambda: not thread.is_alive(), "the callback's thread to end")
    assert (found, results.empty(), caplog.text.count("function of a mirror failed")) == ("v", True, 4)


async def test_async_callback_may_raise_use_the_client_and_close_it(db: Client, client: AsyncClient, key: str) -> None:
    async def on_change(name, old, new) -> None:
        if errors:
            raise errors.pop()
        await mirror.sync(await client.put(f"{key}own", "v"))
        found.append(mirror[f"{key}own"].text)
        await client.close()
        found.append("closed")

    errors, found = [ValueError, asyncio.CancelledError], []
    mirror = await client.mirror(key, on_change=on_change)
    db.put_many({f"{key}{number}": "" for number in range(4)})
    await asyncio.wait(mirror_tasks(), timeout=60)
    assert (found, mirror_tasks()) == (["v", "closed"], [])


async def test_closed_cancelled_or_dropped_mirror_leaves_no_task(client: AsyncClient, key: str) -> None:
    async def block(*_) -> None:
        called.set()
        await asyncio.Future()

    called = asyncio.Event()
    with pytest.raises(RuntimeError, match="not been loaded"):
        client.mirror(key).get(key)
    async with client.mirror(key, on_change=block) as mirror:
        await client.put(key, "")
        await called.wait()
        waiting = asyncio.create_task(mirror.sync())
    assert not mirror_tasks()
    with pytest.raises(RuntimeError, match="closed"):
        await waiting

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await client.mirror(key)
    assert not mirror_tasks()

    await client.mirror(key)
    await asyncio.wait(mirror_tasks(), timeout=60)
    assert not mirror_tasks()


async def test_dropped_mirror_keeps_calling_its_callback(client: AsyncClient, key: str) -> None:
    called = asyncio.Event()
    await client.mirror(key, on_change=lambda *_: called.set())
    gc.collect()
    await client.put(key, "")
    assert await asyncio.wait_for(called.wait(), 60)


def test_async_mirror_continues_on_the_next_event_loop(db: Client, address: str, key: str) -> None:
    async def read() -> None:
        while texts(mirror) != {key: "read"}:  # noqa: ASYNC110 - only the reads may restart the mirror
            await asyncio.sleep(0.01)

    async def read_on_thread() -> None:
        await client.exists(key)
        await asyncio.to_thread(wait_until, lambda: texts(mirror) == {key: "read_on_thread"}, "the new value")
        with pytest.raises(RuntimeError, match="another event loop"):
            await asyncio.to_thread(asyncio.run, mirror.sync())

    client = kvstore.connect_async(address, timeout=30)
    mirror = asyncio.run(client.mirror(key).begin())
    for use in (read, read_on_thread, mirror.sync):
        db.put(key, use.__name__)
        asyncio.run(use())
        assert mirror[key].text == use.__name__
    asyncio.run(client.close())


def test_mirror_recovers_by_itself_once_its_prefix_fits_again(db: Client, key: str) -> None:
    def is_too_large() -> bool:
        try:
            mirror.copy()
        except kvstore.TooLarge as error:
            return "raise max_bytes" in str(error)
        return False

    db.put(f"{key}b", "v" * 1_000)
    with db.mirror(key, max_bytes=2_000) as mirror:
        db.txn([kvstore.Put(f"{key}a", "v" * 1_000), kvstore.Delete(f"{key}b")])  # Only its first half is too large.
        mirror.sync()
        db.put(f"{key}c", "v" * 1_000)
        wait_until(is_too_large, "the error")
        db.delete(f"{key}a")
        wait_until(lambda: not is_too_large(), "the mirror to load again")
        assert list(mirror) == [f"{key}c"]


@pytest.mark.extended
def test_default_size_limit_can_be_raised(db: Client, key: str) -> None:
    for number in range(17):
        db.put(f"{key}{number}", "v" * 1_000_000)
    with pytest.raises(kvstore.TooLarge, match="16,777,216 bytes"):
        db.mirror(key)
    with db.mirror(key, max_bytes=32 << 20) as mirror:
        assert len(mirror) == 17
