"""What one process measures during a step, and how the samples of all processes add up to the step's result."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct, field

from kvstore.loadtest.steps import Step
from kvstore.loadtest.thresholds import RequestStats

BUSY_SHARE_MAX = 0.9
"""A process that uses more of its core than this cannot send or receive on time."""
LATE_SHARE_MIN = 0.005
"""A process that is late for less of a step than this hardly moves the p99."""
BLAME_SHARE = 0.25
"""The generator gets the blame if its own delays explain this share of the slow requests."""


def round_latency(ms: float) -> float:
    """Round to three significant digits, or to 0.01 ms. Locust's own rounding turns 20.4 ms into 20, and 0.4 into 0."""
    return round(ms, 2 if ms < 10 else 1 if ms < 100 else 0 if ms < 1000 else -1)


class Sample(Struct):
    """The requests that were due in one step, and the state of the process that sent them."""

    slow_ms: float
    """A request counts as slow above this latency, and the process as late above half of it."""
    latencies: dict[str, dict[float, int]] = field(default_factory=dict)
    """The number of requests by name and rounded latency, including the failed ones."""
    failures: dict[str, int] = field(default_factory=dict)
    max_ms: float = 0.0
    responses: int = 0
    """The successful responses that arrived during the step, whenever their requests were due."""
    seconds: float = 0.0
    processor_s: float = 0.0
    late_s: float = 0.0
    """The time during which the process ran its timers late."""
    sent_late: int = 0
    """The slow requests that spent most of their latency waiting for the process to send them."""

    def add(self, name: str, ms: float, has_failed: bool) -> None:
        counts = self.latencies.setdefault(name, {})
        rounded = round_latency(ms)
        counts[rounded] = counts.get(rounded, 0) + 1
        self.max_ms = max(self.max_ms, ms)
        if has_failed:
            self.failures[name] = self.failures.get(name, 0) + 1

    def add_send_delay(self, delay_ms: float, latency_ms: float) -> None:
        """Record the part of a request's latency that the process caused before it sent the request."""
        self.sent_late += latency_ms > self.slow_ms and 2 * delay_ms > latency_ms

    @property
    def kept_up(self) -> bool:
        """False if the process was saturated, or if its own delays and not the store made requests slow."""
        counts = _merged(self.latencies.values())
        slow_share = sum(count for ms, count in counts.items() if ms > self.slow_ms) / (counts.total() or 1)
        late_share_max = max(LATE_SHARE_MIN, BLAME_SHARE * slow_share) if slow_share else 1
        return (
            self.processor_s <= BUSY_SHARE_MAX * self.seconds
            and self.late_s <= late_share_max * self.seconds
            and self.sent_late <= late_share_max * counts.total()
        )


def step_of(samples: Sequence[Sample], offered_rate: float | None, users: int | None) -> Step:
    """Combine the samples that the processes took of one step."""
    counts = _merged(counts for sample in samples for counts in sample.latencies.values())
    max_ms = round(max(sample.max_ms for sample in samples), 2)
    return Step(
        offered_rate=offered_rate,
        users=users,
        achieved_rate=round(sum(sample.responses / sample.seconds for sample in samples if sample.seconds), 1),
        seconds=round(max(sample.seconds for sample in samples), 3),
        requests=counts.total(),
        failures=sum(sum(sample.failures.values()) for sample in samples),
        p50_ms=min(max_ms, _percentile(counts, 0.5)),
        p99_ms=min(max_ms, _percentile(counts, 0.99)),
        max_ms=max_ms,
        generator_kept_up=all(sample.kept_up for sample in samples),
    )


def request_stats(samples: Sequence[Sample]) -> list[RequestStats]:
    """Return the figures of each request name in one step."""
    rows = []
    for name in sorted({name for sample in samples for name in sample.latencies}):
        counts = _merged(sample.latencies.get(name, {}) for sample in samples)
        failures = sum(sample.failures.get(name, 0) for sample in samples)
        p95_ms, p99_ms = _percentile(counts, 0.95), _percentile(counts, 0.99)
        rows.append(RequestStats(name, counts.total(), failures, p95_ms=p95_ms, p99_ms=p99_ms))
    return rows


def _merged(histograms: Iterable[Mapping[float, int]]) -> Counter[float]:
    counts: Counter[float] = Counter()
    for histogram in histograms:
        counts.update(histogram)
    return counts


def _percentile(counts: Counter[float], share: float) -> float:
    """Return the lowest latency that this share of the requests did not exceed."""
    remaining = math.ceil(share * counts.total())
    for ms in sorted(counts):
        remaining -= counts[ms]
        if remaining <= 0:
            return ms
    return 0.0
