"""A script that starts background work on import, and then uses `multiprocessing`.

It takes a start method and the name of a situation, and uses the store in KVSTORE_ENDPOINTS.
"""

import asyncio
import multiprocessing
import os
import queue
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import kvstore

WAIT_S = 60
METHOD, SITUATION = sys.argv[1:]
PREFIX = f"{Path.cwd()}/"
context = multiprocessing.get_context(METHOD)
calls = queue.SimpleQueue()
setting = {}


def on_change(key, old, new):
    setting[key] = new.text
    with Path(f"calls-{new.text}").open("a") as file:
        print(os.getpid(), file=file)
    calls.put(new.text)


client = kvstore.connect(timeout=WAIT_S).namespace(PREFIX)
if not client.exists("watched/key"):
    client.put("watched/key", "first")
mirror = client.mirror("watched/", on_change=on_change, initial=True)
assert calls.get(timeout=WAIT_S) == mirror["watched/key"].text
with client.lock("migration"):
    client.incr("imports")
registration = client.register("registered", str(os.getpid()), ttl=600)
registration.start()

refusals = []
if SITUATION == "leases":
    lock, election = client.lock("singleton", ttl=600), client.election("leader", ttl=600)
    for take in (lock.acquire, election.__enter__):
        try:
            take()
        except RuntimeError as error:
            refusals.append(str(error))


def callers(text):
    return set(map(int, Path(f"calls-{text}").read_text().split()))


def change_and_wait(text):
    client.put("watched/key", text)
    expect_call(text)


def expect_call(text):
    while calls.get(timeout=WAIT_S) != text:
        pass
    return os.getpid()


def read_setting():
    return setting["watched/key"]


def wait_until_mirrored(text):
    """Look beneath the mirror, because a read would count as a use. An inherited mirror does not run at all."""
    while mirror._follower.is_running and mirror._state.values["watched/key"].text != text:
        time.sleep(0.01)


def use_client(text):
    client.exists("other")
    return expect_call(text)


def read_mirror(text):
    mirror.get("watched/key")
    return expect_call(text)


def pools():
    with context.Pool(1) as pool, ProcessPoolExecutor(1, context) as executor:
        assert pool.apply(read_setting) == executor.submit(read_setting).result() == "first"
        for text in ("second", "third"):  # The second change gives a wrong call for the first one time to finish.
            change_and_wait(text)
            pool.apply(wait_until_mirrored, [text])
            executor.submit(wait_until_mirrored, text).result()
        assert callers("second") == {os.getpid()}
        assert client.get("registered").text == str(os.getpid())
        workers = {pool.apply(use_client, ["third"]), executor.submit(read_mirror, "third").result()}
        assert len(workers) == 2
        change_and_wait("last")
        assert {pool.apply(expect_call, ["last"]), executor.submit(expect_call, "last").result()} == workers
    registration.close()
    assert not client.exists("registered")


def serve(ready, sockets):
    """Act as a worker of a web server that never uses the client."""
    while not registration.is_registered:
        time.sleep(0.01)
    ready.set()
    expect_call("second")


def plain_process():
    process = context.Process(target=idle, args=[ready := context.Event(), done := context.Event()])
    process.start()
    assert ready.wait(WAIT_S)
    change_and_wait("second")
    change_and_wait("third")
    done.set()
    process.join()
    assert Path("calls-second").read_text().split() == [str(os.getpid())]
    assert client.get("registered").text == str(os.getpid())


def idle(ready, done):
    ready.set()
    done.wait(WAIT_S)


def server():
    import uvicorn  # noqa: PLC0415 - the other situations start sooner without it
    from uvicorn._subprocess import subprocess_started  # noqa: PLC0415

    ready = context.Event()
    process = context.Process(target=subprocess_started, args=[uvicorn.Config(None), partial(serve, ready), [], None])
    process.start()
    assert ready.wait(WAIT_S)
    assert client.get("registered").text == str(process.pid)
    client.put("watched/key", "second")
    process.join()
    assert process.exitcode == 0


def read_refusals():
    return refusals


def leases():
    with context.Pool(1) as pool:
        found = pool.apply(read_refusals)
    assert len(found) == (0 if METHOD == "fork" else 2)
    assert all('if __name__ == "__main__"' in text for text in found)
    assert (lock.is_held, election.is_leader, refusals) == (True, True, [])


def use_objects(own_client, session, lock, election, own_registration, snapshot, fence):
    assert session.get("key").text == snapshot["watched/key"].text == "first"
    session.put("key", "second", fence=fence)
    with lock, election, own_registration:
        assert (own_client.lock_info("free").holders[0].owner, election.leader().leader) == ("owner", "candidate")
        assert own_client.get("worker").content_type == "text/html"
    return session.header


def use_async_objects(own_client, session, lock, election, own_registration):
    async def use():
        async with own_client, lock, election, own_registration:
            await session.put("key", "third", fence=lock)

    asyncio.run(use())


def unused_objects(owner):
    lock, election = owner.lock("free", owner="owner"), owner.election("vote", candidate="candidate")
    return owner, owner.session(), lock, election, owner.register("worker", "", content_type="text/html")


def arguments():
    client.put("key", "first")
    async_client = kvstore.connect_async(timeout=WAIT_S).namespace(f"{PREFIX}async/")
    with context.Pool(1) as pool, client.lock("held") as lock, client.election("won") as election:
        header = pool.apply(use_objects, [*unused_objects(client), mirror.snapshot(), lock.fenced])
        assert client.session(header).get("key").text == "second"
        pool.apply(use_async_objects, unused_objects(async_client))
        assert client.get("async/key").text == "third"
        for refused, advice in (
            (mirror, "mirror.snapshot()"),
            (async_client.mirror(), "mirror.snapshot()"),
            (lock, "lock.fenced"),
            (election, "election.fenced"),
            (registration, "register()"),
            (client.watch(), "watch()"),
            (async_client.watch(), "watch()"),
            (election.observe(), "observe()"),
            (async_client.election("won").observe(), "observe()"),
        ):
            errors = []
            pool.apply_async(repr, [refused], error_callback=errors.append).wait()
            assert [(type(error), advice in str(error)) for error in errors] == [(TypeError, True)], refused


def main():
    globals()[SITUATION]()


if __name__ == "__main__":
    main()
