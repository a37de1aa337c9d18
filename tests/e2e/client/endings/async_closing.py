"""Opens every asynchronous object that can be closed, and closes them all in the given situation."""

import asyncio
import atexit
import gc
import inspect
import os
import sys
import threading
from contextlib import aclosing

from closables import ADDRESS, LONG_TTL, PREFIX, SITUATION, connect, ignore_change, leases, wait_until_released

import kvstore
from kvstore.integrations.limits import AsyncKvstoreStorage

client = kvstore.connect_async(ADDRESS, timeout=60)


class Everything:
    """All objects, for closing them with explicit calls."""

    async def open(self):
        self.storage = AsyncKvstoreStorage(f"async+kvstore+{ADDRESS}", timeout=60)
        await self.storage.incr(PREFIX, 60)
        self.lock = client.lock(f"{PREFIX}lock", ttl=LONG_TTL)
        await self.lock.acquire()
        self.election = client.election(f"{PREFIX}election", ttl=LONG_TTL)
        await self.election.campaign()
        self.registration = client.register(f"{PREFIX}registered", "v", ttl=LONG_TTL)
        await self.registration.start()
        self.mirror = await client.mirror(PREFIX, on_change=ignore_change)
        self.idle_watch = await client.watch(f"{PREFIX}nothing")
        self.unread_watch = await client.watch(PREFIX, initial=True)
        await client.session().put(f"{PREFIX}session", "v")
        self.listing = client.list(PREFIX)
        await anext(self.listing)
        return self

    async def close(self):
        await self.lock.release()
        await self.election.resign()
        await self.listing.aclose()
        for closable in (self.registration, self.mirror, self.idle_watch, self.unread_watch, self.storage):
            await closable.close()
        assert not any([self.lock.is_held, self.election.is_leader, self.registration.is_registered])

    async def close_with_client(self):
        await self.close()
        await client.close()


async def in_generator():
    async with (
        kvstore.connect_async(ADDRESS, timeout=60) as own,
        own.lock(f"{PREFIX}own", ttl=LONG_TTL),
        own.watch(PREFIX),
        own.mirror(PREFIX),
        client.mirror(PREFIX, on_change=ignore_change),
        client.lock(f"{PREFIX}lock", ttl=LONG_TTL),
        client.election(f"{PREFIX}election", ttl=LONG_TTL),
        client.register(f"{PREFIX}registered", "v", ttl=LONG_TTL),
        client.watch(f"{PREFIX}nothing"),
        client.watch(PREFIX, initial=True) as watch,
        aclosing(client.list(PREFIX)) as listing,
    ):
        await anext(listing)
        await anext(watch)
        await client.put(f"{PREFIX}unread", "v")
        await asyncio.sleep(0.1)  # It makes no difference to the result whether the watches have read ahead.
        yield


async def in_coroutine(opened):
    async with (
        kvstore.connect_async(ADDRESS, timeout=60) as own,
        own.lock(f"{PREFIX}own", ttl=LONG_TTL),
        own.watch(PREFIX),
        own.mirror(PREFIX),
        client.mirror(PREFIX, on_change=ignore_change),
        client.lock(f"{PREFIX}lock", ttl=LONG_TTL),
        client.election(f"{PREFIX}election", ttl=LONG_TTL),
        client.register(f"{PREFIX}registered", "v", ttl=LONG_TTL),
        client.watch(f"{PREFIX}nothing"),
        client.watch(PREFIX, initial=True),
    ):
        opened.set()
        await asyncio.Future()


async def start_coroutine():
    opened = asyncio.Event()
    task = asyncio.create_task(in_coroutine(opened))
    task._log_destroy_pending = False  # That message would be about the application's own task.
    await opened.wait()
    return task


def close_with_pending_tasks(loop, waiting_in=None):
    """Close the loop once all tasks have begun, and one runs the coroutine `waiting_in`, if that is given.

    Python itself warns about a task that never began, such as the one in which aiohttp is about to write a request.
    """

    def is_waiting():
        coroutines = [task.get_coro() for task in asyncio.all_tasks(loop)]
        have_begun = all(inspect.iscoroutine(each) and each.cr_suspended for each in coroutines)
        return have_begun and (waiting_in is None or any(each.__qualname__ == waiting_in for each in coroutines))

    while not is_waiting():
        loop.stop()
        loop.run_forever()  # After stop(), this runs one iteration.
    loop.close()


