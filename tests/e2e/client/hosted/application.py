"""A small application that tests/e2e/client/test_host_programs.py runs inside servers and task queues.

It uses a cluster and a file while it loads, and holds a lease on each from then on. A server that forks afterwards
therefore leaves its workers with open connections and without the client's background thread.
"""

import os
import sys
from unittest import mock

import kvstore
from kvstore.backends.scheduling import threads

cluster = kvstore.connect(os.environ["CLUSTER"], timeout=30)
file = kvstore.open(os.environ["FILE"], timeout=30)
PREFIX = os.environ["PREFIX"]

with mock.patch.object(threads, "let_threads_fall_asleep", wraps=threads.let_threads_fall_asleep) as waits:
    for store in (cluster, file):
        store.put(f"{PREFIX}loaded", "yes")
        store.register(f"{PREFIX}process/{os.getpid()}", "", ttl=600).start()

assert waits.called == ("uwsgi" in sys.modules), "only before uWSGI's fork must the client let its threads fall asleep"


def work(name: str) -> str:
    """Make each kind of call on both stores. Each store's `counter` and `locked` keys go up by one."""
    key = f"{PREFIX}jobs/{name}"
    for store in (cluster, file):
        store.txn([kvstore.Put(key, name), kvstore.Incr(f"{PREFIX}counter")])
        assert store.get(key).text == name
        assert [entry.key for entry in store.list(key, limit=1)] == [key]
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
