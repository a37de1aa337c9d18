"""Holds the plan of a prefix rollback, and decides what the command does with each of its steps."""

import pickle
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import IO

from kvstore.api.limits import TTL_S_MAX, TTL_S_MIN
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.values import Delete, Put, RollbackStep

SHOWN_KEYS_MAX = 20
"""The number of keys that are listed for each action or problem, so that a question stays near its summary."""


def action_of(step: RollbackStep) -> str:
    """Return "put", "delete" or "unknown". The command does not delete a key that may be older than its policy."""
    return "unknown" if step.reason == "before-policy" else step.action


@dataclass(frozen=True, slots=True)
class PlannedWrite:
    """A step that puts or deletes a key."""

    step: RollbackStep
    deadline_s: float | None
    """The time on `_elapsed_s()` at which the value to restore expires."""

    def size(self) -> int:
        return len(self.step.entry.value or b"") if self.step.entry else 0

    def ttl_s(self) -> float | None:
        return None if self.deadline_s is None else min(self.deadline_s - _elapsed_s(), TTL_S_MAX)

    def operation(self) -> Put | Delete:
        """Return the write to send now, which is a delete if the value to restore has expired since the plan."""
        step, entry, ttl_s = self.step, self.step.entry, self.ttl_s()
        if entry is None or entry.value is None or (ttl_s is not None and ttl_s < TTL_S_MIN):
            return Delete(step.key, step.version)
        return Put(step.key, entry.value, step.version, ttl=ttl_s, content_type=entry.content_type)


class Plan:
    """The steps of a rollback with their values, which may not fit in memory."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.counts = Counter[str]()
        """The number of steps for each action, where "owned" counts as an action of its own."""
        self.first_keys: dict[str, list[str]] = {"put": [], "delete": [], "unknown": [], "owned": []}
        self.keys_by_reason = defaultdict[str | None, list[str]](list)
        """The keys of the steps that have a reason, and under None those that are unknown without one."""
        self.is_covered = True
        """False if the history may lack changes under the prefix since the time to return to."""
        self.empties_prefix = False
        """True if every key under the prefix was created since that time, so nothing shows that it was in use then."""

    def add(self, step: RollbackStep) -> None:
        """Add a step that has just been planned."""
        ttl_s = _ttl_of(step)
        pickle.dump(PlannedWrite(step, None if ttl_s is None else _elapsed_s() + ttl_s), self._file)
        action = "owned" if step.reason == "owned" else action_of(step)
        self.counts[action] += 1
        if self.counts[action] <= SHOWN_KEYS_MAX:
            self.first_keys[action].append(step.key)
        if step.reason or action == "unknown":
            self.keys_by_reason[step.reason].append(step.key)

    @property
    def write_count(self) -> int:
        return self.counts["put"] + self.counts["delete"]

    def steps(self) -> Iterator[RollbackStep]:
        return (write.step for write in self._load())

    def writes(self) -> Iterator[PlannedWrite]:
        return (write for write in self._load() if action_of(write.step) != "unknown")

    def _load(self) -> Iterator[PlannedWrite]:
        self._file.seek(0)
        return (pickle.load(self._file) for _ in range(self.counts.total()))


def _ttl_of(step: RollbackStep) -> float | None:
    """Return the seconds until the step's value expires. Without a TTL, the entry's expiry time counts."""
    if step.ttl is None and step.entry is not None and step.entry.expires_at is not None:
        return step.entry.expires_at.timestamp() - SystemClock().wall_ms() / 1000
    return step.ttl


def _elapsed_s() -> float:
    """Read a monotonic clock that also runs while the machine is suspended, as it may be during the question."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    if sys.platform == "darwin":
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.monotonic()