def generator_at_end_of_run():
    kept = in_generator()

    async def main():
        await anext(kept)

    asyncio.run(main())


def task_at_end_of_run():
    asyncio.run(start_coroutine())


def unclosed_at_end_of_run():
    globals()["kept"] = asyncio.run(Everything().open())


def collected_generator():
    async def main():
        cycle = [in_generator()]
        cycle.append(cycle)
        await anext(cycle[0])
        del cycle
        await asyncio.to_thread(gc.collect)
        await asyncio.to_thread(wait_until_released)
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, client.close(), return_exceptions=True)

    asyncio.run(main())


def closed_coroutine():
    async def main():
        globals()["task"] = task = await start_coroutine()
        task.get_coro().close()
        await asyncio.to_thread(wait_until_released)
        await client.close()

    loop = asyncio.new_event_loop()
    loop.run_until_complete(main())
    loop.close()


def coroutine_of_closed_loop():
    loop = asyncio.new_event_loop()
    task = loop.run_until_complete(start_coroutine())
    close_with_pending_tasks(loop)
    task.get_coro().close()
    del task
    gc.collect()


def loop_closed_while_watch_connects():
    loop = asyncio.new_event_loop()
    watch = loop.run_until_complete(kvstore.connect_async(ADDRESS, timeout=60).watch(PREFIX))
    close_with_pending_tasks(loop, waiting_in="AsyncExitStack.enter_async_context")
    del watch
    gc.collect()


def loop_closed_while_mirror_follows_all_keys():
    async def open_mirror():
        own = kvstore.connect_async(ADDRESS, timeout=60)
        mirror = await own.mirror(f"{PREFIX}mirrored/")
        await own.put(f"{PREFIX}other", "v")  # A write outside its prefix makes a mirror on etcd watch all keys.
        return mirror

    loop = asyncio.new_event_loop()
    mirror = loop.run_until_complete(open_mirror())
    close_with_pending_tasks(loop, waiting_in="RevisionFeed._follow")
    del mirror
    gc.collect()


def coroutine_at_finalization():
    globals()["loop"] = loop = asyncio.new_event_loop()
    globals()["task"] = loop.run_until_complete(start_coroutine())
    close_with_pending_tasks(loop)


def other_thread():
    async def main():
        everything = await Everything().open()
        thread = threading.Thread(target=asyncio.run, args=(everything.close(),), daemon=True)
        thread.start()
        thread.join()  # The client's loop is blocked meanwhile.
        await asyncio.to_thread(wait_until_released)
        await asyncio.to_thread(asyncio.run, client.close())
        await client.close()

    asyncio.run(main())


def next_run():
    asyncio.run(asyncio.run(Everything().open()).close_with_client())


def closed_loop():
    loop = asyncio.new_event_loop()
    everything = loop.run_until_complete(Everything().open())
    close_with_pending_tasks(loop)
    asyncio.run(everything.close_with_client())
    del everything
    gc.collect()


def closed_client():
    async def main():
        everything = await Everything().open()
        await client.close()
        await everything.close()

    asyncio.run(main())


def exit_handler():
    loop = asyncio.new_event_loop()
    everything = loop.run_until_complete(Everything().open())
    atexit.register(loop.close)
    atexit.register(loop.run_until_complete, everything.close_with_client())


def destructor_at_finalization():
    class Owner:
        def __init__(self):
            self.loop = asyncio.new_event_loop()
            self.everything = self.loop.run_until_complete(Everything().open())

        def __del__(self):
            self.loop.run_until_complete(self.everything.close_with_client())
            self.loop.close()

    globals()["owner"] = Owner()


def forked_child():
    loop = asyncio.new_event_loop()
    everything = loop.run_until_complete(Everything().open())
    if (child := os.fork()) == 0:
        asyncio.run(everything.close_with_client())
        sys.stderr.flush()
        os._exit(0)  # Closing the parent's event loop would disturb the parent.
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    with connect() as observer:
        assert leases(observer) == ["election", "lock", "registered"]
    loop.run_until_complete(everything.close_with_client())
    loop.close()


globals()[SITUATION]()
print("done")
