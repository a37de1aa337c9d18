"""Detects unresponsive nodes. Any response proves that a node is alive, and a node that has been quiet is probed.

A node that is paused, partitioned or powered off leaves its connections open and sends nothing. So does a healthy node
that is working on a slow request. A short probe request tells the two apart, so that the client neither wastes time on
a dead node nor gives up on a busy one.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any

from kvstore.errors import KvstoreError, NoNodeReachable
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers, waits

QUIET_S = 0.2
"""A node that has responded within this time counts as alive without a probe."""
PROBE_TIMEOUT_S = 0.6
"""How long a near node may take to respond to a probe. It is short enough to fail over within one second."""
PROBE_TIMEOUT_S_MAX = 5.0
"""The probe timeout doubles after each failed probe, up to this value, because the network may just be slow."""
SLOW_PROBE_S = 0.02
"""A node that responds to a probe sooner than this is not busy."""
BUSY_FACTOR = 5
"""After a slow probe, later ones may take this many times as long, until the node serves a request quickly again.

A write that leaves a busy node keeps running there, so its retry adds to the load and competes for the same keys.
"""
PROBE_ROUND_TRIPS = 5
"""A probe of a distant node may take this many round trips. On a new TLS connection it needs up to four."""
LOOP_LAG_S = 0.1
"""If a timer fires this much too late, the client itself was busy, and the delay is not blamed on the node.
"""
RESULT_WAIT_S = 0.01
"""How long a request waits past its deadline for a probe with the same deadline, whose error says what went wrong."""
SUSPECT_S = 0.25
"""A node is suspected to be down if a probe takes longer than this.

A request that may safely run twice is then sent to another node as well.
"""
SUSPECT_S_MAX = 0.4
"""The upper limit of the time after which a node is suspected to be down.

On a loaded machine all probes are slow, so a probe may take twice as long as the previous one, up to this limit.
"""
PROBE_INTERVAL_S = 0.35
"""The time between liveness probes of a node while a request, such as a wait for a lock, is pending there.

The goal is to fail over within one second. This interval plus SUSPECT_S is the time to detect a dead node, which leaves
over a third of a second for another node to respond.
"""
LOCK_WAIT_SILENCE_S_MAX = 5.0
"""How long a node may be unresponsive before the client abandons a wait for a lock at that node.

The limit is generous, because the client may lose its position in the lock's queue at another node.
"""

SendProbe = Callable[[str, float, float], Awaitable[KvstoreError | None]]
"""A function that probes an endpoint, with one timeout for the response and one for connecting.

It returns None if the node responded, and else the error.
"""


@dataclass(slots=True)
class _NodeLiveness:
    """What the client knows about whether one node is alive, from its responses and from liveness probes."""

    last_response_s: float = float("-inf")
    probe_timeout_s: float = PROBE_TIMEOUT_S
    last_probe_duration_s: float = 0.0
    """How long the last successful probe took."""
    round_trip_s: float = math.inf
    """The duration of the fastest request since the node last failed a probe."""

    @property
    def distance_s(self) -> float:
        """The time that a probe may need because of the node's distance alone."""
        return 0.0 if self.round_trip_s == math.inf else min(PROBE_ROUND_TRIPS * self.round_trip_s, PROBE_TIMEOUT_S_MAX)


