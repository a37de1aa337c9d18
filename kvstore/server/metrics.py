"""Collects a node's metrics and renders them in the Prometheus text format.

Requests are counted in plain integers, which become Prometheus metric families only during a scrape. Counting a request
therefore costs one dictionary lookup and three additions. The counters of prometheus_client take a lock and look up
labels for each event, so they are used only for lock waits, where that cost is negligible.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from importlib.metadata import version
from itertools import accumulate, pairwise
from operator import add, sub
from typing import Literal, NamedTuple

import prometheus_client
from prometheus_client import CollectorRegistry, Histogram, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

VERSION = version("kvstore")
"""The version of the running kvstore package, read from its installed metadata."""
CONTENT_TYPE = prometheus_client.CONTENT_TYPE_LATEST
LATENCY_BOUNDS_S = (
    *(0.00005, 0.0001, 0.00025, 0.0005, 0.00075, 0.001, 0.0015, 0.0025, 0.0035, 0.005, 0.0075),
    *(0.01, 0.015, 0.025, 0.035, 0.05, 0.075, 0.1, 0.15, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0),
)
"""The upper bounds of the latency histogram buckets, from a cached read to the longest request timeout. The buckets are
narrowest around the usual latency of strong reads and writes.
"""
WAIT_BOUNDS_S = (0.01, 0.1, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0)
"""The upper bounds of the lock wait histogram buckets, from a free lock to the longest wait that a client can request.
"""
METHODS = frozenset({"GET", "HEAD", "PUT", "DELETE", "POST", "PATCH"})
"""The HTTP methods that have their own label value. All others are counted as `other`, so that a client cannot create
an unlimited number of series.
"""
NO_OPERATION = ""
"""Marks a request that is not traffic, such as a health check. Only the metrics of HTTP requests count it."""
INVALID_OPERATION = "invalid"
"""The operation of a request that is malformed or has no route."""
CLIENT_CLOSED = 499
"""The status under which a request is counted if its client left before the response. nginx logs the same number."""

SeriesKey = tuple[str, str, int, str, int]
"""Identifies a series of requests by the first five arguments of Metrics.count_request."""
OperationKey = tuple[str, str, int]
"""The name, consistency level and status that identify a series of operations."""
ValuesByLabel = Mapping[tuple[str, ...], float]
"""The values of a metric with labels. Each key is a tuple of label values."""
MetricValue = float | ValuesByLabel
Read = Callable[[], MetricValue]
"""Returns the current value of a metric."""
LabelFilter = Callable[[Mapping[str, str]], bool]


class Definition(NamedTuple):
    """Describes a metric for Prometheus and for docs/reference/metrics.md."""

    name: str
    """The name without the `_total` of a counter."""
    type: Literal["gauge", "counter", "histogram"]
    help: str
    labels: tuple[str, ...] = ()


def is_error(status: int) -> bool:
    """Return whether the node failed to serve a request, which includes a rejection for overload."""
    return status >= HTTPStatus.INTERNAL_SERVER_ERROR


def is_denied(status: int) -> bool:
    """Return whether the caller's token, permissions or rate limit did not allow a request."""
    return status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.TOO_MANY_REQUESTS)


@dataclass(slots=True)
class LatencySeries:
    """Counts events and keeps a histogram of their durations, with the buckets of LATENCY_BOUNDS_S."""

    count: int = 0
    seconds: float = 0.0
    buckets: list[int] = field(default_factory=lambda: [0] * (len(LATENCY_BOUNDS_S) + 1))

    def observe(self, seconds: float) -> None:
        """Add a duration to the histogram. The caller increments `count`, because some events are counted but not
        timed.
        """
        self.seconds += seconds
        self.buckets[bisect_left(LATENCY_BOUNDS_S, seconds)] += 1

    def __add__(self, other: LatencySeries) -> LatencySeries:
        return LatencySeries(
            self.count + other.count,
            self.seconds + other.seconds,
            [*map(add, self.buckets, other.buckets, strict=False)],
        )

    def __sub__(self, other: LatencySeries) -> LatencySeries:
        return LatencySeries(
            self.count - other.count,
            self.seconds - other.seconds,
            [*map(sub, self.buckets, other.buckets, strict=False)],
        )

    def quantile_s(self, quantile: float) -> float:
        """Estimate a quantile of the durations by linear interpolation within a bucket, as Prometheus does."""
        rank = quantile * sum(self.buckets)
        for (low_s, high_s), count in zip(pairwise((0, *LATENCY_BOUNDS_S)), self.buckets, strict=False):
            if count and rank <= count:
                return low_s + (high_s - low_s) * rank / count
            rank -= count
        return LATENCY_BOUNDS_S[-1]


