"""The keys, values and options that the rules choose from. There are few of each, so that features collide."""

from collections.abc import Iterable
from random import Random
from typing import Any

KEYS = ("a", "a/1", "a/2", "a/b/2", "a/b/3", "a/c/", "a0", "ç é%2F?#a/b.json")
"""In byte order. "a0" is the first key after the prefix "a/", and a permission for "a" does not cover it.

The last key needs escaping, has another prefix in its middle, and looks like a file name."""
PREFIXES = ("", "", "a", "a/", "a/", "a/b/", "ç")
SHARED_PREFIXES = ("", "a", "a/", "a/b/")
"""Each of these covers several keys."""
NUMBERS = (b"0", b"1", b"99", b"-1")
"""An increment can make each of the last two longer or shorter."""
LARGE = b"\xff" * 600
"""A value that is not text, and that a history does not store inline."""
HUGE = b"h" * 17_000
"""A value for which a node reserves memory, and which a watch does not get from the change log."""
SHORT_TTL_S = 3.0


class Dice(Random):
    """The random choices of one step."""

    has_short_ttls = True
    """In real time, most examples do without them, because waiting for each expiry takes too long."""

    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def one_of[T](self, *items: T) -> T:
        return self.choice(items)

    def recent[T](self, items: Iterable[T]) -> T:
        """Choose any item, but prefer the last ones."""
        items = list(items)
        return items[-1 - int(self.expovariate(0.4)) % len(items)]

    def some[T](self, items: Iterable[T], least: int, most: int) -> list[T]:
        items = list(items)
        return self.sample(items, min(self.randint(least, most), len(items)))

    def prefix(self) -> str:
        return self.choice(PREFIXES)

    def value(self) -> bytes:
        if self.chance(0.03):
            return HUGE
        return self.one_of(*NUMBERS, b"", b"", b"x", b"xyz", LARGE, b"%d" % self.randrange(100, 1_000))

    def content_type(self) -> str | None:
        return self.one_of(None, None, "text/html", "application/json")

    def ttl(self) -> float | None:
        return self.one_of(None, None, None, SHORT_TTL_S if self.has_short_ttls else 200.0, 100.0)

    def level(self) -> str:
        return self.one_of("strong", "strong", "weak", "eventual")

    def options(self, **choices: tuple[Any, ...]) -> dict[str, Any]:
        """Choose each option, and leave out those that turn out as None."""
        chosen = {name: self.choice(values) for name, values in choices.items()}
        return {name: value for name, value in chosen.items() if value is not None}
