"""A simulated server that runs requests one at a time behind an admission controller."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from math import inf

from kvstore.cluster.admission.controller import AdmissionController


@dataclass
class ModelServer:
    """A server with a fixed throughput that records the outcome of each request."""

    admission: AdmissionController
    rate: float
    """The number of requests that the server finishes per second."""
    timeout_s: float = inf
    """The client's timeout. The server still does the work of a request that has timed out."""
    completed: list[tuple[float, float]] = field(default_factory=list)
    """The arrival time and the latency of each request that finished in time."""
    rejected_s: list[float] = field(default_factory=list)
    """The arrival times of rejected requests."""
    timed_out_s: list[float] = field(default_factory=list)
    """The arrival times of requests that timed out."""
    busy_until_s: float = 0.0
    _in_flight: list[tuple[float, float, bool]] = field(default_factory=list)

    def arrive(self, now_s: float) -> bool:
        """Submit one request and return whether it was admitted."""
        self.advance_to(now_s)
        if self.admission.is_full(now_s):
            self.rejected_s.append(now_s)
            return False
        self.admission.begin()
        self.busy_until_s = max(self.busy_until_s, now_s) + 1 / self.rate
        deadline_s = now_s + self.timeout_s
        heappush(self._in_flight, (min(self.busy_until_s, deadline_s), now_s, self.busy_until_s > deadline_s))
        return True

    def advance_to(self, now_s: float) -> list[float]:
        """Advance the time, and return the times at which requests finished or timed out."""
        finished_s = []
        while self._in_flight and self._in_flight[0][0] <= now_s:
            end_s, arrival_s, is_late = heappop(self._in_flight)
            self.admission.end(end_s - arrival_s, not is_late, is_late)
            if is_late:
                self.timed_out_s.append(arrival_s)
            else:
                self.completed.append((arrival_s, end_s - arrival_s))
            finished_s.append(end_s)
        return finished_s

    def arrive_all(self, times_s: Iterable[float]) -> None:
        """Submit one request at each of the given times."""
        for time_s in times_s:
            self.arrive(time_s)

    def closed_loop(self, clients: int, start_s: float, seconds: float) -> None:
        """Run clients that each send a request as soon as the last one finishes, or one second after a rejection."""
        arrivals_s = [start_s] * clients
        while (arrivals_s and arrivals_s[0] < start_s + seconds) or self._in_flight:
            if self._in_flight and (not arrivals_s or self._in_flight[0][0] <= arrivals_s[0]):
                for end_s in self.advance_to(self._in_flight[0][0]):
                    if end_s < start_s + seconds:
                        heappush(arrivals_s, end_s)
            elif not self.arrive(arrival_s := heappop(arrivals_s)):
                heappush(arrivals_s, arrival_s + 1)


def arrival_times(rate: float, start_s: float, seconds: float) -> list[float]:
    """Return the arrival times of an open-loop load with a constant rate."""
    return [start_s + number / rate for number in range(int(rate * seconds))]
