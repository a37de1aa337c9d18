"""Whether a node is there at all: any answer says so, and where none has come for a moment, it is asked.

A node that is paused, cut off or away keeps its connections and says nothing, and so does one that is at work on
something that takes its time. A short question tells them apart, so that no time is lost on the one, nor is the other
given up on.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

QUIET_S = 0.2
"""For so long an answer counts as a sign of life."""
PROBE_TIMEOUT_S = 0.6
"""So long it may take a node to say that it is there; with QUIET_S, it is well within the second that a caller has."""
PROBE_TIMEOUT_S_MAX = 5.0
"""Twice as long each time that it did not, up to this: the network may be slow."""
LOOP_LAG_S = 0.1
"""An event loop that comes so much too late is busy with something else."""
SUSPECT_S = 0.25
"""A node that takes so long to say it may not be there: where that does no harm, another is asked beside it."""
SUSPECT_S_MAX = 0.4
"""On a loaded machine all take long: as long again as the last time is no reason for doubt, up to this."""
PROBE_INTERVAL_S = 0.35
"""While somebody waits for a lock, say. With SUSPECT_S, it leaves a good third of a second to whoever is asked then."""
LOCK_WAIT_SILENCE_S_MAX = 5.0
"""So long a node may be silent that has a client in the line for a lock: elsewhere that one stands at its end."""

SendProbe = Callable[[str, float], Awaitable[str | None]]
"""(endpoint, seconds) -> None when it has answered anything in time, else why not."""


@dataclass(slots=True)
class _NodeLiveness:
    last_response_s: float = float("-inf")
    probe_timeout_s: float = PROBE_TIMEOUT_S
    last_probe_duration_s: float = 0.0
    """To say that it is there, the last time."""
    probe_task: asyncio.Task[str | None] | None = None


class LivenessProbe:
    """Of the nodes of one client. Use it on one event loop."""

    def __init__(self, send_probe: SendProbe) -> None:
        self._nodes: defaultdict[str, _NodeLiveness] = defaultdict(_NodeLiveness)
        self._send_probe = send_probe
        self._now_s = asyncio.get_running_loop().time
        self._is_closed = False

    async def close(self) -> None:
        """Asks nothing more, whoever still wants to know."""
        self._is_closed = True
        if tasks := [node.probe_task for node in self._nodes.values() if node.probe_task is not None]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def note_response(self, endpoint: str) -> None:
        """It has answered."""
        node = self._nodes[endpoint]
        node.last_response_s = self._now_s()
        node.probe_timeout_s = PROBE_TIMEOUT_S

    def responded_recently(self, endpoint: str) -> bool:
        """Return True if the node has answered so recently that it need not be probed."""
        return self._now_s() - self._nodes[endpoint].last_response_s < QUIET_S

    async def check(self, endpoint: str, on_suspect: Callable[[], None] | None = None) -> str | None:
        """None when there is a sign of life of it, from just now. on_doubt: called if that takes longer than usual.

        Raises RuntimeError once the client is closed.
        """
        node = self._nodes[endpoint]
        now_s = asyncio.get_running_loop().time
        if now_s() - node.last_response_s < QUIET_S:
            return None
        probe_task = self._shared_probe(endpoint)
        while on_suspect is not None and not probe_task.done():
            suspect_s = min(max(SUSPECT_S, 2 * node.last_probe_duration_s), SUSPECT_S_MAX)
            late_s = now_s() + suspect_s + LOOP_LAG_S
            await asyncio.wait([probe_task], timeout=suspect_s)
            if not probe_task.done() and now_s() < late_s:  # else it was this program that had no time to listen
                on_suspect()
                break
        await asyncio.wait([probe_task])  # neither ends the other: who is not cancelled must not be told that it was
        return "the client was closed" if probe_task.cancelled() else probe_task.result()

    async def probe(self, endpoint: str, timeout_s: float) -> None:
        """Send a probe, and wait until it ends or the timeout passes. Raises RuntimeError if the client is closed."""
        await asyncio.wait([self._shared_probe(endpoint)], timeout=timeout_s)

    def _shared_probe(self, endpoint: str) -> asyncio.Task[str | None]:
        """Return the probe of this endpoint that is in progress, or start one."""
        if self._is_closed:
            raise RuntimeError("this client is closed")
        node = self._nodes[endpoint]
        if node.probe_task is None:
            node.probe_task = asyncio.create_task(self._run_probe(endpoint, node))  # noqa: TID251 - held here until it ends
        return node.probe_task

    @asynccontextmanager
    async def monitoring(self, endpoint: str, on_suspect: Callable[[], None] | None = None) -> AsyncIterator[None]:
        """Raises TimeoutError in the body once the node gives no sign of life any more.

        on_doubt: called as soon as that may be so; the body then goes on for as long as there is hope.
        """
        loop = asyncio.get_running_loop()
        monitors = list[asyncio.Task[None]]()
        async with asyncio.timeout(None) as timeout:
            monitor = partial(self._monitor, endpoint, timeout, on_suspect)
            timer = loop.call_later(QUIET_S, lambda: monitors.append(loop.create_task(monitor())))
            try:
                yield
            finally:
                timer.cancel()
                for task in monitors:
                    task.cancel()

    async def _monitor(self, endpoint: str, timeout: asyncio.Timeout, on_suspect: Callable[[], None] | None) -> None:
        loop = asyncio.get_running_loop()
        node = self._nodes[endpoint]
        while not self._is_closed:
            is_alive = await self.check(endpoint, on_suspect) is None
            if not is_alive and (on_suspect is None or loop.time() - node.last_response_s > LOCK_WAIT_SILENCE_S_MAX):
                timeout.reschedule(loop.time())
                return
            await asyncio.sleep(node.last_response_s + PROBE_INTERVAL_S - loop.time() if is_alive else PROBE_INTERVAL_S)

    async def _run_probe(self, endpoint: str, node: _NodeLiveness) -> str | None:
        now_s = asyncio.get_running_loop().time
        began_s = now_s()
        late_s = began_s + node.probe_timeout_s + LOOP_LAG_S
        try:
            reason = await self._send_probe(endpoint, node.probe_timeout_s)
            if reason is not None and now_s() > late_s:  # it was this program that had no time to listen
                reason = await self._send_probe(endpoint, node.probe_timeout_s)
            if reason is None:
                self.note_response(endpoint)
                node.last_probe_duration_s = now_s() - began_s
            else:
                node.probe_timeout_s = min(2 * node.probe_timeout_s, PROBE_TIMEOUT_S_MAX)
            return reason
        finally:
            node.probe_task = None
