"""A process with a mirror of the key "app/key". It takes a store's address and the name of a situation."""

import asyncio
import ctypes
import gc
import os
import queue
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import kvstore
from kvstore.scheduling.threads import let_threads_fall_asleep
from tests.support.mirrors import BOUND_S, assert_reaches, texts

ADDRESS, SITUATION = sys.argv[1:]
KEY = "app/key"
client = kvstore.connect(ADDRESS, timeout=60)
client.put(KEY, "first")
changes = queue.SimpleQueue()
mirror = client.mirror("app/", max_staleness=BOUND_S, on_change=lambda key, old, new: changes.put(new.text))


def paused():
    """The test changes the key, and resumes the process after the bound has passed."""
    if (file := getattr(client._async._store, "_file", None)) is not None:
        file.guard.acquire()  # A process that is paused during a read would keep the test from writing.
    os.kill(os.getpid(), signal.SIGSTOP)
    assert texts(mirror) in (None, {KEY: "second"})
    if file is not None:
        file.guard.release()
    assert_reaches(mirror, {KEY: "second"})


def fork(create_child=os.fork):
    unbounded = client.mirror("app/")
    if (child := create_child()) == 0:
        client.put(KEY, "child")
        time.sleep(BOUND_S)
        with ThreadPoolExecutor(4) as threads:
            assert all(found in (None, {KEY: "child"}) for found in threads.map(texts, [mirror] * 4))
        assert changes.get(timeout=60) == "child"
        while unbounded[KEY].text != "child":
            time.sleep(0.02)
        client.close()
        gc.collect()
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert changes.get(timeout=60) == "child"
    client.put(KEY, "parent")
    assert_reaches(mirror, {KEY: "parent"})


def fork_without_hooks():
    """Such a fork is only safe while no other thread runs, so the client's thread is held meanwhile."""

    def create_child():
        held = queue.SimpleQueue()
        released, release = os.pipe()  # A thread that waits on a queue would crash the child.
        client._background.loop.call_soon_threadsafe(lambda: held.put(None) or os.read(released, 1))
        held.get()
        let_threads_fall_asleep()
        if child := ctypes.PyDLL(None).fork():
            os.write(release, b"x")
        return child

    fork(create_child)


def fork_with_async_client():
    """The child must not remove the parent's sockets from the epoll instance that both share."""

    async def write(text):
        await async_mirror.sync(await async_client.put(KEY, text))
        assert async_mirror[KEY].text == text
        await async_client.close()

    def polled_sockets():
        lines = Path(f"/proc/self/fdinfo/{loop._selector.fileno()}").read_text().splitlines()
        return {line.split()[1] for line in lines if line.startswith("tfd:")}

    client.close()
    loop = asyncio.new_event_loop()
    async_client = kvstore.connect_async(ADDRESS, timeout=60)
    async_mirror = loop.run_until_complete(async_client.mirror("app/"))
    before = polled_sockets()
    if (child := os.fork()) == 0:
        asyncio.run(write("child"))
        gc.collect()
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert polled_sockets() == before
    loop.run_until_complete(write("parent"))


globals()[SITUATION]()
