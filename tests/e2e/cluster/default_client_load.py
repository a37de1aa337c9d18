"""A program that puts load on a cluster through the Python client with default settings. Its arguments are endpoints.

The program uses only the client API of the previous release, so that tests can also run it with that client. For each
line on standard input, it waits until every worker has made some more calls, and prints the errors so far as one line
of JSON. When its input ends, it checks that no write was lost or applied twice.
"""

import json
import secrets
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import kvstore

KEYS = 6
"""Six keys are enough for each of three nodes to be the primary of some in the stored order."""
CALLS = 6
PAUSE_S = 0.01


class ClientLoad:
    """A workload with one worker thread for each kind of operation. All workers share one client."""

    def __init__(self, client):
        self.client = client
        self.prefix = secrets.token_hex(4)
        self.workers = (self.put, self.incr, self.getset, self.transaction, self.lock)
        self.calls = dict.fromkeys((worker.__name__ for worker in self.workers), 0)
        self.errors = []
        self.changed = threading.Condition()
        self.stopped = threading.Event()

    def key(self, name, number):
        return f"{self.prefix}/{name}/{number % KEYS}"

    def put(self, number):
        self.client.put(self.key("put", number), str(number))
        assert self.client.get(self.key("put", number)).text == str(number)

    def incr(self, number):
        self.client.incr(self.key("incr", number))

    def getset(self, number):
        previous = self.client.getset(self.key("getset", 0), str(number))
        assert self.errors or (previous.text if previous else "-1") == str(number - 1)

    def transaction(self, number):
        steps = [kvstore.Incr(self.key("transaction", number)), kvstore.Incr(self.key("copy", number))]
        self.client.txn([*steps, kvstore.Get(self.key("put", number))])

    def lock(self, number):
        with self.client.lock(self.key("lock", number), ttl=60, wait=30):
            pass

    def run(self, worker):
        name = worker.__name__
        while not self.stopped.wait(PAUSE_S):
            try:
                worker(self.calls[name])
            except (kvstore.KvstoreError, AssertionError) as error:
                self.errors.append((name, type(error).__name__, str(error)))
            with self.changed:
                self.calls[name] += 1
                self.changed.notify()

    def wait_for_calls(self):
        with self.changed:
            goals = {name: calls + CALLS for name, calls in self.calls.items()}
            assert self.changed.wait_for(lambda: all(self.calls[name] >= goals[name] for name in goals), timeout=120)

    def total(self, name):
        values = [self.client.get(self.key(name, number)) for number in range(KEYS)]
        return sum(int(value.text) for value in values if value is not None)

    def check(self):
        assert self.total("transaction") == self.total("copy")
        assert "AssertionError" not in [kind for _, kind, _ in self.errors], self.errors
        for name in ("incr", "transaction"):
            failed = [kind for worker, kind, _ in self.errors if worker == name]
            acknowledged = self.calls[name] - len(failed)
            assert acknowledged <= self.total(name) <= acknowledged + failed.count("OutcomeUnknown")


def main(endpoints):
    with kvstore.connect(endpoints, timeout=30) as client, ThreadPoolExecutor(8) as pool:
        load = ClientLoad(client)
        running = [pool.submit(load.run, worker) for worker in load.workers]
        try:
            for _ in sys.stdin:
                load.wait_for_calls()
                print(json.dumps(load.errors), flush=True)
        finally:
            load.stopped.set()
        for worker in running:
            worker.result()
        load.check()


if __name__ == "__main__":
    main(sys.argv[1:])
