"""An application that leaves each kind of the client's threads idle when it loads, and uses many locks in a request."""

import gc
import json
import os
import queue
import threading
import time

import freezegun  # noqa: F401 - the client then measures timeouts on a thread

import kvstore

with kvstore.open("app.db") as writer:
    writer.put("flag", "local")
mirrors = [
    kvstore.connect(timeout=60).mirror("cached/", cache_file="flags.cache", on_change=lambda *_: None, initial=True),
    kvstore.open("app.db").mirror(),
]
QUEUES = 1_000
"""This many queues reach every bucket of Python's table of waiting threads."""


def use_many_locks():
    def overwrite_stack():
        while queues:
            json.loads("[" * 200 + "]" * 200)
            time.sleep(0.0001)

    queues = [queue.SimpleQueue() for _ in range(QUEUES)]
    threads = [threading.Thread(target=overwrite_stack) for _ in range(6)]
    threads.append(threading.Thread(target=lambda all_queues=tuple(queues): [each.get() for each in all_queues]))
    for thread in threads:
        thread.start()
    while queues:
        time.sleep(0.0003)
        queues.pop(0).put(None)
    for thread in threads:
        thread.join()


def application(environ, start_response):
    use_many_locks()
    body = f"{os.getpid()} {mirrors[0]['cached/flag'].text} {mirrors[1]['flag'].text}".encode()
    gc.collect()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
