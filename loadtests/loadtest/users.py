"""The simulated Locust users. Request names include the consistency level, so the report shows each level apart."""

import itertools
import random

import gevent
from locust import User, between, task
from locust.env import Environment

from kvstore.loadtest.load_test import LoadTest
from kvstore.loadtest.request_names import MIXES
from kvstore.loadtest.transports import ClientTransport, HttpTransport, UserTransport
from kvstore.values import Fence, Put

LIST_LIMIT = 20
TTL_S = 5
"""The duration of a lock's lease."""
WAIT_S = 2
"""How long a user waits in the queue for a lock."""
WORK_S_MAX = 0.1
"""The maximum time for which a user simulates work while it holds a lock."""
RENEW_PROBABILITY = 0.3

_numbers = itertools.count(random.SystemRandom().randrange(1000))  # Each worker starts at a different node.


class KvUser(User):
    """The base class of the simulated users. The target can be a cluster, an engine or a file."""

    abstract = True
    wait_time = between(0.02, 0.2)

    def __init__(self, environment: Environment) -> None:
        self.load_test = LoadTest.for_environment(environment)
        self.number = next(_numbers)
        super().__init__(environment)
        self.rng = random.Random()
        share = self.load_test.options.client_share
        uses_client = int((self.number + 1) * share) > int(self.number * share)  # Spread evenly over the users.
        self.transport: UserTransport = (
            HttpTransport(self.load_test, self.number)
            if self.load_test.targets_cluster and not uses_client
            else ClientTransport(self.load_test, self.number)
        )

    def stop(self, force: bool = False) -> bool:
        """Start no further task. Locust kills a waiting user a moment later, and would not record a request by then."""
        self.tasks = [lambda _: None]
        return bool(super().stop(force))

    def on_stop(self) -> None:
        """Close the user's connections."""
        self.transport.close()

    def random_name(self, kind: str, count: int) -> str:
        """Return one of `count` key or lock names of the given kind, chosen uniformly at random."""
        return f"{self.load_test.prefix}{kind}/{self.rng.randrange(count)}"


class WorkloadUser(KvUser):
    """Sends the workload that the options of `kvstore loadtest` describe. It runs without the other users."""

    @task
    def send_request(self) -> None:
        """Send exactly one request. The write of a read-modify-write is the next request of this process."""
        chooser = self.load_test.chooser
        operation = chooser.choose()
        if operation.kind == "scan":
            self.transport.scan(operation.name, chooser.folder, operation.key, operation.limit)
        elif operation.kind in ("update", "insert"):
            if self.transport.put(operation.name, Put(operation.key, chooser.value())):
                chooser.acknowledge(operation)
        elif self.transport.get(operation.name, operation.key) is not None:
            chooser.acknowledge(operation)


class MixUser(KvUser):
    """A user that chooses each request at random, with the weights that MIXES gives for its class."""

    abstract = True

    @task
    def send_request(self) -> None:
        """Send one request. Each user class has its own set of keys."""
        kind = type(self).__name__
        (name,) = self.rng.choices(list(MIXES[kind]), list(MIXES[kind].values()))
        folder = f"{self.load_test.loaded_prefix}{kind}/"
        key = f"{folder}{self.rng.randrange(self.load_test.options.keys)}"
        if "?prefix" in name:
            self.transport.list(name, folder, LIST_LIMIT)
        elif name.startswith("GET"):
            self.transport.get(name, key)
        elif name.startswith("PUT"):
            self.transport.put(name, Put(key, self.rng.randbytes(self.load_test.options.value_bytes)))
        else:
            self.transport.delete(name, key)


class ReadMostlyUser(MixUser):
    """Simulates a cache or a configuration store: many reads, few writes and no deletes."""

    weight = 5


class WriteHeavyUser(MixUser):
    """Simulates a store for sessions, events or measurements: many writes and few reads."""

    weight = 3


class HotKeyUser(KvUser):
    """Increments a few shared counters with compare-and-set. A lost race does not count as a failure."""

    weight = 2

    @task
    def increment(self) -> None:
        """Read a counter and write the next value if the version is unchanged. A 412 means that another user won."""
        counter = self.random_name("counter", self.load_test.options.counters)
        if before := self.transport.get("GET /v1/kv [strong]", counter):
            value, version = before
            self.transport.put(
                "PUT /v1/kv [strong] if-match", Put(counter, b"%d" % (int(value or 0) + 1), if_match=version)
            )


class LockUser(KvUser):
    """Waits for one of a few locks, writes with its fencing token, sometimes renews it, and releases it."""

    weight = 2

    @task
    def critical_section(self) -> None:
        """Acquire, use and release a lock. A held lock (409) or a lost lease (410) does not count as a failure."""
        lock = self.random_name("lock", self.load_test.options.locks)
        lease = self.transport.acquire("POST /v1/locks [strong]", lock, f"user-{self.number}", TTL_S, WAIT_S)
        if lease is None:
            return
        fence = Fence(lock, lease.fence)
        self.transport.put("PUT /v1/kv [strong] fence", Put(f"{lock}.guarded", b"%d" % lease.fence, fence=fence))
        gevent.sleep(self.rng.uniform(0, WORK_S_MAX))
        if self.rng.random() < RENEW_PROBABILITY:
            self.transport.renew("PUT /v1/locks [strong]", lease)
        self.transport.release("DELETE /v1/locks [strong]", lease)


BUILT_IN = (HotKeyUser, LockUser, ReadMostlyUser, WorkloadUser, WriteHeavyUser)
