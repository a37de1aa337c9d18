"""The basic writes and passing time, which every machine needs to fill its store."""

from typing import Any

from tests.specification.comparison import require
from tests.specification.machine import Machine, step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Policy, Refused
from tests.specification.rules import operations
from tests.specification.rules.operations import CLASSES, arguments, draw_comparison, draw_plain, for_client
from tests.specification.world import KEYS, SHORT_TTL_S

BRIEF_TTL_S = 1.0
DELIVERY_S = 1.0
"""A node applies a weak increment or append within this time, or within five times as long in real time."""


class WriteRules(Machine):
    policies_at_start = (0, 0, 1, 2, 3)

    def begin(self) -> None:
        super().begin()
        self.run_within_step("put_many")
        for _ in range(self.dice.choice(self.policies_at_start) * self.store.has_history):
            self.change_policy(self.dice.prefix(), self.draw_policy())
            self.settle()

    def draw_policy(self) -> Policy:
        keep_for = self.dice.one_of(None, None, None, 4.0) if self.store.version_lag_s < 1 else None
        return Policy(
            self.dice.one_of(20, 20, 20, 3, 2, 1, None, None), keep_for, self.dice.one_of(None, None, 2, 3, 700)
        )

    def change_policy(self, prefix: str, policy: Policy, accept_loss: bool = True) -> None:
        arguments = vars(policy) | {"accept_loss": accept_loss}
        self.check(
            lambda: self.model.set_policy(prefix, policy, accept_loss), self.client.set_policy, prefix, **arguments
        )

    def operation(self, *kinds: str, key: str | None = None) -> Operation:
        return operations.draw(self.dice, self.model, self.dice.choice(kinds), key or self.key())

    def plain_operation(self, *kinds: str, key: str | None = None) -> Operation:
        return draw_plain(self.dice, self.model, self.dice.choice(kinds), key or self.key())

    def level_options(self, level: str, quorum: str) -> dict[str, Any]:
        count = self.store.weak_quorum
        return {"consistency": level} | ({quorum: count} if count and level != "strong" else {})

    def run_alone(self, operation: Operation, client: Any = None, level: str | None = None) -> Any:
        """Run an operation through the client method of the same name."""
        expected = self.predict(lambda: self.model.transact([operation], level or "strong")[0])
        options = self.level_options(level, "w" if operation.writes else "r") if level else {}
        if operation.kind in ("incr", "append", "patch"):
            options.pop("w", None)
        method = getattr(client or self.client, operation.kind)
        actual = self.call(method, **operations.in_other_types(self.dice, arguments(operation)), **options)
        if operation.kind == "touch" and actual is False:  # Outside a transaction, a missing key is no error.
            is_expected = isinstance(expected, Refused) and "NotFound" in expected.args
            require(is_expected, "touch did not find the key", expected)
        else:
            self.compare(operation.kind, expected, actual)
        if level and self.store.is_cluster and getattr(actual, "receipt", None) and not isinstance(actual, Exception):
            self.compare("receipt", {"level": level, "n": self.store.replicas}, actual.receipt)
        return actual

    def run_transaction(self, steps: list[Operation], client: Any = None) -> None:
        changes = [for_client(each) for each in steps if each.kind != "compare"]
        comparisons = [for_client(each) for each in steps if each.kind == "compare"]
        self.check(lambda: self.model.transact(steps), (client or self.client).txn, changes, comparisons)

    def draw_transaction(self) -> list[Operation]:
        """Return comparisons and then operations, several of which are likely to have the same key."""
        keys = [self.key() for _ in range(3)]
        comparisons = [draw_comparison(self.dice, self.model, key) for key in self.dice.some(keys, 0, 2)]
        draw = self.dice.one_of(self.plain_operation, self.plain_operation, self.operation)
        kinds = (*CLASSES, "put", "get")
        changes = [draw(*kinds, key=self.dice.choice(keys)) for _ in range(self.dice.randint(1, 4))]
        return comparisons + changes

    def fill_keys(self, prefix: str) -> list[str]:
        """Try to give several keys under a prefix values of different sizes, and return those keys."""
        keys = self.dice.some([key for key in KEYS if key.startswith(prefix)], 2, 4)
        for key in keys:
            self.run_alone(Operation("put", key, b"v" * self.dice.randint(4, 12)))
            self.settle()
        return keys

    def resizing(self, key: str, size: int | None, *kinds: str) -> Operation:
        """Return an operation that leaves a value of this size, or none. `kinds` adds ways besides put and append."""
        if size is None:
            return Operation("delete", key)
        added = size - self.model.value_size(key)
        kind = self.dice.one_of("put", *kinds, *["append"] * (added > 0))
        return Operation(kind, key, b"w" * (added if kind == "append" else size))

    def run_batch(self, steps: list[Operation]) -> None:
        self.check(lambda: self.model.batch(steps), self.client.batch, [*map(for_client, steps)])

    def wait_for_delivery(self) -> None:
        if self.store.is_cluster:
            self.settle(DELIVERY_S if self.environment.is_virtual else 5 * DELIVERY_S)

    @step("Client.put", weight=4)
    def put(self) -> None:
        self.run_alone(self.plain_operation("put"))

    @step("Client.delete", weight=1.5)
    def delete(self) -> None:
        self.run_alone(Operation("delete", self.key()))

    @step("Client.incr", "Client.append", "Client.touch", "Client.getset", weight=3)
    def atomic_operation(self) -> None:
        self.run_alone(self.operation("incr", "append", "touch", "getset"))

    @step("Client.txn", weight=3)
    def transaction(self) -> None:
        self.run_transaction(self.draw_transaction())

    @step("Client.put_many")
    def put_many(self) -> None:
        """Only the last key may be refused, because the keys after a failure may or may not be written."""
        content_type, ttl, values, results = self.dice.content_type(), self.dice.ttl(), {}, []
        for key in self.dice.some(KEYS, 2, len(KEYS)):
            values[key] = self.dice.value()
            results += self.model.batch([Operation("put", key, values[key], content_type, ttl)])
            if isinstance(results[-1], Refused):
                break
        expected = None
        if isinstance(results[-1], Refused):
            expected = results[-1] if len(results) == 1 else Refused("OutcomeUnknown")
        self.check(lambda: expected, self.client.put_many, values, ttl=ttl, content_type=content_type)

    @step("Client.delete_prefix", weight=0.5)
    def delete_prefix(self) -> None:
        prefix, progress = self.dice.prefix(), [0]
        options = {"all": not prefix} | self.dice.options(progress=(None, progress.append))
        if not prefix and self.dice.chance(0.3):
            self.compare(
                "deleting all keys by accident", Refused("BadRequest"), self.call(self.client.delete_prefix, "")
            )
        count = self.check(lambda: self.model.delete_prefix(prefix), self.client.delete_prefix, prefix, **options)
        if "progress" in options and not isinstance(count, Exception):
            self.compare("the progress of a prefix delete", sorted([*progress[:-1], count]), progress)

    @step(when=lambda self: self.environment.is_virtual, weight=1.5, has_caller=False)
    def expire_a_value(self) -> None:
        """Let a value expire, and aim the next few steps at its key."""
        key = self.key()
        self.run_alone(Operation("put", key, self.dice.value(), self.dice.content_type(), BRIEF_TTL_S))
        self.settle(BRIEF_TTL_S)
        self.next_keys = [key] * self.dice.randint(1, 3)

    @step(has_caller=False)
    def wait(self) -> None:
        """Wait for a while, often until just after the next expiry."""
        left = [time - self.model.now for time in self.model.deadlines() if time > self.model.now]
        seconds = self.dice.one_of(min(left, default=1.0), min(left, default=1.0), SHORT_TTL_S + 2, 1.5, 120.0)
        self.settle(seconds if seconds <= self.store.wait_s_max and self.dice.has_short_ttls else 0.05)
