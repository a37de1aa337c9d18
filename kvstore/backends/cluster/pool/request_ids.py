"""Issues request ids: idempotency keys that consist of a client id, a sequence number and a timestamp.

A request id makes a write of one key safe to retry, at no extra cost for the first attempt. The timestamp must follow
the cluster's clock, so this module also tracks the clock of each node. kvstore/api/request_ids.py defines the format.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping

from msgspec import Struct

from kvstore.api import request_ids
from kvstore.cluster.runtime.clock import SystemClock

SAMPLE_S_MAX = 1.0
"""The longest round trip for which the timestamp in a node's response is accurate enough to estimate its clock."""
VALID_S = 3_600.0
"""How long a sample of a node's clock is used. After that, the client's clock may have drifted too far."""
STEP_MS_MAX = 1_000
"""A clock that jumps by more than this is treated as reset, for example after the machine was suspended."""


class _ClockSample(Struct, frozen=True, gc=False):
    """A reading of a node's clock, with this machine's wall clock and monotonic clock at the same moment."""

    node_ms: int
    wall_ms: int
    monotonic_s: float


class RequestIdSeries:
    """A random client id and a counter, which together give each write a unique id for deduplicating retries."""

    def __init__(self) -> None:
        self.client = secrets.randbits(60)
        self.next_number = 0
        self.created_ms = 0
        self.unfinished: dict[int, None] = {}
        """The numbers of the writes that may still be retried, in ascending order."""


class IssuedRequestId(Struct, frozen=True, gc=False):
    """The id that lets nodes deduplicate retries of one write, with the counter and sequence number it came from."""

    key: str
    series: RequestIdSeries
    number: int


class RequestIds:
    """Issues request ids, the sequence-numbered idempotency keys of one client's writes in one process."""

    def __init__(self) -> None:
        self._clock = SystemClock()
        self._samples: dict[str, _ClockSample] = {}
        self._without_ids: set[str] = set()
        """The endpoints that do not support request ids, as shown by a last response without the cluster time header.
        """
        self._series = {True: RequestIdSeries(), False: RequestIdSeries()}
        """The two counters for request ids: one for writes sent from the event loop, and one for the caller's thread.
        """

    def note_time(self, endpoint: str, headers: Mapping[str, str], took_s: float) -> None:
        """Record the node's clock from a response. Request ids use the cluster's time, because the client's may be
        wrong.
        """
        text = headers.get(request_ids.CLUSTER_TIME, "")
        if not (len(text) == 13 and text.isascii() and text.isdigit()):
            self._samples.pop(endpoint, None)
            self._without_ids.add(endpoint)
        elif took_s <= SAMPLE_S_MAX:
            self._without_ids.discard(endpoint)
            self._samples[endpoint] = _ClockSample(int(text), self._clock.wall_ms(), self._clock.monotonic_s())

    def supports_request_ids(self, endpoint: str) -> bool:
        """Return True if this endpoint's last response came from a node whose cluster supports request ids."""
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
        """Return a new request id, or None if the node's clock or its support for request ids is not known yet."""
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
        """Record that a write with a request id has ended and will not be retried automatically.

        Later request ids with the same client id allow nodes to discard this write's result. If the outcome is unknown,
        the application may still retry, so later writes switch to a new client id.
        """
        if is_known:
            issued.series.unfinished.pop(issued.number, None)
            return
        for is_on_loop in (True, False):
            if self._series[is_on_loop] is issued.series:
                self._series[is_on_loop] = RequestIdSeries()
