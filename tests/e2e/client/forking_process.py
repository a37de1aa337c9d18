"""A process that forks while it has a mirror. It takes the name of a situation, and uses the working directory."""

import asyncio
import gc
import multiprocessing
import os
import queue
import signal
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

import kvstore
from kvstore.client.mirrors.forks import RESUME_AFTER_S

client = kvstore.open("app.db", timeout=60)
client.put("key", "first")
async_client = kvstore.open_async("app.db", timeout=60)


def in_child(work, exit_code=0):
    if (child := os.fork()) == 0:
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == exit_code


def assert_child_starts_with(mirror, expected):
    """The child has no event loop, so its asynchronous mirror cannot ask the store."""

    def read():
        assert {key: found.text for key, found in mirror.items()} == expected

    in_child(read)


def another_program():
    def before_exec():
        time.sleep(RESUME_AFTER_S * 1.2)
        assert len(os.listdir("/proc/self/task")) == 1

    def run_true():
        assert client._background.loop is None
        os.execvp("true", ["true"])

    client.mirror(on_change=print)
    subprocess.run(["true"], preexec_fn=before_exec, check=True)
    in_child(run_true)


def multiprocessing_children():
    def wait_for_call():
        with kvstore.open("app.db", timeout=60) as writer:
            writer.put("key", str(os.getpid()))
        expect_call(os.getpid())

    def expect_call(pid):
        while calls.get(timeout=60) != (os.getpid(), str(pid)):
            pass

    def stay_idle():
        time.sleep(RESUME_AFTER_S * 1.2)
        assert len(os.listdir("/proc/self/task")) == 1

    def run(work, *, is_written_by_parent=True):
        child = multiprocessing.get_context("fork").Process(target=work)
        child.start()
        if is_written_by_parent:
            client.put("key", str(child.pid))
        child.join()
        assert child.exitcode == 0

    def serve():
        pid = os.getpid()
        in_child(lambda: expect_call(pid))

    calls = queue.SimpleQueue()
    client.mirror(on_change=lambda key, old, new: calls.put((os.getpid(), new.text)))
    other = client.mirror("other/")
    run(stay_idle)
    for use in (
        lambda: client.get("key"),
        lambda: client.exists("key"),
        lambda: other.get("other/key"),
        lambda: asyncio.run(async_client.get("key")),
    ):
        run(lambda use=use: (use(), expect_call(os.getpid())))
    run(wait_for_call, is_written_by_parent=False)
    run(serve)


def unfinished_call():
    def on_change(key, old, new):
        calls.put((os.getpid(), old, new.text))
        threading.Event().wait()

    def wait_for_call():
        assert calls.get(timeout=60) == (os.getpid(), None, "first")

    calls = queue.SimpleQueue()
    client.mirror(on_change=on_change, initial=True)
    wait_for_call()
    in_child(wait_for_call)


def killed_worker(**options):
    async def serve(text):
        await mirror
        await async_client.txn([kvstore.Delete("key"), kvstore.Put("new", text)])
        while "key" in mirror or "new" not in mirror or mirror["new"].text != text:  # noqa: ASYNC110
            await asyncio.sleep(0)
        os.kill(os.getpid(), signal.SIGKILL)

    mirror = asyncio.run(async_client.mirror(**options).begin())
    for number in range(8):
        text = str(number) * 40_000  # The shared log is compacted several times.
        in_child(lambda text=text: asyncio.run(serve(text)), -signal.SIGKILL)
        assert_child_starts_with(mirror, {"new": text})


def killed_atomic_worker():
    killed_worker(atomic=True, cache_file="cache")


def cache_file():
    client.mirror(cache_file="cache").close()
    older = Path("cache").read_bytes()
    client.put("key", "second")
    mirror = asyncio.run(async_client.mirror(cache_file="cache").begin())
    Path("cache").write_bytes(older)
    assert_child_starts_with(mirror, {"key": "second"})
    client.delete("key")
    client.mirror(cache_file="cache").close()
    assert_child_starts_with(mirror, {})


def async_on_change():
    async def work():
        await async_client.put("key", "child")
        assert await asyncio.to_thread(calls.get, timeout=60) == "child"

    calls = queue.SimpleQueue()
    asyncio.run(async_client.mirror(on_change=lambda key, old, new: calls.put(new.text)).begin())
    gc.collect()
    in_child(lambda: asyncio.run(work()))


globals()[sys.argv[1]]()
