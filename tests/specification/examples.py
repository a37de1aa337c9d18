"""Runs one example, which is a series of steps on a new store, and shrinks the steps that lead to a mismatch."""

import traceback
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from kvstore import KvstoreError
from tests.specification.comparison import Mismatch
from tests.specification.machine import Machine, Step
from tests.specification.machines import machine_class
from tests.specification.model.state import Undecided
from tests.specification.read_back import ReadBack
from tests.specification.stores.targets import TARGETS

FAVOURED_SHARE = 0.12
"""The weight of a favoured rule, relative to that of all rules."""
TRANSCRIPT_LINES = 40


class Example(NamedTuple):
    store: str
    area: str
    seed: int
    favoured: tuple[str, ...] = ()
    """The rules that have been too rare so far."""

    def __str__(self) -> str:
        options = [f"--area {self.area}", f"--example {self.seed}", *(f"--favour {each}" for each in self.favoured)]
        return f"python -m tests.specification {self.store} {' '.join(options)}"


@dataclass
class Outcome:
    example: Example
    steps: list[Step] = field(default_factory=list)
    seen: Counter[str] = field(default_factory=Counter)
    mismatch: Mismatch | None = None
    has_crashed: bool = False
    """True if the mismatch is an exception that is not one of the store's public errors."""
    transcript: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return "\n".join(
            [*self.transcript[-TRANSCRIPT_LINES:], f"MISMATCH: {self.mismatch}", f"Repeat: {self.example}"]
        )


def run(example: Example, steps: list[Step] | None = None) -> Outcome:
    """Run these steps, or else those that the example's seed gives."""
    target = TARGETS[example.store]
    machine = machine_class(example.area, bool(target.namespace))(target, example.seed)
    outcome, read_back = Outcome(example, seen=machine.seen), ReadBack(machine)
    with machine.environment:
        try:
            machine.begin()
            for step in _draw_steps(machine, example) if steps is None else steps:
                outcome.steps.append(step)
                machine.run_step(step)
                read_back.check()
            machine.end()
        except Undecided:
            outcome.seen["undecided examples"] += 1
        except Mismatch as mismatch:
            outcome.mismatch = mismatch if machine.can_judge else None
            outcome.seen["undecided examples"] += not machine.can_judge
        except Exception as error:
            outcome.mismatch = Mismatch(f"unexpected {type(error).__name__}", traceback.format_exc())
            outcome.has_crashed = not isinstance(error, KvstoreError)
        outcome.transcript = list(machine.transcript()) if outcome.mismatch else []
    return outcome


def _draw_steps(machine: Machine, example: Example) -> Iterator[Step]:
    """Choose among the rules that apply. Each example favours other rules, as in swarm testing."""
    random = Random(example.seed)
    weights = {name: rule.weight * random.choice((0.3, 1, 1, 3)) for name, rule in machine.rules.items()}
    weights |= dict.fromkeys(example.favoured, FAVOURED_SHARE * sum(weights.values()))
    for _ in range(machine.steps_per_example):
        names = [name for name, rule in machine.rules.items() if rule.when(machine)]
        yield Step(random.choices(names, [weights[name] for name in names])[0], random.getrandbits(32))


def shrink(failed: Outcome) -> Outcome:
    """Remove steps for as long as the same kind of mismatch remains."""
    for size in (16, 4, 1):
        for start in reversed(range(0, len(failed.steps) - size, size)):
            shorter = run(failed.example, failed.steps[:start] + failed.steps[start + size :])
            if shorter.mismatch and shorter.mismatch.kind == failed.mismatch.kind:
                failed = shorter
    return failed
