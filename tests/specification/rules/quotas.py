"""The rules for quotas. The limits lie close to the usage, so that every kind of write meets them."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Policy, Refused
from tests.specification.rules.history import has_history
from tests.specification.rules.operations import for_client
from tests.specification.rules.writes import BRIEF_TTL_S, DELIVERY_S, WriteRules
from tests.specification.stores.sizes import set_constant
from tests.specification.world import SHARED_PREFIXES

FREED_AFTER_S = 1.0
"""A cluster frees the space of an expired value within this time."""


class QuotaRules(WriteRules):
    policies_at_start = (0, 1)

    def begin(self) -> None:
        super().begin()
        # A quota counts the entries of a history page as equally large. With one entry each, that count is exact.
        set_constant(self.environment.replace, "cluster.model.history", "PAGE_ENTRIES_MAX", 1)
        self.model.namespace = self.store.namespace
        if self.store.has_history:
            self.run_within_step("set_quota")

    def draw_policy(self) -> Policy:
        return Policy(self.dice.one_of(1, 2, 4))

    def settle(self, wait_s: float = 0.0, *, quiet_s: float = 0.0) -> None:
        deadlines = self.deadlines()
        super().settle(wait_s, quiet_s=quiet_s)
        while any(0 <= self.model.now - deadline < FREED_AFTER_S for deadline in deadlines):
            super().settle(FREED_AFTER_S, quiet_s=quiet_s)

    @step("Client.update_policy", when=has_history, weight=2)
    def set_quota(self) -> None:
        prefix, unit = self.dice.prefix(), self.dice.one_of("keys", "bytes")
        room = self.dice.one_of(-1, 0, 0, 1) if unit == "keys" else self.dice.one_of(-5, 0, 1, 8, 30, 1_500)
        limit = max(1, self.model.quota_usage(prefix, unit) + room)
        if len(self.model.quotas) > 2:
            (prefix, unit), limit = self.dice.choice([*self.model.quotas]), None
        self._limit(prefix, unit, limit)

    def _limit(self, prefix: str, unit: str, limit: int | None) -> None:
        setting = {f"{unit}_max": limit}
        self.check(lambda: self.model.set_quota(prefix, unit, limit), self.client.update_policy, prefix, **setting)

    @contextmanager
    def _only_quota(self, prefix: str, unit: str, room: int) -> Iterator[None]:
        """Replace all quotas by one with this much room, and afterwards draw another one."""
        for other in sorted(self.model.quotas.keys() - {(prefix, unit)}):
            self._limit(*other, None)
        self._limit(prefix, unit, max(1, self.model.quota_usage(prefix, unit) + room))
        self.settle()
        yield
        self.settle()
        self.run_within_step("set_quota")

    def _draw_sizes(self, prefix: str, unit: str, changes: tuple[int | None, ...]) -> dict[str, int | None]:
        """Return new sizes for several keys. Two of them grow, and each other one gets one of these changes."""
        keys = self.fill_keys(prefix)
        for key in keys[: 2 if unit == "keys" else self.dice.randint(0, 1)]:
            self.run_alone(Operation("delete", key))
            self.settle()
        self.settle(FREED_AFTER_S, quiet_s=2 * FREED_AFTER_S)
        drawn = [self.dice.randint(1, 9), self.dice.randint(1, 9), *(self.dice.choice(changes) for _ in keys[2:])]
        sizes = [
            (key, None if change is None else max(0, self.model.value_size(key) + change))
            for key, change in zip(keys, drawn, strict=True)
        ]
        return dict(self.dice.sample(sizes, len(sizes)))

    @step(when=has_history, weight=1.5, has_caller=False)
    def transaction_at_quota(self) -> None:
        """The growth of all keys, less the space that others free, is refused by one unit and then just fits."""
        prefix, unit = self.dice.choice(SHARED_PREFIXES), self.dice.one_of("keys", "bytes")
        sizes = self._draw_sizes(prefix, unit, (3, 0, -2, None))
        steps = [self.resizing(key, size, "getset") for key, size in sizes.items()]
        growth = sum(self.model.growth_to(key, size, unit) for key, size in sizes.items())
        with self._only_quota(prefix, unit, growth - 1):
            self.run_transaction(steps)
            self._limit(prefix, unit, self.model.quotas[prefix, unit] + 1)
            self.settle()
            self.run_transaction(steps)

    @step(when=has_history, weight=0.7, has_caller=False)
    def batch_at_quota(self) -> None:
        """The writes take the room in any order. Those that succeed fit together, and no other one fits after them."""
        prefix, unit = self.dice.choice(SHARED_PREFIXES), self.dice.one_of("keys", "bytes")
        sizes = self._draw_sizes(prefix, unit, (3, 0))
        growths = {key: self.model.growth_to(key, size, unit) for key, size in sizes.items()}
        steps = [self.resizing(key, size) for key, size in sizes.items() if growths[key] >= 0]
        room = sum(growths[each.key] for each in steps) - self.dice.one_of(0, 1)
        with self._only_quota(prefix, unit, room):
            results = zip(steps, self.succeed(self.client.batch, [*map(for_client, steps)]), strict=True)
            for operation, result in sorted(results, key=lambda pair: isinstance(pair[1], Exception)):
                (expected,) = self.model.batch([operation])
                expected = Refused(*expected.args) if isinstance(expected, Refused) else expected
                self.compare("a write of a batch at a quota", expected, result)

    @step(when=has_history, weight=1.5, has_caller=False)
    def list_quotas(self) -> None:
        prefixes = sorted({*self.model.state.policies, *(prefix for prefix, _ in self.model.quotas)})
        self.check(lambda: [*map(self.model.described_quota, prefixes)], self.client.policies)
        if self.store.address.startswith("file:") and not self.store.namespace:
            self._check_status()

    def _check_status(self) -> None:
        """In a cluster, the list also depends on which node has refused a write, which the model does not know."""
        expected = sorted(
            ("full" if used >= limit else "nearly full", repr(prefix), unit)
            for (prefix, unit), limit in self.model.quotas.items()
            if 5 * (used := self.model.quota_usage(prefix, unit)) >= 4 * limit
        )
        errors = self.command("status", code=2).errors
        shown = re.findall(r"Quota ([a-z ]+): the prefix (.*) uses \S+ of \S+ (\w+)", errors)
        self.compare("the quotas in `kvstore status`", expected, sorted(shown))

    @step(when=lambda self: has_history(self) and self.environment.is_virtual, weight=0.7, has_caller=False)
    def expire_under_quota(self) -> None:
        """A value that has expired takes no room, and a prefix delete does not count it."""
        key = self.key()
        with self._only_quota(key, "keys", 1):
            self.run_alone(Operation("put", key, b"1", ttl=BRIEF_TTL_S))
            self.settle(BRIEF_TTL_S)
            self.run_within_step("list_quotas")
            self.check(lambda: self.model.delete_prefix(key), self.client.delete_prefix, key)
            self._limit(key, "keys", None)

    @step(when=has_history, weight=0.5, has_caller=False)
    def erase_under_quota(self) -> None:
        key = self.key()
        self.check(lambda: self.model.erase_history(key), self.client.erase_history, key)

    @step(when=has_history, has_caller=False)
    def renew_under_quota(self) -> None:
        """A renewed value counts only once in its history."""
        limited = tuple(prefix for prefix, _ in self.model.quotas)
        keys = [key for key in self.model.live_keys() if key.startswith(limited)]
        if recorded := [*filter(self.model.state.history_policy, keys)]:
            self.run_alone(self.plain_operation("touch", key=self.dice.choice(recorded)))
            self.run_within_step("list_quotas")

    @step(when=lambda self: not self.store.weak_quorum, weight=2, has_caller=False)
    def weak_write_under_quota(self) -> None:
        self.settle(quiet_s=DELIVERY_S)
        self.run_alone(self.plain_operation("put", "incr", "append"), level=self.dice.one_of("weak", "eventual"))
        self.wait_for_delivery()

    @step("Client.put_many")
    def put_many(self) -> None:
        """The writes of a batch take the remaining room in any order, so only one of them may be under a quota."""
        if not self.model.quotas:
            super().put_many()
            return
        self.run_batch([Operation("put", self.key(), self.dice.value())])
