"""A small application that tests/e2e/client/test_host_programs.py runs inside servers and task queues.

It uses a cluster and a file while it loads, and keeps a lease and a mirror of each. A server that forks afterwards
therefore leaves its workers with open connections and without the client's background thread.
"""

import os
import sys
import time
from functools import partial
from unittest import mock

import kvstore
from kvstore.scheduling import threads

cluster = kvstore.connect(os.environ["CLUSTER"], timeout=30)
file = kvstore.open(os.environ["FILE"], timeout=30)
PREFIX = os.environ["PREFIX"]
mirrors = {}
reported = set()


def note_change(store, key, old, new):
    reported.add((store, key, store.exists(key)))


with mock.patch.object(threads, "let_threads_fall_asleep", wraps=threads.let_threads_fall_asleep) as waits:
    for store in (cluster, file):
        store.put(f"{PREFIX}loaded", "yes")
        store.register(f"{PREFIX}process/{os.getpid()}", "", ttl=600).start()
        mirrors[store] = store.mirror(f"{PREFIX}jobs/", max_staleness=60, on_change=partial(note_change, store))
        assert PREFIX not in mirrors[store]

assert waits.called == ("uwsgi" in sys.modules), "only before uWSGI's fork must the client let its threads fall asleep"


def work(name: str) -> str:
    """Make each kind of call on both stores. Each store's `counter` and `locked` keys go up by one."""
    key = f"{PREFIX}jobs/{name}"
    for store in (cluster, file):
        store.txn([kvstore.Put(key, name), kvstore.Incr(f"{PREFIX}counter")])
        assert store.get(key).text == name
        assert [entry.key for entry in store.list(key, limit=1)] == [key]
        while key not in mirrors[store] or (store, key, True) not in reported:
            time.sleep(0.02)
        mirrors[store].sync()
        with store.lock(f"{PREFIX}{name}", ttl=60):
            store.incr(f"{PREFIX}locked")
    return name


def write_forever() -> None:
    while True:
        for store in (cluster, file):
            store.put(f"{PREFIX}endless", "value")


def application(environ, start_response):
    body = work(environ["PATH_INFO"].strip("/")).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
