"""When the changes of a key were recorded, and under which limits. It follows from the past and present policies."""

from collections.abc import Iterable
from itertools import pairwise

from msgspec import Struct

FOREVER = 1 << 62


class Period(Struct, frozen=True, array_like=True):
    """A time during which one prefix kept history under the same limits. It includes its start, but not its end."""

    prefix: bytes
    since_ms: int
    until_ms: int
    keep_versions: int
    keep_for_ms: int
    was_removed: bool = False
    """True if history was turned off at the end. A write can then be missed even within that millisecond."""


class Coverage(Struct, frozen=True):
    """The periods of one key."""

    limits: tuple[Period, ...] = ()
    """The limits that applied, in the order of time. At each moment, they came from the longest prefix."""
    recorded: tuple[tuple[int, int], ...] = ()
    """The start and the end of each stretch of time in which every change was recorded."""

    @classmethod
    def of(cls, periods: Iterable[Period]) -> Coverage:
        """Combine the periods of all prefixes that a key has."""
        periods = sorted(periods, key=lambda period: period.since_ms)
        limits = []
        for since_ms, until_ms in pairwise(sorted({ms for each in periods for ms in (each.since_ms, each.until_ms)})):
            if active := [period for period in periods if period.since_ms <= since_ms < period.until_ms]:
                longest = max(active, key=lambda period: len(period.prefix))
                limits.append(Period(longest.prefix, since_ms, until_ms, longest.keep_versions, longest.keep_for_ms))
        recorded: list[tuple[int, int]] = []
        for period in periods:
            until_ms = period.until_ms - period.was_removed
            if recorded and period.since_ms <= recorded[-1][1]:
                recorded[-1] = recorded[-1][0], max(recorded[-1][1], until_ms)
            else:
                recorded.append((period.since_ms, until_ms))
        return cls(tuple(limits), tuple(recorded))

    @property
    def keep_versions(self) -> int:
        """The current limit on the number of entries, or 0 if history is off."""
        return self.limits[-1].keep_versions if self.limits and self.limits[-1].until_ms == FOREVER else 0

    @property
    def changed_ms(self) -> int:
        """The time from which the current limits apply. An entry with an earlier time would fall under the old ones."""
        return self.limits[-1].since_ms if self.limits else -FOREVER

    def covers(self, first_ms: int, last_ms: int) -> bool:
        """Return True if every change between these times, both included, was recorded."""
        return any(since_ms <= first_ms and last_ms < until_ms for since_ms, until_ms in self.recorded)

    def forgotten_ms(self, now_ms: int) -> int:
        """Return the time up to which a whole history may have aged out by `now_ms`, without leaving a trace."""
        aging = (period for period in self.limits if period.keep_for_ms and period.since_ms <= now_ms)
        return max((min(period.until_ms, now_ms) - period.keep_for_ms for period in aging), default=-FOREVER)

    def knows_all_since(self, at_ms: int, now_ms: int) -> bool:
        """Return True if a key without any history is certain to be unchanged since this time."""
        return self.covers(at_ms, now_ms) and at_ms >= self.forgotten_ms(now_ms)

    def may_miss_changes(self, at_ms: int, now_ms: int) -> bool:
        """Return True if history was on at some point since this time, but does not know all that has happened."""
        return any(at_ms <= until_ms for _, until_ms in self.recorded) and not self.knows_all_since(at_ms, now_ms)
