"""Sends the repeated rejections of rate-limited tokens at a steady pace.

Clients that retry as soon as they are rejected then send evenly, and not in waves that delay other tokens. Clients that
send at a fixed rate cannot be slowed down, so the queue is short, and they need few more connections for it.
"""

import asyncio
from collections import deque
from collections.abc import Callable

TICK_S = 0.01
SENT_PER_TICK = 4
"""The resulting rate is below the one at which rejection_delay.py starts to delay responses."""
WAITING_MAX = 96
WAIT_S_MAX = TICK_S * (1 + WAITING_MAX / SENT_PER_TICK)


class PacedResponses:
    def __init__(self, is_draining: Callable[[], bool]) -> None:
        self._is_draining = is_draining
        self._waiting: deque[Callable[[], None]] = deque()
        self._timer: asyncio.TimerHandle | None = None

    def add(self, send: Callable[[], None]) -> None:
        self._waiting.append(send)
        self._schedule()

    def _schedule(self) -> None:
        if self._timer is None and self._waiting:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        self._timer = None
        waiting = self._waiting
        kept = 0 if self._is_draining() else max(0, min(len(waiting) - SENT_PER_TICK, WAITING_MAX))
        due = [waiting.popleft() for _ in range(len(waiting) - kept)]
        self._schedule()
        for send in due:
            send()
