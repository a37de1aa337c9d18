"""Works out since when each problem has lasted."""

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from kvstore.cluster.model.problems import StoreProblem
from kvstore.server.problems.grouping import id_of
from kvstore.server.problems.kinds import Kind, kind_of

EXACT_GAP_MS = 5_000
"""A problem that was absent this recently has a known start. The console reads the list every two seconds."""
CONTINUOUS_GAP_MS = 30_000
"""After a longer time without a list, a problem may have ended and begun again, so its first sighting is dropped."""


class Start(NamedTuple):
    time_ms: int
    is_exact: bool
    """False if the problem may have begun earlier."""


class Sightings:
    """Remembers when each problem first appeared in an unbroken series of lists.

    A node builds the list only on request, because that costs a message to every member. This object holds one entry
    for each problem of the latest list, and the next list removes those that have ended. Nothing is stored on disk.
    """

    def __init__(self) -> None:
        self._starts: dict[str, Start] = {}
        self._listed_ms = 0
        self._reporters: frozenset[str] = frozenset()
        self._was_complete = False

    def record(self, problems: Sequence[StoreProblem], reporters: Collection[str], now_ms: int) -> None:
        """Take in the list for all keys and tokens, to which the members in `reporters` have contributed."""
        gap_ms = now_ms - self._listed_ms
        earlier = self._starts if 0 <= gap_ms <= CONTINUOUS_GAP_MS else {}
        # A problem is not new just because the member that knows it has only now reported.
        is_exact = 0 <= gap_ms <= EXACT_GAP_MS and self._was_complete and self._reporters.issuperset(reporters)
        self._starts = {key: earlier.get(key, Start(now_ms, is_exact)) for key in map(id_of, problems)}
        self._listed_ms, self._reporters = now_ms, frozenset(reporters)
        self._was_complete = all(kind_of(problem) is not Kind.LIST_INCOMPLETE for problem in problems)

    def starts_of(self, ids: Collection[str]) -> Iterator[Start]:
        return (self._starts[key] for key in ids if key in self._starts)
