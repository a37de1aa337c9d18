"""The data of the sweep, and the values that a strong read may return."""

from collections import defaultdict
from dataclasses import dataclass, field

PREFIX = b"key"
KEYS = [(b"%s%02d" % (PREFIX, number)).ljust(400, b"-") for number in range(12)]
"""The keys are so long that the table and the key index both have several pages."""
LARGE_KEY = KEYS[1]
"""Its value needs an overflow page."""
TAG_BYTES = 12
"""A value repeats a unique tag of this length, by which it can be found in a file."""


@dataclass
class Model:
    """Checks the results of a client that has at most one request in flight for each key."""

    values: dict[bytes, bytes | None] = field(default_factory=lambda: dict.fromkeys(KEYS))
    unknown: dict[bytes, set[bytes | None]] = field(default_factory=lambda: defaultdict(set))
    """The writes with an unknown outcome. Each may take effect once, at any time."""
    earlier: dict[bytes, set[bytes | None]] = field(default_factory=lambda: defaultdict(set))
    writes: int = 0

    def new_value(self, key: bytes) -> bytes:
        self.writes += 1
        return b"<value %04d>" % self.writes * (400 if key == LARGE_KEY else 8)

    def acknowledge(self, key: bytes, value: bytes | None) -> None:
        self.earlier[key].add(self.values[key])
        self.values[key] = value

    def observe(self, key: bytes, value: bytes | None) -> WrongResult | None:
        if value == self.values.get(key):
            return None
        if value in self.unknown[key]:
            self.unknown[key].remove(value)
            self.acknowledge(key, value)
            return None
        found, expected = (each and each[:TAG_BYTES] for each in (value, self.values.get(key)))
        return WrongResult(f"{key[:5]} is {found} instead of {expected}", value in self.earlier[key])


@dataclass
class WrongResult:
    description: str
    is_stale: bool
    """True if the result was right at an earlier time."""
