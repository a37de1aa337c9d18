"""Combines the rules into machines, and runs them.

Hypothesis turns a random part of a machine's rules off in each example, which is called swarm testing. The machines
with fewer rules reach deeper states of one area.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.specification.comparison import Mismatch
from tests.specification.machine import Machine, Step
from tests.specification.rules.history import HistoryRules
from tests.specification.rules.keys import KeyRules
from tests.specification.rules.locks import LockRules
from tests.specification.rules.registrations import RegistrationRules
from tests.specification.rules.tokens import TokenRules
from tests.specification.rules.tools import ToolRules
from tests.specification.rules.watches import WatchRules
from tests.specification.rules.writes import WriteRules
from tests.specification.stores.targets import TARGETS

AREAS = {
    "history": (HistoryRules, RegistrationRules),
    "keys": (KeyRules, WatchRules),
    "locks": (LockRules,),
    "tokens": (TokenRules,),
    "tools": (WriteRules, WatchRules, ToolRules),
    "backups": (HistoryRules, ToolRules),
    "everything": (HistoryRules, KeyRules, LockRules, WatchRules, TokenRules, RegistrationRules, ToolRules),
}


def machine_class(
    area: str, store: str, on_failure: Callable[[Mismatch, list[Step]], None] | None = None
) -> type[Machine]:
    attributes = {"target_class": TARGETS[store], "seen": Counter(), "on_failure": on_failure}
    return type(f"{area.title()}On{store.title()}", AREAS[area], attributes)


def explore(machine: type[Machine], seed_number: int, examples: int, steps: int = 40) -> None:
    options = settings(
        max_examples=examples,
        stateful_step_count=steps,
        deadline=None,
        database=None,
        derandomize=False,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(seed(seed_number)(lambda: machine()), settings=options)  # noqa: PLW0108