class LivenessProbe:
    """Tracks which of a client's nodes are responsive.

    The requests on the event loop share one probe of each node. A blocking call sends its own probes.
    """

    def __init__(self, send_probe: SendProbe) -> None:
        self._nodes: defaultdict[str, _NodeLiveness] = defaultdict(_NodeLiveness)
        self._send_probe = send_probe
        self._now_s: Callable[[], float] = monotonic
        self._running: set[waits.Task[KvstoreError | None]] = set()
        """The probes that are in progress on the event loop."""
        self._latest: dict[tuple[str, bool], tuple[float, waits.Task[KvstoreError | None]]] = {}
        """The latest of them for each endpoint and kind, and until when other requests may share it."""
        self._waiting_calls = 0
        self._is_closed = False

    def open(self, loop: asyncio.AbstractEventLoop) -> None:
        """Use this event loop's clock, and forget the probes of an earlier loop."""
        self._now_s = timers.clock_of(loop)
        self._running = set()
        self._latest = {}
        self._is_closed = False

    async def close(self) -> None:
        """Cancel the probes in progress and start no new ones, even if requests are waiting for them."""
        self._is_closed = True
        await waits.stop(list(self._running))

    async def stop_unused_probes(self) -> None:
        """Cancel the probes in progress, unless a call is waiting for one."""
        if not self._waiting_calls:
            await waits.stop(list(self._running))

    def require_open(self) -> None:
        """Raise RuntimeError if the client is closed."""
        if self._is_closed:
            raise RuntimeError("this client is closed")

    def note_response(self, endpoint: str, took_s: float) -> None:
        """Record that the node at this endpoint has just responded, to a request that took `took_s`."""
        node = self._nodes[endpoint]
        node.last_response_s = self._now_s()
        if took_s < PROBE_TIMEOUT_S:
            node.probe_timeout_s = PROBE_TIMEOUT_S
        node.round_trip_s = min(node.round_trip_s, took_s)

    def last_response_s(self, endpoint: str) -> float:
        return self._nodes[endpoint].last_response_s

    def responded_recently(self, endpoint: str) -> bool:
        """Return True if the node has responded so recently that it need not be probed."""
        return self._now_s() - self._nodes[endpoint].last_response_s < QUIET_S

    async def probe(
        self, endpoint: str, timeout_s: float, response_s: float = PROBE_TIMEOUT_S_MAX
    ) -> KvstoreError | None:
        """Probe a node to which nothing has been sent yet. Return None if it is alive, and otherwise the error.

        Connecting may take all of `timeout_s`, and the response `response_s` of it. Raise RuntimeError if the client is
        closed.
        """
        probe = self._start_probe(
            endpoint, True, partial(self._run_probe, endpoint, min(response_s, timeout_s), timeout_s)
        )
        return await self._problem_found_by(probe, timeout_s + RESULT_WAIT_S)

    async def check(self, endpoint: str, on_suspect: Callable[[], None] | None = None) -> KvstoreError | None:
        """Like probe(), but give the node only as long as it usually needs. A node that has just responded is alive.

        `on_suspect` is called if the probe takes longer than usual.
        """
        if self.responded_recently(endpoint):
            return None
        node = self._nodes[endpoint]
        probe = self._start_probe(endpoint, False, partial(self._run_quick_probe, endpoint))
        while on_suspect is not None and not probe.done():
            suspect_s = min(max(SUSPECT_S, 2 * node.last_probe_duration_s), SUSPECT_S_MAX)
            suspect_s = max(suspect_s, node.distance_s * SUSPECT_S_MAX / PROBE_TIMEOUT_S)
            late_s = self._now_s() + suspect_s + LOOP_LAG_S
            await waits.wait([probe], suspect_s)
            if not probe.done() and self._now_s() < late_s:  # After late_s, the client itself was too busy.
                on_suspect()
                break
        return await self._problem_found_by(probe, math.inf)

    async def while_responsive[T](
        self,
        endpoint: str,
        work: Coroutine[Any, Any, T],
        quiet_s: float,
        on_suspect: Callable[[], None] | None,
        keep_waiting: Callable[[], bool],
    ) -> T | None:
        """Return the result of `work`, or cancel it and return None if the node fails a probe after `quiet_s`.

        If `on_suspect` is given, it is called as soon as the node may be down, and the work continues until the node
        has been silent for LOCK_WAIT_SILENCE_S_MAX. A failed probe is ignored if `keep_waiting` returns True.
        """
        tasks: list[waits.Task[Any]] = [working := waits.start(work)]
        try:
            await waits.wait(tasks, quiet_s)
            if not working.done():
                tasks.append(waits.start(self._until_unresponsive(endpoint, on_suspect, keep_waiting)))
                await waits.wait(tasks)
            return working.result() if working.done() else None
        finally:
            await waits.stop(tasks)

    async def _until_unresponsive(
        self, endpoint: str, on_suspect: Callable[[], None] | None, keep_waiting: Callable[[], bool]
    ) -> None:
        node = self._nodes[endpoint]
        while not self._is_closed:
            is_alive = await self.check(endpoint, on_suspect) is None
            may_give_up = on_suspect is None or self._now_s() - node.last_response_s > LOCK_WAIT_SILENCE_S_MAX
            if not is_alive and may_give_up and not keep_waiting():
                return
            await waits.sleep(node.last_response_s + PROBE_INTERVAL_S - self._now_s() if is_alive else PROBE_INTERVAL_S)

    def _start_probe(
        self, endpoint: str, is_patient: bool, run: Callable[[], Coroutine[Any, Any, KvstoreError | None]]
    ) -> waits.Task[KvstoreError | None]:
        """Start a probe of this endpoint, or return the one of the same kind that is in progress on the event loop."""
        self.require_open()
        if waits.is_blocking():
            return waits.start(run())
        until_s, probe = self._latest.get((endpoint, is_patient), (0.0, None))
        if probe is None or probe.done() or self._now_s() >= until_s:
            probe = waits.start(run())
            # A patient probe that was lost in an outage must not hide the end of that outage from later requests.
            until_s = self._now_s() + PROBE_TIMEOUT_S if is_patient else math.inf
            self._latest[endpoint, is_patient] = until_s, probe
            self._running = {probe, *(other for other in self._running if not other.done())}
        return probe

    async def _run_quick_probe(self, endpoint: str) -> KvstoreError | None:
        node = self._nodes[endpoint]
        began_s = self._now_s()
        timeout_s = max(node.probe_timeout_s, node.distance_s)
        error = await self._run_probe(endpoint, timeout_s, timeout_s)
        if error is not None and self._now_s() > began_s + timeout_s + LOOP_LAG_S:  # The client was too busy.
            error = await self._run_probe(endpoint, timeout_s, timeout_s)
        if error is not None:
            node.probe_timeout_s = min(2 * timeout_s, PROBE_TIMEOUT_S_MAX)
            node.round_trip_s = math.inf  # The route to the node may have become longer.
        return error

    async def _run_probe(self, endpoint: str, response_s: float, connect_s: float) -> KvstoreError | None:
        began_s = self._now_s()
        if (error := await self._send_probe(endpoint, response_s, connect_s)) is None:
            node = self._nodes[endpoint]
            took_s = node.last_probe_duration_s = self._now_s() - began_s
            timeout_s = max(node.probe_timeout_s, BUSY_FACTOR * took_s)
            self.note_response(endpoint, took_s)
            if took_s > SLOW_PROBE_S:
                node.probe_timeout_s = min(timeout_s, PROBE_TIMEOUT_S_MAX)
        return error

    async def _problem_found_by(self, probe: waits.Task[KvstoreError | None], timeout_s: float) -> KvstoreError | None:
        self._waiting_calls += 1
        try:
            await waits.wait([probe], timeout_s)
        finally:
            self._waiting_calls -= 1
        if not probe.done():
            return NoNodeReachable("connection timeout")
        if probe.cancelled():
            raise RuntimeError("this client is closed")
        error = probe.result()  # Several requests may share it, so each gets an error of its own.
        return error and NoNodeReachable(error.detail, **error.fields)
