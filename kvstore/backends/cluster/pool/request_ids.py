"""Issues request ids: idempotency keys that consist of a client id, a sequence number and a timestamp.

A request id makes a write of one key safe to retry, at no extra cost for the first attempt. The timestamp must follow
the cluster's clock, so this module also tracks the clock of each node. kvstore/api/idempotency/request_ids.py defines
the format.
"""

import os
from collections.abc import Mapping

from msgspec import Struct

from kvstore.api.idempotency import request_ids
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.process.forks import this_process
from kvstore.scheduling import waits

SAMPLE_S_MAX = 1.0
"""The longest round trip for which the timestamp in a node's response is accurate enough to estimate its clock."""
VALID_S = 3_600.0
"""How long a sample of a node's clock is used. After that, the client's clock may have drifted too far."""
STEP_MS_MAX = 1_000
"""A clock that jumps by more than this is treated as reset, for example after the machine was suspended."""


class _ClockSample(Struct, frozen=True, gc=False):
    """A reading of a node's clock, with this machine's wall clock and monotonic clock at the same moment."""

    second: str
    """The digits of `node_ms` without its milliseconds."""
    node_ms: int
    wall_ms: int
    monotonic_s: float


class RequestIdSeries:
    """A random client id and a counter, which together give each write a unique id for deduplicating retries."""

    def __init__(self) -> None:
        self.client = int.from_bytes(os.urandom(8)) >> 4  # 60 random bits
        self.process = this_process()
        """The only process that may use the series. A forked child would repeat the ids of its parent."""
        self.next_number = 0
        self.created_ms = 0
        self.unfinished: dict[int, None] = {}
        """The numbers of the writes that may still be retried, in ascending order."""


class IssuedRequestId(Struct, frozen=True, gc=False):
    """The id that lets nodes deduplicate retries of one write, with the counter and sequence number it came from."""

    key: str
    series: RequestIdSeries
    number: int
    is_blocking: bool


class RequestIds:
    """Issues request ids, the sequence-numbered idempotency keys of one client's writes."""

    def __init__(self) -> None:
        self._clock = SystemClock()
        self._samples: dict[str, _ClockSample] = {}
        self._without_ids: set[str] = set()
        """The endpoints whose last response had no time. A node omits it while a wrong clock would spoil the ids."""
        self._loop_series = RequestIdSeries()
        """The series that all writes on the event loop share."""
        self._free_series: list[RequestIdSeries] = []
        """The series that no blocking call is using. Each such call takes one for itself, so threads need no lock."""

    def note_time(self, endpoint: str, headers: Mapping[str, str], took_s: float) -> None:
        """Record the node's clock from a response. Request ids use the cluster's time, because the client's may be
        wrong.
        """
        text = headers.get(request_ids.CLUSTER_TIME, "")
        if (sample := self._samples.get(endpoint)) is not None and text.startswith(sample.second):
            return  # Reading both local clocks for every response would cost more than it gains.
        if not (len(text) == 13 and text.isascii() and text.isdigit()):
            self._samples.pop(endpoint, None)
            self._without_ids.add(endpoint)
        elif took_s <= SAMPLE_S_MAX:
            self._without_ids.discard(endpoint)
            self._samples[endpoint] = _ClockSample(
                text[:-3], int(text), self._clock.wall_ms(), self._clock.monotonic_s()
            )

    def supports_request_ids(self, endpoint: str) -> bool:
        """Return True if this endpoint has reported its time, and has not omitted it since."""
        return endpoint in self._samples

    def needs_time(self, endpoint: str) -> bool:
        """Return True if the node may report its time, but its clock is not known or was read too long ago."""
        return endpoint not in self._without_ids and self.node_ms(endpoint) is None

    def node_ms(self, endpoint: str) -> int | None:
        """Return the time on the node's clock in Unix milliseconds, or None if it is not known."""
        if (sample := self._samples.get(endpoint)) is None:
            return None
        passed_s = self._clock.monotonic_s() - sample.monotonic_s
        has_slept = abs(self._clock.wall_ms() - sample.wall_ms - passed_s * 1000) > STEP_MS_MAX
        return None if passed_s > VALID_S or has_slept else sample.node_ms + int(passed_s * 1000)

    def issue(self, endpoint: str) -> IssuedRequestId | None:
        """Return a new request id, or None if the node's clock is not known."""
        if (now_ms := self.node_ms(endpoint)) is None:
            return None
        is_blocking = waits.is_blocking()
        try:
            series = self._free_series.pop() if is_blocking else self._loop_series
        except IndexError:
            series = RequestIdSeries()
        if (
            not series.process.is_current() or now_ms < series.created_ms - STEP_MS_MAX
        ):  # Times never decrease in a series.
            series = RequestIdSeries()
            if not is_blocking:
                self._loop_series = series
        number = series.next_number
        series.next_number += 1
        series.created_ms = max(series.created_ms, now_ms)
        series.unfinished[number] = None
        key = request_ids.to_idempotency_key(series.client, number, series.created_ms, next(iter(series.unfinished)))
        return IssuedRequestId(key, series, number, is_blocking)

    def finish(self, issued: IssuedRequestId, *, is_known: bool) -> None:
        """Record that a write with a request id has ended and will not be retried automatically.

        Later request ids with the same client id allow nodes to discard this write's result. If the outcome is unknown,
        the application may still retry, so later writes switch to a new client id.
        """
        if is_known:
            issued.series.unfinished.pop(issued.number, None)
            if issued.is_blocking:
                self._free_series.append(issued.series)
        elif self._loop_series is issued.series:
            self._loop_series = RequestIdSeries()