Latencies = Mapping[tuple[str, ...], LatencySeries]


class Metrics(Collector):
    """The metrics registry of a node. It counts requests, and calls the registered callbacks on each scrape."""

    def __init__(self) -> None:
        self._series: dict[SeriesKey, LatencySeries] = {}
        self.commits = LatencySeries()
        self.weak_write_batches = 0
        """The number of weak or eventual batches with a write. Batches that only read have the same operation."""
        self.definitions: dict[str, Definition] = {}
        self._families: list[Callable[[], Metric]] = []
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(self)
        # Without this call, prometheus_client adds a `_created` series to each of its counters and histograms.
        prometheus_client.disable_created_metrics()  # type: ignore[no-untyped-call]
        help_text = "The number of finished HTTP requests and bundled calls, including monitoring, by response status."
        self.counter("kvstore_requests", help_text, self._request_counts, ("method", "level", "status"))
        help_text = "The latency of HTTP requests, from receiving the headers to sending the response."
        self._histogram("kvstore_request_seconds", help_text, self._request_latencies, ("method", "level"))
        help_text = (
            "The number of finished requests other than monitoring. Watch the statuses 503 (not applied) and 504 "
            "(timeout or unknown outcome). With 499, the node gave up a request because its client had left. "
            "See docs/guides/monitoring.md#how-requests-are-counted."
        )
        self.counter("kvstore_operations", help_text, self._operation_counts, ("operation", "level", "status"))
        help_text = "The latency of requests other than monitoring."
        self._histogram("kvstore_operation_seconds", help_text, self._operation_latencies, ("operation", "level"))
        help_text = "The time taken to commit a batch of writes to disk, including fsync."
        self._histogram("kvstore_commit_seconds", help_text, lambda: {(): self.commits})
        help_text = (
            "The number of lock, election and vote requests. The outcome is `ok`, an error code, or `gone` if the "
            "client disconnected. A growing count of `lock-lost` means that holders renew their leases too late."
        )
        self.lock_requests: defaultdict[tuple[str, ...], int] = defaultdict(int)
        """The counts by operation and outcome."""
        self.counter("kvstore_lock_requests", help_text, self.lock_requests.copy, ("operation", "outcome"))
        help_text = "The time that clients waited to acquire a lock. It does not count as request latency."
        waits = Definition("kvstore_lock_wait_seconds", "histogram", help_text)
        self._define(waits)
        self.lock_waits = Histogram(waits.name, waits.help, registry=self._registry, buckets=WAIT_BOUNDS_S)
        help_text = "Always 1. The label shows the kvstore version that this node runs."
        self.gauge("kvstore_build_info", help_text, lambda: {(VERSION,): 1}, ("version",))
        ProcessCollector(registry=self._registry)

    def count_request(
        self,
        method: str,
        level: str,
        status: int,
        operation: str,
        operation_status: int,
        seconds: float | None,
        count: int = 1,
    ) -> None:
        """Count a finished HTTP request, or `count` equal ones that have no latency.

        `level` is empty if the request has no consistency level. `operation_status` is 0 unless the operation counts
        under another status than its response has. `seconds` is None if the duration is not latency, such as a wait for
        a lock.
        """
        series = self._series.get((method, level, status, operation, operation_status))
        if series is None:
            name = method if method in METHODS else "other"
            series = self._series.setdefault((name, level, status, operation, operation_status), LatencySeries())
        series.count += count
        if seconds is not None:
            series.observe(seconds)

    def operations(self) -> dict[OperationKey, LatencySeries]:
        """Return a copy of the counters of all requests that are operations."""
        return _summed(
            ((operation, level, operation_status or status), series)
            for (_, level, status, operation, operation_status), series in self._series.items()
            if operation != NO_OPERATION
        )

    def gauge(self, name: str, help: str, read: Read, labels: tuple[str, ...] = ()) -> None:
        """Register a gauge whose value `read` returns on each scrape. Raises ValueError for a duplicate name."""
        self.register(Definition(name, "gauge", help, labels), read)

    def counter(self, name: str, help: str, read: Read, labels: tuple[str, ...] = ()) -> None:
        """Register a counter whose value `read` returns on each scrape. Give the name without the `_total` suffix."""
        self.register(Definition(name, "counter", help, labels), read)

    def exposition(self, is_visible: LabelFilter = lambda _: True) -> bytes:
        """Return the series whose labels pass the filter, in the Prometheus text format of CONTENT_TYPE."""
        return prometheus_client.generate_latest(_VisibleSeries(self._registry, is_visible))

    def collect(self) -> Iterator[Metric]:
        """Yield the current metric families. The Prometheus registry calls this method once for each scrape."""
        for family in self._families:
            yield family()

    def register(self, definition: Definition, read: Read) -> None:
        """Register a gauge or a counter whose value `read` returns on each scrape."""
        kind = GaugeMetricFamily if definition.type == "gauge" else CounterMetricFamily

        def family() -> Metric:
            metric, current = kind(definition.name, definition.help, labels=definition.labels), read()
            for values, value in current.items() if isinstance(current, Mapping) else [((), current)]:
                metric.add_metric(values, value)
            return metric

        self._define(definition)
        self._families.append(family)

    def _histogram(self, name: str, help: str, read: Callable[[], Latencies], labels: tuple[str, ...] = ()) -> None:
        def family() -> Metric:
            metric = HistogramMetricFamily(name, help, labels=labels)
            bounds = [*map(repr, LATENCY_BOUNDS_S), "+Inf"]
            for values, times in read().items():
                metric.add_metric(values, list(zip(bounds, accumulate(times.buckets), strict=True)), times.seconds)
            return metric

        self._define(Definition(name, "histogram", help, labels))
        self._families.append(family)

    def _define(self, definition: Definition) -> None:
        if definition.name in self.definitions:
            raise ValueError(f"metric {definition.name} is registered already")
        self.definitions[definition.name] = definition

    def _request_counts(self) -> MetricValue:
        return _counts(_summed((key[:3], series) for key, series in self._series.items()))

    def _operation_counts(self) -> MetricValue:
        return _counts(self.operations())

    def _request_latencies(self) -> Latencies:
        return _summed((key[:2], series) for key, series in self._series.items())

    def _operation_latencies(self) -> Latencies:
        return _summed((key[:2], series) for key, series in self.operations().items())


