"""Collects every distinct kind of mismatch, and shrinks the steps that lead to each.

A state machine normally stops at its first failure, so that one fault hides the next.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from tests.specification.comparison import Mismatch
from tests.specification.machine import Step
from tests.specification.machines import machine_class, swarm


@dataclass
class Finding:
    mismatch: Mismatch
    steps: list[Step]

    def __str__(self) -> str:
        return "\n".join([str(self.mismatch), *(f"    {step!r}," for step in self.steps)])


def survey(
    area: str, store: str, seed: int, examples: int, explore: Callable[..., None] = swarm
) -> tuple[list[Finding], Counter[str]]:
    """Return the shortest example of each kind of mismatch, and how often each rule and result occurred."""
    findings: dict[str, Finding] = {}

    def record(mismatch: Mismatch, steps: list[Step]) -> None:
        kind = f"{mismatch.kind} in {steps[-1][0]}"
        if kind not in findings or len(steps) < len(findings[kind].steps):
            findings[kind] = Finding(mismatch, steps)

    machine = machine_class(area, store, record)
    explore(machine, seed, examples)
    return list(findings.values()), machine.seen


def replay(store: str, steps: list[Step]) -> Finding | None:
    findings = []
    machine = machine_class("everything", store, lambda *failure: findings.append(Finding(*failure)))()
    try:
        for name, arguments in steps:
            getattr(machine, name)(**arguments)
    finally:
        machine.teardown()
    return findings[0] if findings else None


def shrink(store: str, finding: Finding) -> Finding:
    """Remove steps for as long as the same kind of mismatch remains."""
    for size in (8, 4, 2, 1, 1):
        for start in reversed(range(1, len(finding.steps) - size, size)):
            shorter = replay(store, finding.steps[:start] + finding.steps[start + size :])
            if shorter and shorter.mismatch.kind == finding.mismatch.kind:
                finding = shorter
    return finding
