"""Makes the ids with which a write of one key is safe to retry, at no extra cost for its first attempt."""

from __future__ import annotations

import secrets
from collections.abc import Mapping

from msgspec import Struct

from kvstore.api import request_ids
from kvstore.cluster.runtime.clock import SystemClock

SAMPLE_S_MAX = 1.0
"""The time in a slower response is too inexact to use."""
VALID_S = 3_600.0
"""How long the client's own clock is trusted to keep pace with a node's."""
STEP_MS_MAX = 1_000


class _ClockSample(Struct, frozen=True, gc=False):
    """A node's clock, and both clocks of this machine at that moment."""

    node_ms: int
    wall_ms: int
    monotonic_s: float


class RequestIdSeries:
    """The writes under one random client id."""

    def __init__(self) -> None:
        self.client = secrets.randbits(60)
        self.next_number = 0
        self.created_ms = 0
        self.unfinished: dict[int, None] = {}
        """The numbers of the writes that may still be retried, in ascending order."""


class IssuedRequestId(Struct, frozen=True, gc=False):
    """An id that was handed out."""

    key: str
    series: RequestIdSeries
    number: int


class RequestIds:
    """The ids of one client in one process."""

    def __init__(self) -> None:
        self._clock = SystemClock()
        self._samples: dict[str, _ClockSample] = {}
        self._without_ids: set[str] = set()
        """The endpoints whose last response had no time, because they do not support request ids."""
        self._series = {True: RequestIdSeries(), False: RequestIdSeries()}
        """One series for writes that start on the event loop, and one for those that start on the calling thread."""

    def note_time(self, endpoint: str, headers: Mapping[str, str], took_s: float) -> None:
        """Remember the node's clock from a response. Ids carry the cluster's time, so the client's may be wrong."""
        text = headers.get(request_ids.CLUSTER_TIME, "")
        if not (len(text) == 13 and text.isascii() and text.isdigit()):
            self._samples.pop(endpoint, None)
            self._without_ids.add(endpoint)
        elif took_s <= SAMPLE_S_MAX:
            self._without_ids.discard(endpoint)
            self._samples[endpoint] = _ClockSample(int(text), self._clock.wall_ms(), self._clock.monotonic_s())

    def supports_request_ids(self, endpoint: str) -> bool:
        """Return True if the last response from there came from a node of a cluster that supports request ids."""
        return endpoint in self._samples

    def needs_time(self, endpoint: str) -> bool:
        """Return True if the node may support request ids, but its clock is not known or was read too long ago."""
        return endpoint not in self._without_ids and self._node_ms(endpoint) is None

    def _node_ms(self, endpoint: str) -> int | None:
        if (sample := self._samples.get(endpoint)) is None:
            return None
        passed_s = self._clock.monotonic_s() - sample.monotonic_s
        has_slept = abs(self._clock.wall_ms() - sample.wall_ms - passed_s * 1000) > STEP_MS_MAX
        return None if passed_s > VALID_S or has_slept else sample.node_ms + int(passed_s * 1000)

    def issue(self, endpoint: str, *, is_on_loop: bool = True) -> IssuedRequestId | None:
        """Return a new id, or None if that node has not yet shown its clock and its support for ids."""
        if (now_ms := self._node_ms(endpoint)) is None:
            return None
        series = self._series[is_on_loop]
        if now_ms < series.created_ms - STEP_MS_MAX:  # Times never decrease within a series.
            series = RequestIdSeries()
            self._series[is_on_loop] = series
        number = series.next_number
        series.next_number += 1
        series.created_ms = max(series.created_ms, now_ms)
        if is_on_loop:
            series.unfinished[number] = None
        # Writes on the calling thread run one at a time, so all earlier ones have ended or were interrupted.
        lowest = next(iter(series.unfinished), number)
        return IssuedRequestId(
            request_ids.to_idempotency_key(series.client, number, series.created_ms, lowest), series, number
        )

    def finish(self, issued: IssuedRequestId, *, is_known: bool) -> None:
        """End a write. If its outcome is unknown, its series ends too, so that nodes keep its result for a retry."""
        if is_known:
            issued.series.unfinished.pop(issued.number, None)
            return
        for is_on_loop in (True, False):
            if self._series[is_on_loop] is issued.series:
                self._series[is_on_loop] = RequestIdSeries()
