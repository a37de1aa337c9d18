"""The basic writes and passing time, which every machine needs to fill its store."""

from __future__ import annotations

import asyncio
from typing import Any

from hypothesis import strategies as st

from tests.specification.comparison import require
from tests.specification.machine import KEYS, Machine, keys, prefixes, step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Refused
from tests.specification.rules import operations
from tests.specification.rules.operations import arguments, drawn, for_client, ttls, values


class WriteRules(Machine):
    def __init__(self) -> None:
        super().__init__()
        self.fences: list[tuple[str, int]] = []
        """All fencing tokens that a lock has ever had."""

    def resolve(self, fields: dict[str, Any]) -> Operation:
        return operations.resolve(fields, self.model, self.fences)

    def level_options(self, level: str, quorum: str) -> dict[str, Any]:
        count = self.store.weak_quorum
        return {"consistency": level} | ({quorum: count} if count and level != "strong" else {})

    def run_alone(self, operation: Operation, client: Any = None, level: str | None = None) -> Any:
        """Run an operation through the client method of the same name."""

        def predict() -> Any:
            return self.model.transact([operation], level or "strong")[0]

        expected = self.predict(predict)
        options = self.level_options(level, "w" if operation.writes else "r") if level else {}
        actual = self.call(getattr(client or self.client, operation.kind), **arguments(operation), **options)
        if operation.kind == "touch" and actual is False:  # Outside a transaction, a missing key is no error.
            is_expected = isinstance(expected, Refused) and "NotFound" in expected.args
            require(is_expected, "touch did not find the key", expected)
        else:
            self.compare(operation.kind, expected, actual)
        return actual

    def run_transaction(self, steps: list[Operation], client: Any = None) -> None:
        changes = [for_client(each) for each in steps if each.kind != "compare"]
        comparisons = [for_client(each) for each in steps if each.kind == "compare"]
        self.check(lambda: self.model.transact(steps), (client or self.client).txn, changes, comparisons)

    @step("Client.put", key=keys, value=values, ttl=ttls)
    def put(self, key: str, value: bytes | str, ttl: float | None) -> None:
        self.run_alone(self.resolve({"kind": "put", "key": key, "value": value, "ttl": ttl}))

    @step("Client.delete", key=keys)
    def delete(self, key: str) -> None:
        self.run_alone(Operation("delete", key))

    @step(
        "Client.incr",
        "Client.append",
        "Client.touch",
        "Client.getset",
        fields=drawn("incr", "append", "touch", "getset"),
    )
    def atomic_operation(self, fields: dict[str, Any]) -> None:
        self.run_alone(self.resolve(fields))

    @step(
        "Client.txn",
        comparisons=st.lists(drawn("compare"), max_size=1),
        changes=st.lists(drawn(*operations.CLASSES, without=("condition",)), min_size=1, max_size=3),
    )
    def transaction(self, comparisons: list[dict], changes: list[dict]) -> None:
        self.run_transaction([self.resolve(fields) for fields in comparisons + changes])

    @step(
        when=lambda self: all(self.model.state.size_limit(key) > 2 for key in KEYS),
        shared=keys,
        others=st.lists(st.tuples(keys, st.sampled_from([0, 0.001, 0.003])), min_size=2, max_size=4),
    )
    def concurrent_transactions(self, shared: str, others: list[tuple[str, float]]) -> None:
        """All transactions write one key, whose versions reveal the order in which they took effect."""

        async def run(number: int, other: str, delay_s: float) -> tuple[Any, list[Operation]]:
            puts = [Operation("put", key, b"%d" % number) for key in dict.fromkeys((shared, other))]
            await asyncio.sleep(delay_s)
            return await self.client.txn([*map(for_client, puts)]), puts

        async def run_all() -> list[Any]:
            return await asyncio.gather(*(run(number, *other) for number, other in enumerate(others)))

        for results, puts in sorted(self.environment.run(run_all()), key=lambda done: done[0][0].version):
            self.compare("concurrent txn", self.model.transact(puts), results)

    @step("Client.delete_prefix", prefix=prefixes)
    def delete_prefix(self, prefix: str) -> None:
        self.check(lambda: self.model.delete_prefix(prefix), self.client.delete_prefix, prefix, all=not prefix)

    @step(seconds=st.sampled_from([1.5, 5.0, 120.0]))
    def wait(self, seconds: float) -> None:
        self.settle(seconds if seconds <= self.store.wait_s_max else 2.5)
