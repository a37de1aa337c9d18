"""Keeps a uniform random sample of the keys in this node's recent requests, with one reservoir for each second.

The sample is only in memory. A new second replaces the oldest one, so it never has more than 2,000 names.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from math import inf
from random import Random
from time import monotonic
from typing import NamedTuple

from kvstore.cluster.model.hot_keys import NameKind
from kvstore.server.stats.windows import WINDOW_S

SAMPLES_PER_S = 200
"""A key with 1% of a node's operations then appears about 20 times in the sample."""


class Access(NamedTuple):
    kind: NameKind
    is_write: bool


KEY_READ, KEY_WRITE = Access("key", is_write=False), Access("key", is_write=True)


@dataclass(slots=True)
class _Reservoir:
    end_s: float
    operations: int = 0
    samples: list[tuple[Access, bytes | str]] = field(default_factory=list)


class KeySample:
    def __init__(self, now_s: Callable[[], float] = monotonic) -> None:
        self._random = Random(0).random  # A fixed seed keeps the counts of `make bench-work` repeatable.
        self._now_s = now_s
        self._current = _Reservoir(-inf)
        self._reservoirs: deque[_Reservoir] = deque(maxlen=WINDOW_S)

    def add(self, access: Access, name: bytes | str) -> None:
        """Count one authorised operation. The choice is random, because every n-th one could match a client's cycle."""
        current = self._current
        if self._now_s() >= current.end_s:
            current = self._current = _Reservoir(self._now_s() + 1)
            self._reservoirs.append(current)
        operations = current.operations = current.operations + 1
        if operations <= SAMPLES_PER_S:
            current.samples.append((access, name))
        elif (position := self._random() * operations) < SAMPLES_PER_S:
            current.samples[int(position)] = access, name

    def recent(self) -> Iterator[tuple[Access, bytes, float]]:
        """Yield each sample of the last WINDOW_S, with the number of operations that it stands for."""
        since_s = self._now_s() - WINDOW_S
        for reservoir in self._reservoirs:
            if reservoir.end_s - 1 > since_s:
                weight = reservoir.operations / len(reservoir.samples)
                for access, name in reservoir.samples:
                    yield access, name.encode() if isinstance(name, str) else name, weight
