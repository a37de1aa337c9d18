"""Metrics: plain integers on the hot path, Prometheus families only when somebody scrapes.

prometheus_client's own counters take a lock and a label look-up per event, which is nothing to a lock's request; one
for a key costs one look-up in a dictionary and three additions here.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from importlib.metadata import version
from itertools import accumulate, pairwise
from operator import add, sub

from prometheus_client import (
    CONTENT_TYPE_LATEST,
    CollectorRegistry,
    Counter,
    Histogram,
    ProcessCollector,
    disable_created_metrics,
    generate_latest,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

VERSION = version("kvstore")
"""Of the package that runs: its installed metadata is the only place that says it."""
CONTENT_TYPE = CONTENT_TYPE_LATEST
LATENCY_BOUNDS_S = (
    *(0.00005, 0.0001, 0.00025, 0.0005, 0.00075, 0.001, 0.0015, 0.0025, 0.0035, 0.005, 0.0075),
    *(0.01, 0.015, 0.025, 0.035, 0.05, 0.075, 0.1, 0.15, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0),
)
"""From a read out of memory to the longest timeout a request may have; closest where strong reads and writes lie."""
WAIT_BOUNDS_S = (0.01, 0.1, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0)
"""From a lock that was free to the longest wait that may be asked for."""
METHODS = frozenset({"GET", "HEAD", "PUT", "DELETE", "POST"})
"""Others count as one, so that a stranger can't make up labels."""

SeriesKey = tuple[str, str, int]
"""Method, level and status."""
Family = type[GaugeMetricFamily] | type[CounterMetricFamily]
MetricValue = float | Mapping[tuple[str, ...], float]
"""A number, or one per tuple of label values."""


@dataclass(slots=True)
class LatencySeries:
    """How often something was done, and how long it took, in the buckets of LATENCY_BOUNDS_S."""

    count: int = 0
    seconds: float = 0.0
    buckets: list[int] = field(default_factory=lambda: [0] * (len(LATENCY_BOUNDS_S) + 1))

    def observe(self, seconds: float) -> None:
        """Notes a time; `count` is the caller's, for not all is timed."""
        self.seconds += seconds
        self.buckets[bisect_left(LATENCY_BOUNDS_S, seconds)] += 1

    def __add__(self, other: LatencySeries) -> LatencySeries:
        return LatencySeries(
            self.count + other.count, self.seconds + other.seconds, [*map(add, self.buckets, other.buckets)]
        )

    def __sub__(self, other: LatencySeries) -> LatencySeries:
        return LatencySeries(
            self.count - other.count, self.seconds - other.seconds, [*map(sub, self.buckets, other.buckets)]
        )

    def quantile_s(self, quantile: float) -> float:
        """Estimated as Prometheus does: times lie evenly within a bucket."""
        rank = quantile * sum(self.buckets)
        for (low_s, high_s), count in zip(pairwise((0, *LATENCY_BOUNDS_S)), self.buckets, strict=False):
            if count and rank <= count:
                return low_s + (high_s - low_s) * rank / count
            rank -= count
        return LATENCY_BOUNDS_S[-1]


class Metrics(Collector):
    """Counts requests, and reads what others registered when it is scraped."""

    def __init__(self) -> None:
        self._series: dict[SeriesKey, LatencySeries] = {}
        self.commits = LatencySeries()
        self._registered: dict[str, Callable[[], Metric]] = {}
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(self)
        # The library's own would each have a series beside them that only tells when they began.
        disable_created_metrics()  # type: ignore[no-untyped-call]
        self.counter("kvstore_requests", "HTTP requests answered", self._request_counts, ("method", "level", "status"))
        told = "Requests about locks, votes and elections"
        self.lock_requests = Counter("kvstore_lock_requests", told, ("operation", "outcome"), registry=self._registry)
        """By how they ended: `ok`, `gone` or the code of the problem."""
        told = "Time that clients waited for a lock"
        self.lock_waits = Histogram("kvstore_lock_wait_seconds", told, registry=self._registry, buckets=WAIT_BOUNDS_S)
        self.gauge("kvstore_build_info", "The version that runs", lambda: {(VERSION,): 1}, ("version",))
        ProcessCollector(registry=self._registry)

    def count_request(self, method: str, level: str, status: int, seconds: float | None) -> None:
        """One request was answered; level is empty where it has none, seconds None where its client chose to wait."""
        series = self._series.get((method, level, status))
        if series is None:
            name = method if method in METHODS else "other"
            series = self._series.setdefault((name, level, status), LatencySeries())
        series.count += 1
        if seconds is not None:
            series.observe(seconds)

    def requests(self) -> dict[SeriesKey, LatencySeries]:
        """A copy of all that was counted so far."""
        return {key: LatencySeries() + series for key, series in self._series.items()}

    def gauge(self, name: str, help: str, read: Callable[[], MetricValue], labels: tuple[str, ...] = ()) -> None:
        """Registers a value that goes up and down, read at each scrape. Raises ValueError for a name given twice."""
        self._register(GaugeMetricFamily, name, help, read, labels)

    def counter(self, name: str, help: str, read: Callable[[], MetricValue], labels: tuple[str, ...] = ()) -> None:
        """Registers a value that only grows (the name without `_total`), read at each scrape."""
        self._register(CounterMetricFamily, name, help, read, labels)

    def exposition(self) -> bytes:
        """Everything in Prometheus' text format (media type CONTENT_TYPE)."""
        return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        """The registry's question, once a scrape."""
        for family in self._registered.values():
            yield family()
        yield self._latencies()
        yield _histogram("kvstore_commit_seconds", "Time to make a batch durable", {(): self.commits})

    def _register(
        self, kind: Family, name: str, help: str, read: Callable[[], MetricValue], labels: tuple[str, ...]
    ) -> None:
        if name in self._registered:
            raise ValueError(f"metric {name} is registered already")
        self._registered[name] = partial(_family, kind, name, help, read, labels)

    def _request_counts(self) -> MetricValue:
        return {(method, level, str(status)): series.count for (method, level, status), series in self._series.items()}

    def _latencies(self) -> Metric:
        latencies: defaultdict[tuple[str, ...], LatencySeries] = defaultdict(LatencySeries)
        for (method, level, _), series in self._series.items():
            latencies[method, level] += series
        told = "Time from a request's head to its answer"
        return _histogram("kvstore_request_seconds", told, latencies, ("method", "level"))


def _histogram(
    name: str, help: str, series: Mapping[tuple[str, ...], LatencySeries], labels: tuple[str, ...] = ()
) -> Metric:
    family = HistogramMetricFamily(name, help, labels=labels)
    bounds = [*map(repr, LATENCY_BOUNDS_S), "+Inf"]
    for values, times in series.items():
        family.add_metric(values, list(zip(bounds, accumulate(times.buckets), strict=True)), times.seconds)
    return family


def _family(kind: Family, name: str, help: str, read: Callable[[], MetricValue], labels: tuple[str, ...]) -> Metric:
    family = kind(name, help, labels=labels)
    current = read()
    for values, value in current.items() if isinstance(current, Mapping) else [((), current)]:
        family.add_metric(values, value)
    return family
