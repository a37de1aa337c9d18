"""Detects unresponsive nodes. Any response proves that a node is alive, and a node that has been quiet is probed.

A node that is paused, partitioned or powered off leaves its connections open and sends nothing. So does a healthy node
that is working on a slow request. A short probe request tells the two apart, so that the client neither wastes time on
a dead node nor gives up on a busy one.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, TypeVar

from kvstore.backends.scheduling import waits
from kvstore.storage.unpatched import monotonic

T = TypeVar("T")

QUIET_S = 0.2
"""A node that has responded within this time counts as alive without a probe."""
PROBE_TIMEOUT_S = 0.6
"""The initial timeout of a liveness probe. It is short enough for a request to fail over within one second."""
PROBE_TIMEOUT_S_MAX = 5.0
"""The probe timeout doubles after each failed probe, up to this value, because the network may just be slow."""
LOOP_LAG_S = 0.1
"""If a timer fires this much too late, the client itself was busy, and the delay is not blamed on the node.
"""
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

SendProbe = Callable[[str, float], Awaitable[str | None]]
"""A function that probes an endpoint with a timeout. It returns None if the node responded, and else an error message.
"""


@dataclass(slots=True)
class _NodeLiveness:
    """What the client knows about whether one node is alive, from its responses and from liveness probes."""

    last_response_s: float = float("-inf")
    probe_timeout_s: float = PROBE_TIMEOUT_S
    last_probe_duration_s: float = 0.0
    """How long the last successful probe took."""


class LivenessProbe:
    """Tracks which of a client's nodes are responsive.

    The requests on the event loop share one probe of each node. A blocking call sends its own probes.
    """

    def __init__(self, send_probe: SendProbe) -> None:
        self._nodes: defaultdict[str, _NodeLiveness] = defaultdict(_NodeLiveness)
        self._send_probe = send_probe
        self._now_s: Callable[[], float] = monotonic
        self._shared_probes: dict[str, waits.Task[str | None]] = {}
        self._is_closed = False

    def open(self, loop: asyncio.AbstractEventLoop) -> None:
        """Use this event loop's clock, and forget the probes of an earlier loop."""
        self._now_s = loop.time
        self._shared_probes = {}
        self._is_closed = False

    async def close(self) -> None:
        """Cancel the probes in progress and start no new ones, even if requests are waiting for them."""
        self._is_closed = True
        await waits.stop(list(self._shared_probes.values()))

    def note_response(self, endpoint: str) -> None:
        """Record that the node at this endpoint has just responded."""
        node = self._nodes[endpoint]
        node.last_response_s = self._now_s()
        node.probe_timeout_s = PROBE_TIMEOUT_S

    def responded_recently(self, endpoint: str) -> bool:
        """Return True if the node has responded so recently that it need not be probed."""
        return self._now_s() - self._nodes[endpoint].last_response_s < QUIET_S

    async def check(self, endpoint: str, on_suspect: Callable[[], None] | None = None) -> str | None:
        """Return None if the node is alive, and otherwise an error message. A node that has just responded is alive.

        `on_suspect` is called if the probe takes longer than usual. Raise RuntimeError if the client is closed.
        """
        if self.responded_recently(endpoint):
            return None
        probe = self._start_probe(endpoint)
        while on_suspect is not None and not probe.done():
            suspect_s = min(max(SUSPECT_S, 2 * self._nodes[endpoint].last_probe_duration_s), SUSPECT_S_MAX)
            late_s = self._now_s() + suspect_s + LOOP_LAG_S
            await waits.wait([probe], suspect_s)
            if not probe.done() and self._now_s() < late_s:  # After late_s, the client itself was too busy.
                on_suspect()
                break
        return await _problem_found_by(probe, None)

    async def probe(self, endpoint: str, timeout_s: float) -> str | None:
        """Like check(), but probe the node even if it has just responded, and wait at most `timeout_s`."""
        return await _problem_found_by(self._start_probe(endpoint), timeout_s)

    async def while_responsive(
        self,
        endpoint: str,
        work: Coroutine[Any, Any, T],
        on_suspect: Callable[[], None] | None,
        keep_waiting: Callable[[], bool],
    ) -> T | None:
        """Return the result of `work`, and probe the node meanwhile. If it is unresponsive, cancel and return None.

        If `on_suspect` is given, it is called as soon as the node may be down, and the work continues until the node
        has been silent for LOCK_WAIT_SILENCE_S_MAX. A failed probe is ignored if `keep_waiting` returns True.
        """
        tasks: list[waits.Task[Any]] = [working := waits.start(work)]
        try:
            await waits.wait(tasks, QUIET_S)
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

    def _start_probe(self, endpoint: str) -> waits.Task[str | None]:
        """Start a probe of this endpoint, or return the one that is in progress on the event loop."""
        if self._is_closed:
            raise RuntimeError("this client is closed")
        if waits.is_blocking():
            return waits.start(self._run_probe(endpoint))
        if endpoint not in self._shared_probes or self._shared_probes[endpoint].done():
            self._shared_probes[endpoint] = waits.start(self._run_probe(endpoint))
        return self._shared_probes[endpoint]

    async def _run_probe(self, endpoint: str) -> str | None:
        node = self._nodes[endpoint]
        began_s = self._now_s()
        timeout_s = node.probe_timeout_s
        reason = await self._send_probe(endpoint, timeout_s)
        if reason is not None and self._now_s() > began_s + timeout_s + LOOP_LAG_S:  # The client was too busy.
            reason = await self._send_probe(endpoint, timeout_s)
        if reason is None:
            self.note_response(endpoint)
            node.last_probe_duration_s = self._now_s() - began_s
        else:
            node.probe_timeout_s = min(2 * timeout_s, PROBE_TIMEOUT_S_MAX)
        return reason


async def _problem_found_by(probe: waits.Task[str | None], timeout_s: float | None) -> str | None:
    await waits.wait([probe], timeout_s)
    if not probe.done():
        return "connection timeout"
    return "the client was closed" if probe.cancelled() else probe.result()
