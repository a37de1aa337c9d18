"""Runs the examples of one area on a store, and adds more until each rule and each kind of result occurs enough."""

from collections import Counter
from collections.abc import Iterator

from tests.specification.examples import Example, Outcome, run
from tests.specification.minimums import shortfalls
from tests.specification.stores.targets import TARGETS

FAVOURED_MAX = 4
"""An example favours this many of the rules that are furthest from their minimum."""
EXTRA_EXAMPLES_MAX = 20


def full_run(store: str, area: str, seed: int, examples: int, seen: Counter[str]) -> Iterator[Outcome]:
    """Yield the outcome of each example, and add up in `seen` what has occurred. No other area affects the steps."""
    first_seed = 10_000 * seed + 1_000 * list(TARGETS).index(store)
    for number in range(examples + EXTRA_EXAMPLES_MAX):
        rare = sorted((seen[each.name] / each.minimum, each.rule) for each in shortfalls(store, area, seen))
        if number >= examples and not rare:
            return
        favoured = [*dict.fromkeys(rule for _, rule in rare)][:FAVOURED_MAX] if 2 * number >= examples else []
        outcome = run(Example(store, area, first_seed + number, tuple(favoured)))
        seen.update(outcome.seen)
        yield outcome
