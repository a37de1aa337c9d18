"""The rules for quotas. The limits lie close to the usage, so that every kind of write meets them."""

from __future__ import annotations

import re

from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Policy
from tests.specification.rules.history import has_history
from tests.specification.rules.operations import for_client
from tests.specification.rules.writes import DELIVERY_S, WriteRules
from tests.specification.stores.sizes import set_constant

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
        setting = {f"{unit}_max": limit}
        self.check(lambda: self.model.set_quota(prefix, unit, limit), self.client.update_policy, prefix, **setting)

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
        batch = [Operation("put", self.key(), self.dice.value())]
        self.check(lambda: self.model.batch(batch), self.client.batch, [*map(for_client, batch)])
