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
SILENT_S = 0.6
"""So long it may take a node to say that it is there; with QUIET_S, it is well within the second that a caller has."""
SILENT_S_MAX = 5.0
"""Twice as long each time that it did not, up to this: the network may be slow."""
LATE_S = 0.1
"""An event loop that comes so much too late is busy with something else."""
DOUBT_S = 0.25
"""A node that takes so long to say it may not be there: where that does no harm, another is asked beside it."""
DOUBT_S_MAX = 0.4
"""On a loaded machine all take long: as long again as the last time is no reason for doubt, up to this."""
LOOK_EVERY_S = 0.35
"""While somebody waits for a lock, say. With DOUBT_S, it leaves a good third of a second to whoever is asked then."""
GIVEN_UP_S = 5.0
"""So long a node may be silent that has a client in the line for a lock: elsewhere that one stands at its end."""

Ask = Callable[[str, float], Awaitable[str | None]]
"""(endpoint, seconds) -> None when it has answered anything in time, else why not."""


@dataclass(slots=True)
class _Node:
    heard_s: float = float("-inf")
    patience_s: float = SILENT_S
    took_s: float = 0.0
    """To say that it is there, the last time."""
    looking: asyncio.Task[str | None] | None = None


class SignsOfLife:
    """Of the nodes of one client. Use it on one event loop."""

    def __init__(self, ask: Ask) -> None:
        self._nodes: defaultdict[str, _Node] = defaultdict(_Node)
        self._ask = ask
        self._now_s = asyncio.get_running_loop().time
        self._is_closed = False

    async def close(self) -> None:
        """Asks nothing more, whoever still wants to know."""
        self._is_closed = True
        if looking := [node.looking for node in self._nodes.values() if node.looking is not None]:
            for task in looking:
                task.cancel()
            await asyncio.wait(looking)

    def heard(self, endpoint: str) -> None:
        """It has answered."""
        node = self._nodes[endpoint]
        node.heard_s = self._now_s()
        node.patience_s = SILENT_S

    def was_just_heard(self, endpoint: str) -> bool:
        """Return True if the node has answered so recently that it need not be probed."""
        return self._now_s() - self._nodes[endpoint].heard_s < QUIET_S

    async def why_silent(self, endpoint: str, on_doubt: Callable[[], None] | None = None) -> str | None:
        """None when there is a sign of life of it, from just now. on_doubt: called if that takes longer than usual.

        Raises RuntimeError once the client is closed.
        """
        node = self._nodes[endpoint]
        now_s = asyncio.get_running_loop().time
        if now_s() - node.heard_s < QUIET_S:
            return None
        looking = self._shared_probe(endpoint)
        while on_doubt is not None and not looking.done():
            doubt_s = min(max(DOUBT_S, 2 * node.took_s), DOUBT_S_MAX)
            late_s = now_s() + doubt_s + LATE_S
            await asyncio.wait([looking], timeout=doubt_s)
            if not looking.done() and now_s() < late_s:  # else it was this program that had no time to listen
                on_doubt()
                break
        await asyncio.wait([looking])  # neither ends the other: who is not cancelled must not be told that it was
        return "the client was closed" if looking.cancelled() else looking.result()

    async def probe(self, endpoint: str, timeout_s: float) -> None:
        """Send a probe, and wait until it ends or the timeout passes. Raises RuntimeError if the client is closed."""
        await asyncio.wait([self._shared_probe(endpoint)], timeout=timeout_s)

    def _shared_probe(self, endpoint: str) -> asyncio.Task[str | None]:
        """Return the probe of this endpoint that is in progress, or start one."""
        if self._is_closed:
            raise RuntimeError("this client is closed")
        node = self._nodes[endpoint]
        if node.looking is None:
            node.looking = asyncio.create_task(self._look(endpoint, node))  # noqa: TID251 - held here until it ends
        return node.looking

    @asynccontextmanager
    async def watched(self, endpoint: str, on_doubt: Callable[[], None] | None = None) -> AsyncIterator[None]:
        """Raises TimeoutError in the body once the node gives no sign of life any more.

        on_doubt: called as soon as that may be so; the body then goes on for as long as there is hope.
        """
        loop = asyncio.get_running_loop()
        watching = list[asyncio.Task[None]]()
        async with asyncio.timeout(None) as patience:
            watch = partial(self._watch, endpoint, patience, on_doubt)
            timer = loop.call_later(QUIET_S, lambda: watching.append(loop.create_task(watch())))
            try:
                yield
            finally:
                timer.cancel()
                for task in watching:
                    task.cancel()

    async def _watch(self, endpoint: str, patience: asyncio.Timeout, on_doubt: Callable[[], None] | None) -> None:
        loop = asyncio.get_running_loop()
        node = self._nodes[endpoint]
        while not self._is_closed:
            is_there = await self.why_silent(endpoint, on_doubt) is None
            if not is_there and (on_doubt is None or loop.time() - node.heard_s > GIVEN_UP_S):
                patience.reschedule(loop.time())
                return
            await asyncio.sleep(node.heard_s + LOOK_EVERY_S - loop.time() if is_there else LOOK_EVERY_S)

    async def _look(self, endpoint: str, node: _Node) -> str | None:
        now_s = asyncio.get_running_loop().time
        began_s = now_s()
        late_s = began_s + node.patience_s + LATE_S
        try:
            why = await self._ask(endpoint, node.patience_s)
            if why is not None and now_s() > late_s:  # it was this program that had no time to listen
                why = await self._ask(endpoint, node.patience_s)
            if why is None:
                self.heard(endpoint)
                node.took_s = now_s() - began_s
            else:
                node.patience_s = min(2 * node.patience_s, SILENT_S_MAX)
            return why
        finally:
            node.looking = None
