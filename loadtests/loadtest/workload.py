"""The workload that a user describes with options, and the choice of its requests. This module needs no Locust."""

from array import array
from collections import deque
from collections.abc import Iterator, Mapping
from random import Random
from typing import Literal, NamedTuple

from msgspec import Struct

from kvstore.api.parsers.durations import shortest_duration_text
from kvstore.backends.store import CallOptions
from kvstore.loadtest.distributions import DISTRIBUTIONS, ZIPF_EXPONENT
from kvstore.loadtest.request_names import request_name
from kvstore.values import Consistency, Count

Kind = Literal["read", "update", "insert", "scan", "read-modify-write"]

YCSB_MIXES: Mapping[str, Mapping[Kind, float]] = {
    "a": {"read": 50, "update": 50},
    "b": {"read": 95, "update": 5},
    "c": {"read": 100},
    "d": {"read": 95, "insert": 5},
    "e": {"scan": 95, "insert": 5},
    "f": {"read": 50, "read-modify-write": 50},
}
"""The percentage of each kind of operation in YCSB's core workloads."""
SCAN_KEYS_MAX = 100
"""As in YCSB, the length of a scan is uniform from 1 to this number."""
FOLDER = "keys/"
"""The folder of a workload's keys in the prefix of the run."""
_SCATTER = 0x9E3779B97F4A7C15
"""Multiplication by this odd number permutes the 64-bit integers, so popular or new keys are not neighbours."""


class Workload(Struct, frozen=True, kw_only=True):
    """The values of the workload options. `kvstore loadtest --help` describes them."""

    keys: int = 1000
    value_bytes: int = 1000
    reads: float = 95
    """The percentage of reads. The other operations are updates. `ycsb` replaces this mix."""
    distribution: str = "uniform"
    zipf_exponent: float = ZIPF_EXPONENT
    consistency: Consistency = "strong"
    r: Count | None = None
    w: Count | None = None
    max_staleness_s: float | None = None
    ycsb: str | None = None
    """A key of YCSB_MIXES."""

    @property
    def mix(self) -> Mapping[Kind, float]:
        """The percentage of each kind of operation that occurs."""
        if self.ycsb:
            return YCSB_MIXES[self.ycsb]
        shares: dict[Kind, float] = {"read": self.reads, "update": 100 - self.reads}
        return {kind: share for kind, share in shares.items() if share}

    @property
    def has_reads(self) -> bool:
        return not self.mix.keys() <= {"update", "insert"}

    @property
    def has_writes(self) -> bool:
        return not self.mix.keys() <= {"read", "scan"}

    @property
    def read_options(self) -> CallOptions:
        if self.max_staleness_s is not None:
            return CallOptions(max_staleness_s=self.max_staleness_s)
        return CallOptions(self.consistency, r=self.r)

    @property
    def write_options(self) -> CallOptions:
        return CallOptions(self.consistency, w=self.w)

    @property
    def distribution_text(self) -> str:
        exponent = "" if self.zipf_exponent == ZIPF_EXPONENT else f" of exponent {self.zipf_exponent:g}"
        return f"the {self.distribution} distribution{exponent}"

    @property
    def description(self) -> str:
        """One sentence for the output and the report."""
        mix = " and ".join(f"{share:g}% {kind}s" for kind, share in self.mix.items())
        settings = [self.distribution_text, f"{self.consistency} consistency"]
        settings += [f"{name}={count}" for name, count in (("r", self.r), ("w", self.w)) if count is not None]
        if self.max_staleness_s is not None:
            settings.append(f"a maximum staleness of {shortest_duration_text(self.max_staleness_s)}")
        subject = f"YCSB's workload {self.ycsb}" if self.ycsb else "The workload"
        data = f"{self.keys:,} keys of {self.value_bytes:,} bytes"
        return f"{subject} has {mix} on {data}, with {', '.join(settings[:-1])} and {settings[-1]}."

    def loaded_keys(self, prefix: str) -> Iterator[str]:
        """Yield the keys that must exist before the test starts. `prefix` is the prefix of the run."""
        return (key_name(prefix, number) for number in range(self.keys))


class Operation(NamedTuple):
    """One request. For the kind "read-modify-write" it is the read, and the write follows as an "update"."""

    kind: Kind
    name: str
    """The request's name in the report. It begins with the HTTP method, and includes the consistency options."""
    key: str
    """The key, or the first key of a scan."""
    number: int
    """The number from which the key's name is made."""
    limit: int = 1
    """The number of keys that a scan asks for."""


class OperationChooser:
    """Chooses the requests of all users of one process.

    All processes agree on the loaded keys and on their popularity. A process reads an inserted key only if it has
    inserted that key itself and got the acknowledgement, so processes need not coordinate, and never ask too early.
    """

    def __init__(self, workload: Workload, prefix: str, seed: int | None = None) -> None:
        """Create a chooser for the run with this prefix. Without a seed, each chooser has a different sequence."""
        self.workload = workload
        self.folder = prefix + FOLDER
        self._prefix = prefix
        self._rng = Random(seed)
        self._draw = DISTRIBUTIONS[workload.distribution]
        self._kinds, self._shares = list(workload.mix), list(workload.mix.values())
        self._read_name = request_name("GET /v1/kv", workload.read_options)
        self._scan_name = request_name("GET /v1/kv?prefix", workload.read_options)
        self._write_name = request_name("PUT /v1/kv", workload.write_options)
        self._last_insert = self._rng.randrange(1 << 62, 1 << 63)  # This is far from the numbers of other processes.
        self._inserted = array("Q")
        """The numbers of the acknowledged inserts. They take eight bytes each until the test ends."""
        self._due_writes: deque[Operation] = deque()
        """The writes of read-modify-writes. They go first, so there are never more than there were reads in flight."""

    def choose(self) -> Operation:
        """Return the next request. Pass it to acknowledge() if it succeeds."""
        if self._due_writes:
            return self._due_writes.popleft()
        (kind,) = self._rng.choices(self._kinds, self._shares)
        if kind == "insert":
            number = self._last_insert = self._last_insert + 1
        else:
            loaded = self.workload.keys
            position = self._draw(self._rng, loaded + len(self._inserted), self.workload.zipf_exponent)
            number = position if position < loaded else self._inserted[position - loaded]
        key = key_name(self._prefix, number)
        if kind == "scan":
            return Operation(kind, self._scan_name, key, number, self._rng.randint(1, SCAN_KEYS_MAX))
        return Operation(kind, self._write_name if kind in ("update", "insert") else self._read_name, key, number)

    def acknowledge(self, operation: Operation) -> None:
        """Make an inserted key available to later requests, or make the write of a read-modify-write due."""
        if operation.kind == "insert":
            self._inserted.append(operation.number)
        elif operation.kind == "read-modify-write":
            self._due_writes.append(operation._replace(kind="update", name=self._write_name))

    def value(self) -> bytes:
        """Return a new random value, which no layer can compress."""
        return self._rng.randbytes(self.workload.value_bytes)


def key_name(prefix: str, number: int) -> str:
    return f"{prefix}{FOLDER}{number * _SCATTER % (1 << 64):016x}"
