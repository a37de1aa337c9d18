"""The three strategies of the `limits` library, as docs/guides/fastapi.md describes them. Times are Unix times."""

from dataclasses import dataclass, field
from math import floor, inf


@dataclass
class Window:
    """One limit of one client."""

    limit: int
    length_s: int
    written_at: float = -inf

    def used(self, now: float) -> int:
        raise NotImplementedError

    def edges(self) -> list[float]:
        """Return the times at which hits stop counting, or start to count less."""
        raise NotImplementedError

    def admits(self, now: float, cost: int) -> bool:
        return self.used(now) + cost <= self.limit

    def remaining(self, now: float) -> int:
        return max(self.limit - self.used(now), 0)


@dataclass
class FixedWindow(Window):
    count: int = 0
    end: float = -inf

    def used(self, now: float) -> int:
        return self.count if now < self.end else 0

    def edges(self) -> list[float]:
        return [self.end]

    def hit(self, now: float, cost: int) -> bool:
        if now >= self.end:
            self.count, self.end = 0, now + self.length_s
        self.count += cost
        self.written_at = now
        return self.count <= self.limit

    def reset_time(self, now: float) -> float:
        return max(self.end, now)


@dataclass
class MovingWindow(Window):
    ends: list[float] = field(default_factory=list)
    """The time at which each unit of cost leaves the window."""

    def used(self, now: float) -> int:
        return sum(now < end for end in self.ends)

    def edges(self) -> list[float]:
        return self.ends

    def hit(self, now: float, cost: int) -> bool:
        if is_admitted := self.admits(now, cost):
            self.ends += [now + self.length_s] * cost
            self.written_at = now
        return is_admitted

    def reset_time(self, now: float) -> float:
        return min((end for end in self.ends if now < end), default=now + self.length_s)


@dataclass
class SlidingWindow(Window):
    previous: int = 0
    current: int = 0
    end: float = -inf

    def used(self, now: float) -> int:
        previous, current, end = self._at(now)
        return floor(previous * (end - now) / self.length_s) + current

    def edges(self) -> list[float]:
        return [self.end, self.end + self.length_s / 2, self.end + self.length_s]

    def hit(self, now: float, cost: int) -> bool:
        if is_admitted := self.admits(now, cost):
            self.previous, self.current, self.end = self._at(now)
            self.current += cost
            self.written_at = now
        return is_admitted

    def counts(self, now: float) -> list[float]:
        """Return the count of the previous window and the seconds that it still counts, and the same of the current."""
        previous, current, end = self._at(now)
        return [previous, end - now if previous else 0.0, current, end - now + self.length_s]

    def _at(self, now: float) -> tuple[int, int, float]:
        if now < self.end:
            return self.previous, self.current, self.end
        if now < self.end + self.length_s:
            return self.current, 0, self.end + self.length_s
        return 0, 0, now + self.length_s


STRATEGIES = {"fixed-window": FixedWindow, "moving-window": MovingWindow, "sliding-window-counter": SlidingWindow}
