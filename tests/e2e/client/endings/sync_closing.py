"""Opens every synchronous object that can be closed, and closes them all in the given situation."""

import atexit
import sys

LAST_EXIT_HANDLERS = []
atexit.register(lambda: [handler() for handler in LAST_EXIT_HANDLERS])  # It is older than any handler of kvstore.

if sys.argv[3] == "gevent_hub":
    from gevent import monkey

    monkey.patch_all()

import gc  # noqa: E402
import logging  # noqa: E402
import os  # noqa: E402
import signal  # noqa: E402
import tempfile  # noqa: E402
import threading  # noqa: E402
from pathlib import Path  # noqa: E402

from closables import (  # noqa: E402
    ADDRESS,
    LONG_TTL,
    PREFIX,
    SITUATION,
    connect,
    ignore_change,
    leases,
    wait_until,
    wait_until_released,
)

from kvstore.integrations.testing import TemporaryCluster, TemporaryFileStore  # noqa: E402

client = connect()
kept_clients = []
ALL_LEASES = ["acquired", "campaigned", "election", "lock", "own", "registered", "registered-own"]


def open_everything(ttl, clients):
    """Hold all objects until the generator is closed. Some belong to a client that stays open, and some do not.

    The latter client is added to `clients`.
    """
    from kvstore.integrations.django import KvstoreCache  # noqa: PLC0415
    from kvstore.integrations.limits import KvstoreStorage  # noqa: PLC0415

    cache = KvstoreCache(ADDRESS, {"OPTIONS": {"timeout": 60}})
    cache.set(PREFIX, 1)
    storage = KvstoreStorage(f"kvstore+{ADDRESS}", timeout=60)
    storage.incr(PREFIX, 60)
    acquired = client.lock(f"{PREFIX}acquired", ttl=ttl)
    acquired.acquire()
    campaigned = client.election(f"{PREFIX}campaigned", ttl=ttl)
    campaigned.campaign()
    client.put_many({f"{PREFIX}data/{number}": "v" for number in range(3)})
    listings = [client.list(f"{PREFIX}data/"), client.list(f"{PREFIX}data/", snapshot=True)]
    assert all(next(listing) for listing in listings)
    with (
        TemporaryFileStore(tempfile.mkdtemp()) as temporary,
        temporary.client.lock("lock"),
        connect() as own,
        own.lock(f"{PREFIX}own", ttl=ttl),
        own.register(f"{PREFIX}registered-own", "v", ttl=ttl),
        own.watch(PREFIX),
        own.mirror(PREFIX),
        client.mirror(PREFIX, max_staleness=LONG_TTL, on_change=ignore_change) as mirror,
        client.lock(f"{PREFIX}lock", ttl=ttl) as lock,
        client.election(f"{PREFIX}election", ttl=ttl) as election,
        client.register(f"{PREFIX}registered", "v", ttl=ttl) as registration,
        client.watch(PREFIX, initial=True) as watch,
    ):
        clients.append(own)
        session = own.session()
        session.put(f"{PREFIX}session", "v")
        try:
            yield lock, election, registration, watch, mirror, acquired, campaigned
        finally:
            acquired.release()
            campaigned.resign()
            for closable in (*listings, cache, storage):
                closable.close()


class Owner:
    """Keeps the objects in a reference cycle, and closes them when it is destroyed."""

    def __init__(self, ttl=LONG_TTL, clients=kept_clients):
        self.cycle = self
        self.generator = open_everything(ttl, clients)
        self.objects = next(self.generator)
        assert leases(client) == ALL_LEASES

    def close(self, *_):
        self.generator.close()

    __del__ = close


def assert_closed(objects):
    lock, election, registration, watch, mirror, acquired, campaigned = objects
    assert not any([lock.is_held, election.is_leader, acquired.is_held, campaigned.is_leader])
    assert not registration.is_registered
    assert list(watch) == []
    wait_until(lambda: not mirror._follower.is_running)
    wait_until_released()
    with client.lock(lock.name, wait=0):  # The client still works.
        pass


def close_inside(is_wanted, trigger):
    """Close everything in a garbage collection that interrupts the first function for which `is_wanted` is true."""
    gc.disable()
    collected = []
    armed = []

    def profile(frame, event, argument):
        if armed and is_wanted(frame, event, argument):
            armed.clear()
            gc.collect()
            collected.append(True)

    threading.setprofile(profile)
    sys.setprofile(profile)
    objects = Owner().objects
    armed.append(True)
    trigger()
    wait_until(lambda: collected)
    sys.setprofile(None)
    assert_closed(objects)


