"""Deliberate bugs in the reads with bounded staleness. Each function returns the patches of one mutant in faults.py."""

from collections import defaultdict
from math import inf
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.cluster.coordination.reading import bounded_reads
from kvstore.cluster.coordination.reading.bounded_reads import BoundedReads
from kvstore.cluster.model.requests import ReadOk, ReadOutcome, ReadRequest
from tests.simulation.loop import Lifetime, current_lifetime
from tests.simulation.machine import SimulatedClock

_store = BoundedReads._store
_result = BoundedReads._result
_read_from_quorum = BoundedReads.read_from_quorum


def date_proof_at_its_end() -> list[Any]:
    def store(self: BoundedReads, key: bytes, entry: Any, read: Any, *arguments: Any) -> None:
        read.began_s = self._clock.boot_time_s()
        _store(self, key, entry, read, *arguments)

    return [patch.object(BoundedReads, "_store", store)]


def ignore_bound_without_quorum() -> list[Any]:
    async def read_from_quorum(self: BoundedReads, request: ReadRequest) -> ReadOutcome:
        outcome = await _read_from_quorum(self, request)
        entry = self._entries.get(request.key)
        if isinstance(outcome, ReadOk) or entry is None or entry.proof is None:
            return outcome
        return replace(entry.proof.found, age_s=request.max_staleness_s)

    return [patch.object(BoundedReads, "read_from_quorum", read_from_quorum)]


def ignore_expiry() -> list[Any]:
    def store(self: BoundedReads, key: bytes, entry: Any, read: Any, *arguments: Any) -> None:
        read.expires_s = inf
        _store(self, key, entry, read, *arguments)

    return [
        patch.object(BoundedReads, "_store", store),
        patch.object(bounded_reads, "needs_read_back", lambda *_: False),
    ]


def trust_absence_forever() -> list[Any]:
    def result(self: BoundedReads, read: Any, request: ReadRequest, began_s: float) -> ReadOk | None:
        if read is not None and read.found is not None and read.found.record is None:
            return replace(read.found, age_s=request.max_staleness_s)
        return _result(self, read, request, began_s)

    return [patch.object(BoundedReads, "_result", result)]


def understate_age() -> list[Any]:
    def result(self: BoundedReads, *arguments: Any) -> ReadOk | None:
        found = _result(self, *arguments)
        return found and replace(found, age_s=found.age_s / 2)

    return [patch.object(BoundedReads, "_result", result)]


def use_wall_clock() -> list[Any]:
    return [patch.object(SimulatedClock, "boot_time_s", lambda self: self.wall_ms() / 1000)]


def stop_clock_during_pauses() -> list[Any]:
    paused_at_s: dict[Lifetime, float] = {}
    missed_s: defaultdict[Lifetime | None, float] = defaultdict(float)
    pause, resume = Lifetime.pause, Lifetime.resume

    def noted_pause(self: Lifetime) -> None:
        paused_at_s.setdefault(self, self.loop.time())
        pause(self)

    def noted_resume(self: Lifetime) -> None:
        missed_s[self] += self.loop.time() - paused_at_s.pop(self, self.loop.time())
        resume(self)

    return [
        patch.multiple(Lifetime, pause=noted_pause, resume=noted_resume),
        patch.object(SimulatedClock, "boot_time_s", lambda self: self.monotonic_s() - missed_s[current_lifetime()]),
    ]
