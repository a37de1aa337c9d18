"""Sends the progress requests that prove a client's mirrors to be current. The streams from one node share them."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from math import inf

import msgspec

from kvstore.api.headers.watch_progress import WATCHES_PER_REQUEST_MAX, node_id_of
from kvstore.api.paths import WATCH_PROGRESS
from kvstore.backends.cluster.encoding.requests import JSON
from kvstore.backends.cluster.encoding.responses import decode_response, error_of_fields, problem_fields_of
from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.events import Confirm, Freshness
from kvstore.errors import KvstoreError, ReadFailed, TooLarge
from kvstore.scheduling import pauses, timers
from kvstore.scheduling.tasks import start_background_task

TIMEOUT_S = 2.0
"""A stream is given up if none of its requests succeeds for this long. A cluster routes around a lost node sooner."""
HEARTBEAT_S = 2.5
"""Within this time, a working node sends something on each stream, and one that is cut off refuses a request."""
SLOW_TIMEOUT_S = 10.0
"""Replaces TIMEOUT_S while responses are late but the stream is alive. Leaving a busy node only adds to the load."""
REQUESTS_PER_STREAM_MAX = 3
"""Requests overlap, so that a slow one does not delay the next. The limit protects a node that hangs."""
PENDING_CHECKS_MAX = 100
"""How many results a stream keeps while its events lag. Dropping the newest only delays a confirmation."""


class _Progress(msgspec.Struct):
    events: list[int | None]


@dataclass(eq=False)
class CheckedStream:
    """The state of the progress requests for one watch stream."""

    watch_id: str
    freshness: Freshness
    abort: Callable[[KvstoreError], None]
    """Makes the stream fail with this error."""
    applied_events: int
    requests: int = 0
    unanswered_since_s: float | None = None
    checks: list[tuple[int, Confirm]] = field(default_factory=list)
    """The answered checks, each with the number of events that must be applied first."""
    now_s: Callable[[], float] = lambda: -inf
    received_s: float = -inf
    """When the last events or the last heartbeat arrived."""

    def note_applied(self, events: int) -> None:
        self.received_s = self.now_s()
        self.applied_events += events
        checks, self.checks = self.checks, []
        for needed, confirm in checks:
            self.confirm_after(needed, confirm)

    def confirm_after(self, needed: int, confirm: Confirm) -> None:
        if needed <= self.applied_events:
            try:
                confirm()
            except TooLarge as error:
                self.abort(error)
        elif len(self.checks) < PENDING_CHECKS_MAX:
            self.checks.append((needed, confirm))


class ProgressRequests:
    """The progress requests of one client on one event loop."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._groups: dict[tuple[str, int, float], _StreamGroup] = {}

    @contextmanager
    def checking(self, endpoint: str, stream: CheckedStream) -> Iterator[None]:
        """Check a stream at once, and then at its interval until the block ends."""
        key = endpoint, node_id_of(stream.watch_id), stream.freshness.interval_s
        if (group := self._groups.get(key)) is None:
            group = self._groups[key] = _StreamGroup(self._nodes, endpoint, stream.freshness.interval_s)
        group.streams[stream] = None
        stream.now_s = group.now_s
        stream.freshness.check_now = partial(group.check_soon, stream)
        group.check_soon(stream)
        try:
            yield
        finally:
            del group.streams[stream]
            if not group.streams:
                self._groups.pop(key).stop()


class _StreamGroup:
    """The streams that have the same endpoint, node and interval."""

    def __init__(self, nodes: Nodes, endpoint: str, interval_s: float) -> None:
        self._nodes = nodes
        self._endpoint = endpoint
        self._interval_s = interval_s
        self._loop = asyncio.get_running_loop()
        self.streams: dict[CheckedStream, None] = {}
        self._due: dict[CheckedStream, None] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._timer = timers.call_later(interval_s, self._check_all)
        self._timeout_s = HEARTBEAT_S
        """The timeout of a request. It grows with the time that the last one took."""

    def now_s(self) -> float:
        return self._nodes.now_s() - pauses.paused_s()

    def stop(self) -> None:
        if not self._loop.is_closed():
            self._timer.cancel()
            for task in self._tasks:
                task.cancel()

    def check_soon(self, stream: CheckedStream) -> None:
        self._due[stream] = None
        self._loop.call_soon(self._send_due)

    def _check_all(self) -> None:
        self._timer = timers.call_later(self._interval_s, self._check_all)
        self._due = self.streams.copy()
        self._send_due()

    def _send_due(self) -> None:
        due = [stream for stream in self._due if stream in self.streams]
        ready = [stream for stream in due if stream.requests < REQUESTS_PER_STREAM_MAX]
        self._due = {stream: None for stream in due if stream.requests >= REQUESTS_PER_STREAM_MAX}
        for stream in ready:
            stream.requests += 1
        for start in range(0, len(ready), WATCHES_PER_REQUEST_MAX):
            task = start_background_task(self._check(ready[start : start + WATCHES_PER_REQUEST_MAX]), "kvstore mirror")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _check(self, streams: list[CheckedStream]) -> None:
        began_s = self.now_s()
        for stream in streams:
            if stream.unanswered_since_s is None:
                stream.unanswered_since_s = began_s
        try:
            unanswered = streams
            while unanswered:
                unanswered = await self._request(unanswered)
        except KvstoreError as error:
            now_s = self.now_s()
            has_no_response = isinstance(error.__cause__, KvstoreError)
            for stream in unanswered:
                is_slow = has_no_response and stream.received_s > now_s - HEARTBEAT_S
                limit_s = now_s - (SLOW_TIMEOUT_S if is_slow else TIMEOUT_S)
                if stream.unanswered_since_s is not None and stream.unanswered_since_s <= limit_s:
                    stream.abort(error)
        self._timeout_s = min(max(HEARTBEAT_S, 2 * (self.now_s() - began_s)), SLOW_TIMEOUT_S)
        for stream in streams:
            stream.requests -= 1
        if self._due:
            self._send_due()

    async def _request(self, streams: list[CheckedStream]) -> list[CheckedStream]:
        """Send one request, and return the streams that it left unanswered. Raise KvstoreError if it answered none."""
        confirms = [stream.freshness.begin_check() for stream in streams]
        counts = await self._event_counts([stream.watch_id for stream in streams])
        if len(counts) != len(streams) or all(count is None for count in counts):
            raise ReadFailed("the node cannot confirm that the watch is current")
        unanswered = []
        for stream, confirm, count in zip(streams, confirms, counts, strict=True):
            if count is None:
                unanswered.append(stream)
            else:
                stream.unanswered_since_s = None
                stream.confirm_after(count, confirm)
        return unanswered

    async def _event_counts(self, watch_ids: list[str]) -> list[int | None]:
        body = msgspec.json.encode({"watches": watch_ids})
        send = self._nodes.connections.send
        try:
            response = await send(self._endpoint, "POST", WATCH_PROGRESS, self._timeout_s, headers=JSON, body=body)
        except KvstoreError as error:  # The request changes nothing, although it is a POST.
            raise ReadFailed(error.detail) from error
        if response.status >= 400:
            raise error_of_fields(response.status, problem_fields_of(response), response.headers, True)
        return decode_response(response, lambda it: msgspec.json.decode(it.body, type=_Progress).events, is_read=True)
