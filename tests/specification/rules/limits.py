"""The rules for the limits of docs/reference/limits.md. A request at a limit succeeds, and one beyond it is refused."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from math import inf
from typing import Any
from unittest.mock import patch

import kvstore
from kvstore.api import limits
from kvstore.api.rules import size_limits
from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Policy, Refused
from tests.specification.rules.operations import for_client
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


def _needs(steps: list[Operation], sizes: dict[str, int]) -> dict[str, int]:
    """Return the lowest value of each limit that admits a transaction on values of these sizes."""
    read = appended = 0
    for each in steps:
        read += sizes[each.key] * (each.kind in ("get", "getset"))
        if each.writes:
            sizes[each.key] = sizes[each.key] * (each.kind == "append") + len(each.value or b"")
        appended += sizes[each.key] * (each.kind == "append")
    return {
        "OPERATIONS_MAX": len(steps),
        "TRANSACTION_KEYS_MAX": len({each.key for each in steps if each.writes}),
        "BATCH_BYTES_MAX": sum(len(each.value or each.condition or b"") for each in steps),
        "read": read,
        "appended": appended,
    }


@contextmanager
def _lowered(amounts: dict[str, int]) -> Iterator[None]:
    """Lower limits, so that small values reach them. A name in lower case is a total that size_limits.py computes."""
    totals = {name: (amount, "{}") for name, amount in amounts.items() if name.islower()}
    with patch.dict(size_limits._EXCEEDED, totals), ExitStack() as constants:
        for name in amounts.keys() - totals.keys():
            constants.enter_context(patch.object(limits, name, amounts[name]))
        yield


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

    @step(when=lambda self: self.store.has_history, weight=0.7, has_caller=False)
    def several_values_at_size_limit(self) -> None:
        """Values grow and shrink to a policy's limit. Each in turn ends a byte above it, and finally none does."""
        keys, limit, before = self.fill_keys("a/"), self.dice.randint(6, 9), self.model.state.policies.get("a/")
        self.change_policy("a/", replace(before or Policy(), value_bytes_max=limit))
        attempts = [(self.run_transaction, key) for key in keys]
        for run, too_large in (*attempts, (self.run_batch, self.dice.choice(keys)), (self.run_transaction, None)):
            self.settle()
            run([self.resizing(key, limit + (key == too_large)) for key in keys])
        counters = [Operation("put", key, b"0") for key in keys]
        for excess in (1, 0):  # A minus sign counts too.
            self.settle()
            self.run_transaction([*counters, Operation("incr", keys[-1], by=1 - 10 ** (limit - 1) - excess)])
        self.settle()
        if before:
            self.change_policy("a/", before)
        else:
            self.check(lambda: self.model.remove_policy("a/", True), self.client.remove_policy, "a/", accept_loss=True)

    @step(when=lambda self: self.environment.is_virtual, has_caller=False)
    def several_keys_at_request_limits(self) -> None:
        """Each limit is lowered to one less than a request needs, and then all are set to exactly what it needs."""
        keys, is_batch = self.fill_keys("a"), self.dice.chance(0.25)
        if any(self.model.state.size_limit(key) < inf for key in keys):  # A policy would refuse with another limit.
            return
        kinds = ("put", "append", "append", "get", "delete", *(() if is_batch else ("getset", "get")))
        steps = [Operation("append", keys[0], b"12"), Operation("put", keys[1], b"3")]
        for key in self.dice.choices(keys, k=4):
            kind = self.dice.choice(kinds)
            steps.append(Operation(kind, key, None if kind in ("get", "delete") else b"w" * self.dice.randint(1, 20)))
        steps = [Operation("get", keys[1]), *steps, Operation("get", keys[0])]
        if not is_batch:
            steps.insert(0, Operation("compare", keys[-1], condition=self.model.current(keys[-1]).value))
        needed = _needs(steps, {key: self.model.value_size(key) for key in keys})
        if is_batch:  # The limit on a request's values also applies to the response of a batch.
            steps = [each for each in steps if each.kind != "get"]
            needed = {"OPERATIONS_MAX": len(steps), "BATCH_BYTES_MAX": needed["BATCH_BYTES_MAX"]}
        changes = [for_client(each) for each in steps if each.kind != "compare"]
        comparisons = [for_client(each) for each in steps if each.kind == "compare"]
        request = (self.client.batch, changes) if is_batch else (self.client.txn, changes, comparisons)
        for name, amount in needed.items():
            with _lowered({name: amount - 1}):
                self.compare(f"a request beyond {name}", Refused("TooLarge", limit=amount - 1), self.call(*request))
        with _lowered(needed):
            (self.run_batch if is_batch else self.run_transaction)(steps)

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
