"""Runs examples of every area on a store, and adds more until each rule and each kind of result has occurred enough."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import count

from tests.specification.examples import Example, Outcome, run
from tests.specification.minimums import shortfalls

SHARES = {
    "file": {"keys": 4, "history": 4, "locks": 2, "watches": 2, "copies": 1, "backups": 1, "everything": 1},
    "node": {"keys": 4, "history": 4, "locks": 2, "watches": 2, "copies": 2, "backups": 2, "everything": 1},
    "cluster": {"keys": 1, "outages": 2, "history": 1, "locks": 1, "everything": 1},
    "large": {"keys": 1, "everything": 1},
    "nodes": {"everything": 1},
    "etcd": {"keys": 2, "locks": 1, "watches": 1, "copies": 1},
}
"""How the examples of each store are divided among the areas."""
SHARES["file"] |= {"adapters": 8, "consul": 3, "commands": 4}
SHARES["node"] |= {"adapters": 1, "consul": 1, "commands": 2, "http": 3}
FAVOURED_MAX = 4
"""An example favours this many of the rules that are furthest from their minimum."""
EXTRA_EXAMPLES_MAX = 40


def full_run(store: str, seed: int, examples: int, seen: Counter[str]) -> Iterator[Outcome]:
    """Yield the outcome of each example, and add up in `seen` what has occurred. The areas take turns."""
    seeds, shares, done = count(1_000 * seed), SHARES[store], Counter[str]()

    def run_next(area: str) -> Outcome:
        rare = sorted(
            (seen[each.name] / each.minimum, each.rule) for each in shortfalls(store, seen) if each.area == area
        )
        favoured = [*dict.fromkeys(rule for _, rule in rare)][:FAVOURED_MAX] if done[area] else []
        done[area] += 1
        outcome = run(Example(store, area, next(seeds), tuple(favoured)))
        seen.update(outcome.seen)
        return outcome

    for _ in range(examples):
        yield run_next(min(shares, key=lambda area: done[area] / shares[area]))
    for _ in range(EXTRA_EXAMPLES_MAX):
        if (missing := next(shortfalls(store, seen), None)) is None:
            return
        yield run_next(missing.area)
