"""The users. Each request is named with its level, so that a report splits by consistency."""

from __future__ import annotations

import itertools
import json
import random
from collections.abc import Mapping

import gevent
from locust import FastHttpUser, between, task

from loadtests.answers import CONFLICTS, RETRY_LATER, Answer, failure_name, level_asked, lower_level
from loadtests.load_test import LoadTest
from loadtests.requests import MIXES

CONNECT_TIMEOUT_S = 2.0
ANSWER_TIMEOUT_S = 15.0
"""Longer than a node tries (5 s unless asked for more): its own answer says more than silence."""
BACK_OFF_S_MAX = 5.0
LISTED = 20
TTL_S, WAIT_S = 5, 2
"""A lock's lease, and how long a user stands in line for it."""
WORK_S_MAX = 0.1
"""How long a holder works, at most."""
RENEW_SHARE = 0.3
JSON = {"Content-Type": "application/json"}

_numbers = itertools.count(random.SystemRandom().randrange(1000))  # workers begin at different nodes


class KvUser(FastHttpUser):
    """A user of a kvstore cluster."""

    abstract = True
    insecure = False
    connection_timeout = CONNECT_TIMEOUT_S
    network_timeout = ANSWER_TIMEOUT_S
    wait_time = between(0.02, 0.2)

    def __init__(self, environment) -> None:
        self.load_test = LoadTest.of(environment)
        self.number = next(_numbers)
        self.host = self.load_test.nodes.own(self.number)
        self.ssl_context_factory = lambda **_: self.load_test.credentials.context()
        super().__init__(environment)
        self.dice = random.Random()

    def a_name(self, kind: str, count: int) -> str:
        """Of one of the run's keys or locks of a kind, each as likely as the others."""
        return f"{self.load_test.prefix}{kind}/{self.dice.randrange(count)}"

    def ask(
        self,
        name: str,
        target: str,
        *,
        data: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        fine: tuple[int, ...] = (200,),
        waits: bool = False,
    ) -> Answer:
        """Asks once. Conflicts get a row of their own and are no failures; a lower level than asked for is one.

        name: as requests.py has it: METHOD ROUTE [LEVEL]. target: path and query. waits: for a lock that others hold.
        """
        method, _, shown = name.partition(" ")
        told = {**self.load_test.credentials.headers(), **(headers or {})}
        node = self.load_test.nodes.best(self.number, method, target, told, waits)
        with self.client.request(
            method, node + target, name=shown, data=data, headers=told, catch_response=True
        ) as response:
            answer = Answer(
                response.status_code or 0,
                {key.lower(): value for key, value in (response.headers or {}).items()},
                response.content or b"",
                getattr(response, "error", None) or response.request_meta["exception"],
            )
            if answer.status in CONFLICTS:
                response.request_meta["name"] = f"{shown}: {answer.status}"
                response.success()
            elif answer.status not in fine:
                response.failure(failure_name(answer, method))
            elif "/v1/kv" in name and (wrong := lower_level(answer, level_asked(name))):
                response.failure(wrong)
            else:
                response.success()
        if answer.status == 0 or answer.status in RETRY_LATER:
            self.load_test.nodes.failed(node)
            gevent.sleep(min(answer.retry_after_s, BACK_OFF_S_MAX))
        return answer

    def ask_for_key(self, name: str, key: str, **more) -> Answer:
        """The same of a key. That nothing is there to be read is no failure."""
        fine = (200, 404) if name.startswith("GET") else (200,)
        return self.ask(name, f"/v1/kv/{key}?consistency={level_asked(name)}", fine=fine, **more)


class MixUser(KvUser):
    """Draws each request from a mix."""

    abstract = True

    @task
    def draw(self) -> None:
        """One request, on keys that no other kind of users has."""
        kind, keys = type(self).__name__, self.load_test.options.keys
        (name,) = self.dice.choices(list(MIXES[kind]), list(MIXES[kind].values()))
        if "?prefix" in name:
            target = f"/v1/kv?prefix={self.load_test.prefix}{kind}/&limit={LISTED}&consistency={level_asked(name)}"
            self.ask(name, target)
        else:
            self.ask_for_key(name, self.a_name(kind, keys), data=self.load_test.value if "PUT" in name else None)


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
        counter = self.a_name("counter", self.load_test.options.counters)
        before = self.ask_for_key("GET /v1/kv [strong]", counter)
        if before.status not in (200, 404):
            return
        value = int(before.body) if before.status == 200 else 0
        match = {"If-Match": f'"{before.version}"'} if before.status == 200 else {"If-None-Match": "*"}
        self.ask_for_key("PUT /v1/kv [strong] if-match", counter, data=str(value + 1).encode(), headers=match)


class LockUser(KvUser):
    """Waits for one of a few locks, writes under its fence, sometimes renews it, and releases it."""

    weight = 2

    @task
    def critical_section(self) -> None:
        """The whole of it. That others hold the lock (409) is no failure; nor is a lease that was lost (410)."""
        lock = self.a_name("lock", self.load_test.options.locks)
        path = f"/v1/locks/{lock}"
        wish = json.dumps({"owner": f"user-{self.number}", "ttl": f"{TTL_S}s", "wait": f"{WAIT_S}s"}).encode()
        answer = self.ask("POST /v1/locks [strong]", path, data=wish, headers=JSON, fine=(201,), waits=True)
        if answer.status != 201:
            return
        grant = json.loads(answer.body)
        fence = {"KV-Fence": f"{lock.replace('/', '%2F')}={grant['fence']}"}
        self.ask_for_key("PUT /v1/kv [strong] fence", f"{lock}.guarded", data=b"%d" % grant["fence"], headers=fence)
        gevent.sleep(self.dice.uniform(0, WORK_S_MAX))
        if self.dice.random() < RENEW_SHARE:
            body = json.dumps({"token": grant["token"]}).encode()
            self.ask("PUT /v1/locks [strong]", path, data=body, headers=JSON, fine=(200, 410))
        token = {"KV-Lock-Token": grant["token"]}
        self.ask("DELETE /v1/locks [strong]", path, headers=token, fine=(200, 410))