class DeclaredMetrics[Parts]:
    """Collects metrics that are declared as functions of a node's parts, so that they can be listed without a node.

    Each function has the name of its metric, without the `_total` of a counter. It runs only when /metrics is scraped,
    so these metrics add no cost to requests.
    """

    def __init__(self) -> None:
        self.readers: dict[Definition, Callable[[Parts], MetricValue]] = {}

    def gauge[Function: Callable[..., MetricValue]](self, help: str, *labels: str) -> Callable[[Function], Function]:
        return self._declare("gauge", help, *labels)

    def counter[Function: Callable[..., MetricValue]](self, help: str, *labels: str) -> Callable[[Function], Function]:
        return self._declare("counter", help, *labels)

    def register(self, metrics: Metrics, parts: Parts) -> None:
        for definition, read in self.readers.items():
            metrics.register(definition, partial(read, parts))

    def _declare[Function: Callable[..., MetricValue]](
        self, type: Literal["gauge", "counter"], help: str, *labels: str
    ) -> Callable[[Function], Function]:
        def add(read: Function) -> Function:
            self.readers[Definition(read.__name__, type, help, labels)] = read
            return read

        return add


def _summed[Key](pairs: Iterable[tuple[Key, LatencySeries]]) -> dict[Key, LatencySeries]:
    """Add up the series that have the same key."""
    sums: defaultdict[Key, LatencySeries] = defaultdict(LatencySeries)
    for key, series in pairs:
        sums[key] += series
    return dict(sums)


def _counts(by_key: Mapping[tuple[str, str, int], LatencySeries]) -> ValuesByLabel:
    return {(name, level, str(status)): series.count for (name, level, status), series in by_key.items()}


@dataclass
class _VisibleSeries(Collector):
    source: Collector
    is_visible: LabelFilter

    def collect(self) -> Iterator[Metric]:
        for family in self.source.collect():
            family.samples = [sample for sample in family.samples if self.is_visible(sample.labels)]
            yield family
