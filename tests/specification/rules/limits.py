"""The rules for the limits of docs/reference/limits.md. A request at a limit succeeds, and one beyond it is refused."""

from __future__ import annotations

from typing import Any

import kvstore
from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.state import Refused
from tests.specification.rules.writes import WriteRules

KEY = "limit"
"""A key outside the model. A rule deletes it again."""
TEN_YEARS_S = 315_360_000
SLOW_CASES = ("value size", "appended size", "keys of a transaction", "operations of a batch")


def _puts(count: int) -> list[kvstore.Put]:
    return [kvstore.Put(f"{KEY}/{number}", b"") for number in range(count)]


def _cases(client: Any, beyond: int, namespace: str) -> dict[str, tuple]:
    """Return calls that are just within each limit, or beyond it by this much."""
    used = len(namespace.encode())
    return {
        "key length": (client.put, KEY.ljust(1_022 - used + beyond, "k") + "é", b""),
        "empty key": (client.put, KEY * (not beyond), b""),
        "NUL in a key": (client.put, KEY + "\0" * beyond, b""),
        "value size": (client.put, KEY, bytes((1 << 20) + beyond)),
        "appended size": (client.txn, [kvstore.Put(KEY, bytes(1 << 20)), kvstore.Append(KEY, bytes(beyond))]),
        "shortest TTL": (client.txn, [kvstore.Put(KEY, b"", ttl=0.1 - 0.01 * beyond)]),
        "longest TTL": (client.txn, [kvstore.Put(KEY, b"", ttl=TEN_YEARS_S + beyond)]),
        "keys of a transaction": (client.txn, _puts(100 + beyond)),
        "operations of a batch": (client.batch, [kvstore.Get(KEY)] * (1_000 + beyond)),
        "length of a lock name": (client.lock_info, "n" * (256 - used + beyond)),
        "size of a vote": (client.vote, "limit/vote", "x", "v" * (60_000 + 6_000 * beyond)),
        "empty prefix": (client.delete_prefix, KEY * (not beyond)),
    }


def _invalid_calls(client: Any, key: str) -> list[tuple]:
    """Return calls whose arguments contradict each other or are malformed. The last item of each is its options."""
    return [
        (client.put, key, b"1", {"if_match": "*", "create": True}),
        (client.put, key, b"1", {"consistency": "quick"}),
        (client.put, key, b"1", {"w": 0}),
        (client.put, key, b"1", {"w": 9}),
        (client.put, key, b"1", {"ttl": 0}),
        (client.put, key, b"1", {"ttl": -1}),
        (client.put, key, b"1", {"content_type": "text/plain\r\nX: y"}),
        (client.get, key, {"at_least": "latest"}),
        (client.incr, key, {"min": 2, "max": 1}),
        (client.list, {"snapshot": True, "consistency": "weak"}),
        (client.session, "not a header", {}),
        (client.set_policy, key, {"keep_versions": 0}),
    ]


def _is_unobserved(machine: WriteRules) -> bool:
    """Return True if no policy applies to the key outside the model."""
    return "" not in machine.model.state.policies and machine.store.has_history


class LimitRules(WriteRules):
    @step("Client.put", when=_is_unobserved, weight=0.7)
    def request_at_a_limit(self) -> None:
        names = sorted(_cases(self.client, 0, self.store.namespace))
        for name in self.dice.choice(names), *self.dice.sample([each for each in names if each not in SLOW_CASES], 2):
            self._check_limit(name)

    def _check_limit(self, name: str) -> None:
        namespace = self.store.namespace
        refusal = ["BadRequest", *(["NotAllowed"] if self.caller.token else [])]
        self.compare(
            f"a request beyond the {name}", Refused(*refusal), self.call(*_cases(self.client, 1, namespace)[name])
        )
        with self.as_root() as client:
            self.check(lambda: 0, client.count, KEY)
            if name != "keys of a transaction" or self.dice.chance(0.3):
                result = self.call(*_cases(client, 0, namespace)[name])
                require(not isinstance(result, Exception), f"a request at the {name} was refused", result)
                self.succeed(client.delete_prefix, KEY)

    @step(weight=0.7)
    def call_with_invalid_arguments(self) -> None:
        refusal = Refused("BadRequest", *(["NotAllowed"] if self.caller.token else []))
        for method, *given, options in self.dice.sample(_invalid_calls(self.client, self.key()), 6):
            self.compare(f"{method.__name__} with {options}", refusal, self.call(method, *given, **options))

    @step("Client.lock", weight=0.3)
    def lock_at_a_limit(self) -> None:
        refusal = Refused("BadRequest", *(["NotAllowed"] if self.caller.token else []))
        for options in {"ttl": 0.9}, {"ttl": 3_601}, {"permits": 101}, {"permits": 0}:
            lock = self.call(self.client.lock, "limit/lock", wait=0, **options)
            self.compare("acquire", refusal, lock if isinstance(lock, Exception) else self.call(lock.acquire))
        with self.as_root() as client:
            lock = self.succeed(client.lock, "limit/lock", wait=0, ttl=3_600, permits=100)
            self.succeed(lock.acquire)
            self.succeed(lock.release)
