"""A batch, cut into parts that the engine takes. Parts go side by side; what is asked of one key goes in turn."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from copy import copy

from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.backends.engines.calls import Call, each
from kvstore.backends.engines.idempotency import Mark
from kvstore.backends.engines.leases import Leases
from kvstore.backends.engines.transactions import Transaction
from kvstore.backends.local_ops import Planned
from kvstore.backends.store import Results
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import Set
from kvstore.errors import KvstoreError, OutcomeUnknown, TooLarge, Unavailable

Part = tuple[int, ...]
"""Places in the batch."""
OWN_WRITES = 2
"""Of each commit: its mark, and that it deletes."""


class Batch:
    """The operations of one call, checked or refused."""

    def __init__(
        self,
        call: Call,
        leases: Leases,
        steps: Sequence[Planned | KvstoreError],
        level: Level,
        idempotency_key: str | None,
        idempotent: bool,
    ) -> None:
        self._call = call
        self._leases = leases
        self._level = level
        self._key = idempotency_key
        self._idempotent = idempotent
        self._steps = {place: step for place, step in enumerate(steps) if isinstance(step, Planned)}
        self._results: Results = [None if isinstance(step, Planned) else step for step in steps]
        self._failures: list[KvstoreError] = []
        self._is_answered = False

    async def results(self) -> Results:
        """One for each. Raises KvstoreError where no part had an answer."""
        for places in self._turns():
            await each(self._carry_out, self._parts(places))
        if self._failures and not self._is_answered:
            raise max(self._failures, key=lambda error: isinstance(error, OutcomeUnknown))
        return self._results

    def _turns(self) -> list[list[int]]:
        """The first operation of each key, then the second, and so on."""
        seen: Counter[bytes] = Counter()
        turns = defaultdict(list)
        for place, step in self._steps.items():
            seen[step.key] += 1
            turns[seen[step.key]].append(place)
        return [*turns.values()]

    def _parts(self, places: list[int]) -> Iterator[Part]:
        engine = self._call.engine
        begin = 0
        writes = OWN_WRITES
        size = 0
        for end, place in enumerate(places):
            more, larger = _cost(self._steps[place])
            if end > begin and (writes + more > engine.writes_max or size + larger > engine.bytes_max):
                yield tuple(places[begin:end])
                begin = end
                writes = OWN_WRITES
                size = 0
            writes = writes + more
            size = size + larger
        yield tuple(places[begin:])

    async def _carry_out(self, part: Part) -> None:
        for place, result in zip(part, await self._results_of(part), strict=True):
            self._results[place] = result

    async def _results_of(self, part: Part) -> Results:
        if self._failures:  # it might overtake what is in doubt
            unsent = Unavailable("An earlier part of the batch failed, so this was not sent. Send it again.")
            return [unsent] * len(part)
        mark = Mark(self._key and f"{self._key}\0{part[0]}-{part[-1]}") if self._key or self._idempotent else None
        groups = [[self._steps[place]] for place in part]
        try:
            results = await Transaction(copy(self._call), self._leases, groups, self._level, mark).results()
        except TooLarge as error:  # this engine is set to take less than is usual
            half = len(part) // 2
            return await self._results_of(part[:half]) + await self._results_of(part[half:]) if half else [error]
        except KvstoreError as error:
            if isinstance(error, OutcomeUnknown):
                error.fields = {"idempotency_key": self._key}
            self._failures.append(error)
            return [error] * len(part)
        self._is_answered = True
        return results


def _cost(step: Planned) -> tuple[int, int]:
    """How many keys of the engine it touches, and about how many bytes it sends."""
    action = step.edit.action if isinstance(step.edit.action, Set) else Set(None)
    has_note = action.content_type != DEFAULT_CONTENT_TYPE or step.edit.ttl_ms > 0
    keys = 1 + has_note + (step.edit.fence is not None)
    return keys, keys * len(step.key) + len(action.value or b"")
