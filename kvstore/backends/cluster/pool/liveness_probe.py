"""Detects unresponsive nodes. Any response proves that a node is alive, and a node that has been quiet is probed.

A node that is paused, partitioned or powered off leaves its connections open and sends nothing. So does a healthy node
that is working on a slow request. A short probe request tells the two apart, so that the client neither wastes time on
a dead node nor gives up on a busy one.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

QUIET_S = 0.2
"""A node that has responded within this time counts as alive without a probe."""
PROBE_TIMEOUT_S = 0.6
"""The initial timeout of a liveness probe. It is short enough for a request to fail over within one second."""
PROBE_TIMEOUT_S_MAX = 5.0
"""The probe timeout doubles after each failed probe, up to this value, because the network may just be slow."""
LOOP_LAG_S = 0.1
"""If a timer fires this much too late, the client's own event loop was busy, and the delay is not blamed on the node.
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
    probe_task: asyncio.Task[str | None] | None = None


class LivenessProbe:
    """Tracks which of a client's nodes are responsive. Use an instance on one event loop."""

    def __init__(self, send_probe: SendProbe) -> None:
        self._nodes: defaultdict[str, _NodeLiveness] = defaultdict(_NodeLiveness)
        self._send_probe = send_probe
        self._now_s = asyncio.get_running_loop().time
        self._is_closed = False

    async def close(self) -> None:
        """Cancel the probes in progress and start no new ones, even if requests are waiting for them."""
        self._is_closed = True
        if tasks := [node.probe_task for node in self._nodes.values() if node.probe_task is not None]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def note_response(self, endpoint: str) -> None:
        """Record that the node at this endpoint has just responded."""
        node = self._nodes[endpoint]
        node.last_response_s = self._now_s()
        node.probe_timeout_s = PROBE_TIMEOUT_S

    def responded_recently(self, endpoint: str) -> bool:
        """Return True if the node has responded so recently that it need not be probed."""
        return self._now_s() - self._nodes[endpoint].last_response_s < QUIET_S

    async def check(
        self, endpoint: str, on_suspect: Callable[[], None] | None = None, *, always_probe: bool = False
    ) -> str | None:
        """Return None if the node is alive, and otherwise an error message.

        A node that has just responded is not probed, unless `always_probe` is set.
        `on_suspect` is called if the probe takes longer than usual. Raise RuntimeError if the client is closed.
        """
        node = self._nodes[endpoint]
        now_s = asyncio.get_running_loop().time
        if now_s() - node.last_response_s < QUIET_S and not always_probe:
            return None
        probe_task = self._shared_probe(endpoint)
        while on_suspect is not None and not probe_task.done():
            suspect_s = min(max(SUSPECT_S, 2 * node.last_probe_duration_s), SUSPECT_S_MAX)
            late_s = now_s() + suspect_s + LOOP_LAG_S
            await asyncio.wait([probe_task], timeout=suspect_s)
            if not probe_task.done() and now_s() < late_s:  # After late_s, the client's own loop was too busy.
                on_suspect()
                break
        # Unlike a plain await, wait() does not propagate cancellation between the shared probe and this caller.
        await asyncio.wait([probe_task])
        return "the client was closed" if probe_task.cancelled() else probe_task.result()

    async def probe(self, endpoint: str, timeout_s: float) -> None:
        """Probe a node, and wait until the probe ends or the timeout passes. Raise RuntimeError if the client is
        closed.
        """
        await asyncio.wait([self._shared_probe(endpoint)], timeout=timeout_s)

    def _shared_probe(self, endpoint: str) -> asyncio.Task[str | None]:
        """Return the probe of this endpoint that is in progress, or start one."""
        if self._is_closed:
            raise RuntimeError("this client is closed")
        node = self._nodes[endpoint]
        if node.probe_task is None:
            node.probe_task = asyncio.create_task(self._run_probe(endpoint, node))  # noqa: TID251 - the task is kept
        return node.probe_task

    @asynccontextmanager
    async def monitoring(
        self, endpoint: str, on_suspect: Callable[[], None] | None, keep_waiting: Callable[[], bool]
    ) -> AsyncIterator[None]:
        """Probe a node while the `async with` block runs, and end the block with TimeoutError if the node is
        unresponsive.

        If `on_suspect` is given, it is called as soon as the node may be down, and the block continues until the node
        has been silent for LOCK_WAIT_SILENCE_S_MAX. A failed probe is ignored if `keep_waiting` returns True.
        """
        loop = asyncio.get_running_loop()
        monitors = list[asyncio.Task[None]]()
        async with asyncio.timeout(None) as timeout:
            monitor = partial(self._monitor, endpoint, timeout, on_suspect, keep_waiting)
            timer = loop.call_later(QUIET_S, lambda: monitors.append(loop.create_task(monitor())))
            try:
                yield
            finally:
                timer.cancel()
                for task in monitors:
                    task.cancel()

    async def _monitor(
        self,
        endpoint: str,
        timeout: asyncio.Timeout,
        on_suspect: Callable[[], None] | None,
        keep_waiting: Callable[[], bool],
    ) -> None:
        loop = asyncio.get_running_loop()
        node = self._nodes[endpoint]
        while not self._is_closed:
            is_alive = await self.check(endpoint, on_suspect) is None
            may_give_up = on_suspect is None or loop.time() - node.last_response_s > LOCK_WAIT_SILENCE_S_MAX
            if not is_alive and may_give_up and not keep_waiting():
                timeout.reschedule(loop.time())
                return
            await asyncio.sleep(node.last_response_s + PROBE_INTERVAL_S - loop.time() if is_alive else PROBE_INTERVAL_S)

    async def _run_probe(self, endpoint: str, node: _NodeLiveness) -> str | None:
        now_s = asyncio.get_running_loop().time
        began_s = now_s()
        late_s = began_s + node.probe_timeout_s + LOOP_LAG_S
        try:
            reason = await self._send_probe(endpoint, node.probe_timeout_s)
            if reason is not None and now_s() > late_s:  # The client's own loop was too busy, so probe again.
                reason = await self._send_probe(endpoint, node.probe_timeout_s)
            if reason is None:
                self.note_response(endpoint)
                node.last_probe_duration_s = now_s() - began_s
            else:
                node.probe_timeout_s = min(2 * node.probe_timeout_s, PROBE_TIMEOUT_S_MAX)
            return reason
        finally:
            node.probe_task = None
