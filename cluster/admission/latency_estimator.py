"""Predicts the latency of a request that starts now.

The prediction starts from the latency of recently finished requests. Each additional request in flight since then adds
the time that the server needs for one request at its best throughput. With fewer requests in flight, the prediction
falls only in proportion to their number, because part of the delay has other causes, such as peers, rejected requests
and other processes.

The last two measurement windows give two estimates. The low estimate is the delay that is certainly present, and the
high estimate is the delay that a timeout must allow for.
"""

GROUP = 64
"""Under load, about this many requests share one commit and one message, so they do not wait for each other."""
IDLE_DECAY = 0.85
"""The factor by which the latency estimate shrinks after a measurement window in which no request finished.

The estimate must decay, because a high estimate may itself be the reason why no request was admitted.
"""
IDLE_DECAY_S = 0.2
"""A latency estimate above this value decays more slowly while no request finishes.

Slow requests finish rarely, so it is normal for them to leave most measurement windows without a sample.
"""
SMOOTHING = 0.3
"""The weight of the latest measurement in the moving average of the request throughput."""
BEST_RATE_DECAY = 0.99
"""The factor by which the highest observed throughput is reduced after each measurement.

The latency estimator thus notices within a few seconds when the machine has become slower.
"""


class LatencyEstimator:
    """Estimates request latency from the measurements that the admission controller reports once per window."""

    __slots__ = ("_best_rate", "_newest_s", "_previous_s", "_rate", "_reference")

    def __init__(self) -> None:
        self._rate = 0.0
        self._best_rate = 0.0
        self.forget()

    def forget(self) -> None:
        """Discard the latency samples, but keep the measured throughput."""
        self._newest_s = 0.0
        self._previous_s = 0.0
        self._reference = GROUP

    def record_window(self, took_s: float, in_flight: int, rate: float) -> None:
        """Record one measurement: the mean latency, the number of requests in flight, and the requests finished per
        second.
        """
        self._previous_s = self._newest_s or took_s
        self._newest_s = took_s
        self._reference = max(in_flight, GROUP)
        self._rate += SMOOTHING * (rate - self._rate)
        self._best_rate = max(self._best_rate * BEST_RATE_DECAY, self._rate)

    def record_empty_window(self) -> None:
        """Reduce the latency estimate after a measurement window that had no latency samples."""
        factor = IDLE_DECAY ** min(1.0, IDLE_DECAY_S / max(self._newest_s, IDLE_DECAY_S))
        self._previous_s *= factor
        self._newest_s *= factor

    def low_estimate_s(self, in_flight: int) -> float:
        """Return the latency that a new request will at least have, or 0 if there are no samples."""
        return self._scaled(min(self._newest_s, self._previous_s), in_flight)

    def high_estimate_s(self, in_flight: int) -> float:
        """Return the latency that the timeout of a new request must allow for, or 0 if there are no samples."""
        return self._scaled(max(self._newest_s, self._previous_s), in_flight)

    def _scaled(self, wait_s: float, in_flight: int) -> float:
        extra = max(in_flight, GROUP) - self._reference
        each_s = wait_s / self._reference
        if extra > 0 and self._best_rate > 0:
            each_s = min(each_s, 1 / self._best_rate)
        return wait_s + extra * each_s
