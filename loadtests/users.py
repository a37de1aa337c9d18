"""The users. Each request is named with its level, so that a report splits by consistency."""

from __future__ import annotations

import itertools
import random

import gevent
from locust import FastHttpUser, between, task

from kvstore.values import Fence, Put
from loadtests.load_test import LoadTest
from loadtests.request_names import MIXES
from loadtests.transports import ClientTransport, HttpTransport, UserTransport

CONNECT_TIMEOUT_S = 2.0
RESPONSE_TIMEOUT_S = 15.0
"""Longer than a node tries (5 s unless asked for more): its own answer says more than silence."""
LIST_LIMIT = 20
TTL_S = 5
WAIT_S = 2
"""A lock's lease, and how long a user stands in line for it."""
WORK_S_MAX = 0.1
"""How long a holder works, at most."""
RENEW_PROBABILITY = 0.3

_numbers = itertools.count(random.SystemRandom().randrange(1000))  # workers begin at different nodes


class KvUser(FastHttpUser):
    """A user of a cluster, an engine or a file."""

    abstract = True
    insecure = False
    connection_timeout = CONNECT_TIMEOUT_S
    network_timeout = RESPONSE_TIMEOUT_S
    wait_time = between(0.02, 0.2)

    def __init__(self, environment) -> None:
        self.load_test = LoadTest.for_environment(environment)
        self.number = next(_numbers)
        self.host = self.load_test.nodes.default_node(self.number)
        self.ssl_context_factory = lambda **_: self.load_test.credentials.context()
        super().__init__(environment)
        self.rng = random.Random()
        share = self.load_test.options.client_share
        uses_client = int((self.number + 1) * share) > int(self.number * share)  # Spread evenly over the users.
        self.transport: UserTransport = (
            HttpTransport(self.load_test, self.number, self.client)
            if self.load_test.targets_cluster and not uses_client
            else ClientTransport(self.load_test, self.number)
        )

    def on_stop(self) -> None:
        """Its connections end with it."""
        self.transport.close()

    def random_name(self, kind: str, count: int) -> str:
        """Of one of the run's keys or locks of a kind, each as likely as the others."""
        return f"{self.load_test.prefix}{kind}/{self.rng.randrange(count)}"


class MixUser(KvUser):
    """Draws each request from a mix."""

    abstract = True

    @task
    def send_request(self) -> None:
        """One request, on keys that no other kind of users has."""
        kind = type(self).__name__
        keys = self.load_test.options.keys
        (name,) = self.rng.choices(list(MIXES[kind]), list(MIXES[kind].values()))
        if "?prefix" in name:
            self.transport.list(name, f"{self.load_test.prefix}{kind}/", LIST_LIMIT)
        elif name.startswith("GET"):
            self.transport.get(name, self.random_name(kind, keys))
        elif name.startswith("PUT"):
            self.transport.put(name, Put(self.random_name(kind, keys), self.load_test.value))
        else:
            self.transport.delete(name, self.random_name(kind, keys))


class ReadMostlyUser(MixUser):
    """A web application's cache or configuration: many readers, few writers, on keys that nobody deletes."""

    weight = 5


class WriteHeavyUser(MixUser):
    """Sessions, events, measurements: what is written is seldom read."""

    weight = 3


class HotKeyUser(KvUser):
    """Many add one to the same few counters, by compare-and-set. To lose is no failure."""

    weight = 2

    @task
    def increment(self) -> None:
        """Writes one more under the version that it read; a 412 is another's win."""
        counter = self.random_name("counter", self.load_test.options.counters)
        if before := self.transport.get("GET /v1/kv [strong]", counter):
            value, version = before
            self.transport.put(
                "PUT /v1/kv [strong] if-match", Put(counter, b"%d" % (int(value or 0) + 1), if_match=version)
            )


class LockUser(KvUser):
    """Waits for one of a few locks, writes under its fence, sometimes renews it, and releases it."""

    weight = 2

    @task
    def critical_section(self) -> None:
        """The whole of it. That others hold the lock (409) is no failure; nor is a lease that was lost (410)."""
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
