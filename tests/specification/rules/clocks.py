"""The rules in which all clocks jump, and are corrected."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from kvstore import Put
from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.rules.forgetting import PAUSE_S
from tests.specification.rules.watches import WatchRules, open_watchers
from tests.specification.world import KEYS

JUMPS_S = (150.0, 3_600.0)
TTL_S = 100.0
"""This is longer than the period for which a watch keeps expiry times in memory."""


class ClockRules(WatchRules):
    @step(when=lambda self: self.environment.is_virtual and open_watchers(self), weight=3, has_caller=False)
    def jump_over_an_expiry(self) -> None:
        watcher = self.dice.choice(open_watchers(self))
        key = self.dice.choice([*filter(watcher.subscription.covers, KEYS)] or KEYS)
        self.run_alone(Operation("put", key, b"1", ttl=TTL_S))
        self.settle()
        self._catch_up(watcher)
        self._jump(self.dice.choice(JUMPS_S))
        self.settle()
        self._catch_up(watcher)

    @step(when=lambda self: self.environment.is_virtual, has_caller=False)
    def roll_back_after_a_correction(self) -> None:
        """The model's time cannot go back, so it serves as the wrong time, and the keys are in another store."""
        jump_s = self.dice.choice(JUMPS_S)
        self._jump(-jump_s)
        store = self._target(self.environment)
        client = store.connect(store.token, is_sync=False, node=0)
        self.succeed(client.set_policy, "", keep_versions=self.dice.one_of(3, 20))
        self._write(client, "before", "both", "right")
        self._jump(jump_s)
        self._write(client, "ahead", "both", "ahead")
        self._jump(-jump_s)
        early = self._write(client, "good", "right")
        self._write(client, "good", "both", "partner")
        late = self._write(client, "good", "right")
        self._write(client, "bad", "both")
        self._write(client, "bad", "right")

        expected = {"ahead": "unknown", "both": "unknown", "partner": "unknown", "right": "put"}
        self._check_plan(client, late, expected)
        self._check_plan(client, early, expected | {"partner": "delete"})
        self._jump(jump_s)
        del expected["ahead"]  # Once its time has come, nothing shows that this entry is misdated.
        self._check_plan(client, late, expected)
        store.close()

    def _jump(self, seconds: float) -> None:
        self.environment.move_wall_clock(seconds)
        self.environment.sleep(PAUSE_S)
        self.note_outage()

    def _write(self, client: Any, value: str, *keys: str) -> datetime:
        """Write the keys in one transaction, and return a time between it and the next one."""
        self.succeed(client.txn, [Put(key, value) for key in keys])
        self.environment.sleep(1)
        moment = datetime.fromtimestamp(self.environment.now(), UTC)
        self.environment.sleep(1)
        return moment

    def _check_plan(self, client: Any, to: datetime, expected: dict[str, str]) -> None:
        plan = {each.key: each.action for each in self.succeed(client.plan_rollback, "", to) if each.key in expected}
        require(plan == expected, "a plan trusts the time of a wrong clock", (plan, expected))