def use_lock():
    with client.lock(f"other {PREFIX}"):
        pass


def on_thread(name):
    return lambda *_: threading.current_thread().name == name


def in_function(name, caller=None):
    return lambda frame, *_: frame.f_code.co_name == name and caller in (None, frame.f_back.f_code.co_name)


def client_thread():
    close_inside(on_thread("kvstore client"), use_lock)


def file_thread():
    close_inside(on_thread("kvstore file"), use_lock)


def scheduling_a_call():
    close_inside(in_function("submit", caller="_submit"), use_lock)


def file_transaction():
    close_inside(in_function("_commit"), lambda: client.put(f"{PREFIX}written", "v"))
    assert client.exists(f"{PREFIX}written")


def blocking_call():
    close_inside(in_function("_step"), lambda: client.put(f"{PREFIX}written", "v"))


def log_handler():
    logger = logging.getLogger("application")
    logger.addHandler(logging.FileHandler(os.devnull))
    close_inside(in_function("emit"), lambda: logger.warning("a message"))


def collected_with_client():
    """The garbage collector closes the client before its locks, so their leases have to expire."""
    Owner(ttl=10, clients=[])
    gc.collect()
    wait_until_released()


def progress_callback():
    owner = Owner()
    client.delete_prefix(f"{PREFIX}data/", progress=owner.close)
    assert_closed(owner.objects)


def signal_handler():
    owner = Owner()
    signal.signal(signal.SIGUSR1, owner.close)
    threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGUSR1)).start()
    for _ in owner.objects[3]:  # The handler ends the loop, by closing the watch.
        pass
    assert leases(client) == []
    assert_closed(owner.objects)


def daemon_thread():
    owner = Owner()
    thread = threading.Thread(target=owner.close, daemon=True)
    thread.start()
    thread.join()
    assert leases(client) == []
    assert_closed(owner.objects)


def gevent_hub():
    import gevent  # noqa: PLC0415

    owner = Owner()
    gevent.get_hub().loop.run_callback(owner.close)
    gevent.sleep(0.01)
    assert_closed(owner.objects)


def forked_child():
    owner = Owner()
    if (child := os.fork()) == 0:
        owner.close()
        client.close()
        gc.collect()
        assert threading.active_count() == 1
        sys.exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert leases(client) == ALL_LEASES
    owner.objects[0].renew()
    client.put(f"{PREFIX}after", "v")
    assert any(event.key == f"{PREFIX}after" for event in owner.objects[3])
    owner.objects[4].sync()
    assert f"{PREFIX}after" in owner.objects[4]
    owner.close()
    assert_closed(owner.objects)


def closed_client():
    owner = Owner()
    client.close()
    owner.close()
    assert not owner.objects[0].is_held


def first_exit_handler():
    atexit.register(Owner().close)


def last_exit_handler():
    LAST_EXIT_HANDLERS.append(Owner().close)


def finalization():
    globals()["owner"] = Owner()


def cleared_modules():
    """Python destroys the attributes of `sys` last, after it has set the globals of the surviving modules to None."""
    sys.modules_kept = list(sys.modules.values())
    sys.generator = open_everything(LONG_TTL, [])
    next(sys.generator)


def frozen_daemon_threads():
    """A daemon thread is inside a call of the client when Python freezes it."""
    busy = threading.Event()
    client = connect()  # It has no background work, so nothing closes it before the thread is frozen.
    program = "while True: client.put(key, 'v'); busy.set()"
    names = {"client": client, "key": f"{PREFIX}busy", "busy": busy}  # The thread must not keep this module alive.
    threading.Thread(target=exec, args=(f"try:\n {program}\nexcept Exception: pass", names), daemon=True).start()
    busy.wait()

    def close_client(client):
        with client:
            yield from open_everything(LONG_TTL, [])

    globals()["generator"] = generator = close_client(client)
    next(generator)


def temporary_cluster_on_client_thread():
    def run_cluster():
        with TemporaryCluster(tempfile.mkdtemp(), nodes=1) as cluster, cluster.client.lock("lock"):
            yield cluster._cluster.processes["n1"].pid

    generator = run_cluster()
    pid = next(generator)
    use_lock()
    client._background.loop.call_soon_threadsafe(generator.close)
    wait_until(lambda: not Path(f"/proc/{pid}").exists())


def temporary_cluster_at_finalization():
    def run_cluster():
        with TemporaryCluster(tempfile.mkdtemp(), nodes=1) as cluster, cluster.client.lock("lock"):
            yield

    globals()["generator"] = generator = run_cluster()
    next(generator)


globals()[SITUATION]()
print("done")
