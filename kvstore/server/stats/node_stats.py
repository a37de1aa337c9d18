"""Measures the performance of this node: request rates, commit latency, peer round trips and event loop lag.

This adds no work to a request, because the existing request counters are only copied once a second.
"""

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from kvstore.api.operations import OPERATIONS
from kvstore.cluster.model.stats import LatencyStats, StatsSample, TrafficStats
from kvstore.cluster.node import ClusterNode
from kvstore.server.file_probe import FileProbe
from kvstore.server.metrics import VERSION, LatencySeries, Metrics, OperationKey
from kvstore.server.stats import windows
from kvstore.server.stats.disk_timing import CommitTimer
from kvstore.server.stats.recent_traffic import RecentTraffic
from kvstore.server.stats.windows import RECENT_S, WINDOW_S, DurationSamples
from kvstore.storage.engine import StorageError

DISK_PROBES = 5
"""The number of recent commits that are needed for a meaningful median of the commit latency."""
DISK_PROBE_TIMEOUT_S = 0.4
"""The longest time that a statistics request waits for the commits that probe the disk."""
_WRITES = {"delete prefix", *OPERATIONS} - {"get"}


class _CounterSnapshot(NamedTuple):
    """The CPU time and the request counters of this process at one moment."""

    at_s: float
    cpu_s: float
    requests: Mapping[OperationKey, LatencySeries]
    weak_write_batches: int


class NodeStats:
    """Collects the performance statistics of this node over a sliding window of a few seconds."""

    def __init__(self, cluster: ClusterNode, commit_timer: CommitTimer, metrics: Metrics, data_directory: Path) -> None:
        self._cluster = cluster
        self._commits = cluster.services.commits
        self._metrics = metrics
        self._topology = cluster.services.topology
        now_s = cluster.context.clock.monotonic_s
        self._now_s = now_s
        self._started_s = now_s()
        self._data_size = FileProbe(lambda: _size_of_files(data_directory), "measure the data directory")
        self._traffic = RecentTraffic()
        self._lags = DurationSamples(now_s)
        self._stalls = DurationSamples(now_s)
        self._commit_timer = commit_timer
        self._commit_times = commit_timer.samples
        self._round_trips: defaultdict[int, DurationSamples] = defaultdict(lambda: DurationSamples(now_s))
        self._snapshots = deque([self._snapshot_counters()], maxlen=WINDOW_S + 1)
        self.stalled_s = 0.0
        """The total time since startup in which this process was due to run but did not get a CPU."""

    def record_loop_lag(self, now_s: float, late_s: float, stalled_s: float) -> None:
        """Record how late a timer fired and how much of that was a stall. Copy the request counters if that is due."""
        self._lags.add(late_s)
        self._stalls.add(stalled_s)
        self.stalled_s += stalled_s
        if now_s - self._snapshots[-1].at_s >= 1:
            self._snapshots.append(self._snapshot_counters())
            self._record_traffic(self._snapshots[-1])

    def _record_traffic(self, snapshot: _CounterSnapshot) -> None:
        self._traffic.record(self._cluster.context.clock.wall_ms() / 1000, windows.traffic_totals(snapshot.requests))

    def record_round_trip(self, node_id: int, round_trip_s: float) -> None:
        self._round_trips[node_id].add(round_trip_s)

    def round_trips(self) -> dict[str, LatencyStats]:
        """Return the round-trip statistics of each peer that has recently replied to a heartbeat, by node name."""
        members = self._topology().members
        return {
            member.name: times for member in members if (times := self._round_trips[member.node_id].latency_stats())
        }

    async def sample(self, with_traffic: bool) -> StatsSample:
        """Return this node's current statistics.

        Without `with_traffic`, this waits up to DISK_PROBE_TIMEOUT_S to measure an idle disk.
        """
        if not with_traffic:
            await self._probe_disk()
        try:
            data_bytes = await self._data_size.read()
        except OSError:
            data_bytes = None
        first = self._snapshots[0]
        last = self._snapshot_counters()
        self._record_traffic(last)
        window_s = last.at_s - first.at_s
        total, requests = windows.traffic_between(first.requests, last.requests, window_s)
        return StatsSample(
            window_s=round(window_s, 1),
            total=total,
            requests=requests,
            round_trips=self.round_trips(),
            commit=self._commit_latency(),
            loop_lag=self._lags.latency_stats(),
            stalled=round(min(1.0, sum(self._stalls.within(RECENT_S)) / RECENT_S), 2),
            cpu=round((last.cpu_s - first.cpu_s) / window_s, 2),
            disk_free_bytes=self._cluster.disk_monitor.free_bytes,
            unfit=self._cluster.own_problems(),
            history=self._traffic.intervals() if with_traffic else [],
            version=VERSION,
            uptime_s=int(last.at_s - self._started_s),
            data_bytes=data_bytes,
            weak_writes=sum(map(_weak_writes_in, requests)) + last.weak_write_batches - first.weak_write_batches,
        )

    async def _probe_disk(self) -> None:
        """Make small commits until there are enough recent samples of the commit latency. Skip this on an unhealthy
        node.
        """
        if self._cluster.health.flags:
            return
        with suppress(TimeoutError, StorageError):
            async with asyncio.timeout(DISK_PROBE_TIMEOUT_S):
                while len(self._commit_times.within(RECENT_S / 2)) < DISK_PROBES:
                    await self._commits.wait(self._cluster.sickness_monitor.probe_disk())

    def _commit_latency(self) -> LatencyStats | None:
        """Return the commit latency. If no commit has finished recently, include the time of the commit in progress."""
        times = self._commit_times.latency_stats()
        since_s = self._commit_timer.since_s
        if since_s is None or self._commit_times.within(RECENT_S / 2):
            return times
        so_far_ms = windows.to_rounded_ms(self._now_s() - since_s)
        times = times or LatencyStats(so_far_ms, so_far_ms, so_far_ms)
        return LatencyStats(times.p50_ms, max(times.p99_ms, so_far_ms), max(times.now_ms, so_far_ms))

    def _snapshot_counters(self) -> _CounterSnapshot:
        return _CounterSnapshot(
            self._now_s(), time.process_time(), self._metrics.operations(), self._metrics.weak_write_batches
        )


def _weak_writes_in(row: TrafficStats) -> int:
    return row.count if row.level in ("weak", "eventual") and row.operation in _WRITES else 0


def _size_of_files(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.iterdir() if file.is_file())
