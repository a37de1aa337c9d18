"""Runs every area on a store, and then adds tours until each rule and each kind of result has occurred."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

from tests.specification import coverage
from tests.specification.machines import AREAS, swarm, tour
from tests.specification.survey import Finding, survey

SHARES = {"history": 4, "keys": 2, "locks": 1, "tokens": 1, "tools": 1, "backups": 2, "everything": 2}
"""How the examples are divided among the areas."""
EXTRA_EXAMPLES = 2
EXTRA_ROUNDS_MAX = 40
RESULTS = {
    "history": (
        *(f"step {action}" for action in ("nothing", "put", "delete", "unknown", "owned")),
        *(f"result {error}" for error in ("NotFound", "TooLarge")),
        *(f"gap {reason}" for reason in ("off", "trimmed")),
    ),
    "keys": (
        *(f"result {error}" for error in ("BadRequest", "Exists", "NeedsStrong", "VersionMismatch")),
        *(f"result {error}" for error in ("NotANumber", "OutOfRange", "ValueMismatch")),
    ),
    "locks": ("result LockHeld", "result LockLost", "result Fenced"),
    "tokens": ("result NotAllowed",),
    "tools": ("event put", "event delete", "event expire"),
}
"""What must occur besides the rules and their methods, under the area that is most likely to produce it."""


def required(store: str) -> Iterator[tuple[str, str]]:
    """Yield each rule, method and kind of result that must occur on a store, with an area that has it."""
    for area, results in RESULTS.items():
        if area != "tokens" or store == "cluster":
            yield from ((name, area) for name in results)
            for rule, methods in coverage.rules(area).items():
                yield from ((name, area) for name in (f"rule {rule}", *(f"method {method}" for method in methods)))


def full_run(store: str, seed: int, examples: int) -> tuple[list[Finding], Counter[str], list[str]]:
    """Return the findings, how often everything occurred, and what never did.

    A store in real time is too slow to add examples, so nothing is required of it.
    """
    findings, seen = [], Counter[str]()

    def run(area: str, area_seed: int, count: int, explore: Callable[..., None] = swarm) -> None:
        found, counts = survey(area, store, area_seed, count, explore)
        findings.extend(found)
        seen.update(counts)

    def missing() -> dict[str, str]:
        return {name: area for name, area in required(store) if store in ("file", "cluster") and not seen[name]}

    for area in AREAS:
        if area != "tokens" or store in ("cluster", "nodes"):
            run(area, seed, max(2, examples * SHARES[area] // sum(SHARES.values())))
    run("everything", seed, max(2, examples // 20), tour)
    for round_number in range(1, EXTRA_ROUNDS_MAX + 1):
        if findings or not missing():
            break
        run(next(iter(missing().values())), 1_000 * seed + round_number, EXTRA_EXAMPLES, tour)
    return findings, seen, sorted(missing())
