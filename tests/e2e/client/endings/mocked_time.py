"""Uses a client while the time is mocked. The situation has the form LIBRARY-MODE-MOMENT-CLIENT."""

import asyncio
import datetime
import itertools
import socket
import sys
import time
from contextlib import contextmanager
from importlib import import_module

LIBRARY, MODE, MOMENT, CLIENT = sys.argv[3].split("-")
YEARS = itertools.cycle([2001, 2150, 1970])
library = import_module(LIBRARY)
mocks = []


def next_date():
    return datetime.datetime(next(YEARS), 1, 1, tzinfo=datetime.UTC)


def mock_time(moment):
    if moment == MOMENT:
        options = {"real_asyncio": True} if CLIENT == "real_asyncio" else {}
        mock = library.freeze_time if LIBRARY == "freezegun" else library.travel
        mocks.append(mock(next_date(), tick=MODE == "ticking", **options).start())
        assert time.gmtime().tm_year == 2001


def move_time():
    if MODE == "moving":
        mocks[0].move_to(next_date())


mock_time("import")

from closables import ADDRESS, PREFIX  # noqa: E402

import kvstore  # noqa: E402

IS_FILE = ADDRESS.startswith("file:")
SHORT_TTL = 6
"""Its first renewal comes after two seconds, and may be four seconds late."""


@contextmanager
def raises(kind):
    try:
        yield
    except kind:
        return
    raise AssertionError(f"{kind.__name__} was not raised")


@contextmanager
def addresses():
    """Yield the store's address behind that of a node that is down, and the address of a node that never responds."""
    scheme = "etcd://" if ADDRESS.startswith("etcd:") else "http://"
    with socket.socket() as down, socket.create_server(("127.0.0.1", 0)) as silent:
        down.bind(("127.0.0.1", 0))
        with_node_down = f"{scheme}127.0.0.1:{down.getsockname()[1]},{ADDRESS.removeprefix('etcd://')}"
        yield ADDRESS if IS_FILE else with_node_down, f"{scheme}127.0.0.1:{silent.getsockname()[1]}"


def use_sync_client(address, silent):
    with kvstore.connect(address, timeout=60) as client, client.watch(f"{PREFIX}data") as watch:
        with client.lock(PREFIX, ttl=SHORT_TTL) as lock, client.register(f"{PREFIX}registered", "v", ttl=SHORT_TTL):
            mirror = client.mirror(f"{PREFIX}data", max_staleness=600)
            mock_time("use")
            for number in range(6):
                move_time()
                client.put(f"{PREFIX}data", str(number), ttl=600)
                assert 500 < client.get(f"{PREFIX}data").expires_in < 700
                mirror.sync()
                assert mirror.get_json(f"{PREFIX}data") == number
                assert 0 < mirror.age < 600
                assert next(event for event in watch if event.kind == "put")
            move_time()
            assert client.watch(f"{PREFIX}nothing").next(timeout=0.05) is None
            with raises(kvstore.LockHeld):
                client.lock(PREFIX, wait=0.05).acquire()
            with client.watch(f"{PREFIX}registered") as renewals:
                assert next(event for event in renewals if event.kind == "put")
                move_time()
                client.watch(f"{PREFIX}nothing").next(timeout=SHORT_TTL if MODE == "frozen" else 0.05)
            lock.renew()
        assert client.lock_info(PREFIX) is None
    with kvstore.connect(silent, timeout=0.2) as client, raises(kvstore.KvstoreError):
        client.get("k")


async def use_async_client(address, silent):
    async with kvstore.connect_async(address, timeout=60) as client, client.watch(f"{PREFIX}data") as watch:
        lock = client.lock(PREFIX, ttl=SHORT_TTL)
        async with lock, client.register(f"{PREFIX}registered", "v", ttl=SHORT_TTL):
            mirror = await client.mirror(f"{PREFIX}data", max_staleness=600)
            mock_time("use")
            for number in range(6):
                move_time()
                await client.put(f"{PREFIX}data", str(number), ttl=600)
                assert 500 < (await client.get(f"{PREFIX}data")).expires_in < 700
                await mirror.sync()
                assert mirror.get_json(f"{PREFIX}data") == number
                assert 0 < mirror.age < 600
                assert await anext(event async for event in watch if event.kind == "put")
            move_time()
            idle = await client.watch(f"{PREFIX}nothing")
            assert await idle.next(timeout=0.05) is None
            with raises(kvstore.LockHeld):
                await client.lock(PREFIX, wait=0.05).acquire()
            async with client.watch(f"{PREFIX}registered") as renewals:
                assert await anext(event async for event in renewals if event.kind == "put")
                move_time()
                await idle.next(timeout=SHORT_TTL if MODE == "frozen" else 0.05)
            await lock.renew()
        assert await client.lock_info(PREFIX) is None
    async with kvstore.connect_async(silent, timeout=0.2) as client:
        with raises(kvstore.KvstoreError):
            await client.get("k")


def check_ttl_of_file():
    """The expiry times in a file follow the mocked clock."""
    with kvstore.connect(ADDRESS) as client:
        client.put("expiring", "v", ttl=3_600)
        mocks[0].move_to(datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=2))
        assert not client.exists("expiring")


mock_time("connect")
with addresses() as both:
    if CLIENT == "sync":
        use_sync_client(*both)
    else:
        asyncio.run(use_async_client(*both))
if IS_FILE:
    check_ttl_of_file()
print("done")
