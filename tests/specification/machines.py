"""Combines the rules into machines, and runs them.

Hypothesis turns a random part of a machine's rules off in each example, which is called swarm testing. The machines
with fewer rules reach deeper states of one area.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable
from typing import Any

from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import run_state_machine_as_test

from tests.specification.comparison import Mismatch
from tests.specification.machine import Machine, Step, first_policies
from tests.specification.rules.history import HistoryRules
from tests.specification.rules.keys import KeyRules
from tests.specification.rules.locks import LockRules
from tests.specification.rules.registrations import RegistrationRules
from tests.specification.rules.tokens import TokenRules
from tests.specification.rules.tools import ToolRules
from tests.specification.rules.watches import WatchRules
from tests.specification.stores.targets import TARGETS

STEPS = 40
TOUR_PASSES = 2
AREAS = {
    "history": (HistoryRules, RegistrationRules),
    "keys": (KeyRules, WatchRules),
    "locks": (LockRules,),
    "tokens": (TokenRules,),
    "tools": (WatchRules, ToolRules),
    "backups": (HistoryRules, ToolRules),
    "everything": (HistoryRules, KeyRules, LockRules, WatchRules, TokenRules, RegistrationRules, ToolRules),
}


def machine_class(
    area: str, store: str, on_failure: Callable[[Mismatch, list[Step]], None] | None = None
) -> type[Machine]:
    attributes = {"target_class": TARGETS[store], "seen": Counter(), "on_failure": on_failure}
    return type(f"{area.title()}On{store.title()}", AREAS[area], attributes)


def rules_of(machine: type[Machine]) -> dict[str, Any]:
    return {name: rule for name, rule in inspect.getmembers(machine) if hasattr(rule, "strategies")}


def swarm(machine: type[Machine], seed_number: int, examples: int) -> None:
    """Let Hypothesis choose the steps."""
    run_state_machine_as_test(seed(seed_number)(lambda: machine()), settings=_settings(examples))  # noqa: PLW0108


def tour(machine: type[Machine], seed_number: int, examples: int) -> None:
    """Run all rules in a random order, several times in each example. This reaches the rules that a swarm misses."""
    rules = rules_of(machine)

    @seed(seed_number)
    @_settings(examples)
    @given(st.data())
    def run(data: st.DataObject) -> None:
        running = machine()
        try:
            running.begin(first_policies=data.draw(first_policies))
            for _ in range(TOUR_PASSES):
                for name in data.draw(st.permutations(list(rules))):
                    getattr(running, name)(**data.draw(st.fixed_dictionaries(rules[name].strategies)))
        finally:
            running.teardown()

    run()


def _settings(examples: int) -> settings:
    return settings(
        max_examples=examples,
        stateful_step_count=STEPS,
        deadline=None,
        database=None,
        derandomize=False,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
