"""Schedules the background work that removes data by its age."""

import asyncio
from collections.abc import Awaitable, Callable

SWEEP_EVERY_MS = 600_000
"""The default time between two complete sweeps. It is short against the days for which the data is kept."""
PAUSE_S = 5.0
"""The pause before a sweep. After a start, it gives the members time to connect."""


async def sweep_regularly(
    sweep: Callable[[], Awaitable[bool]], now_ms: Callable[[], int], every_ms: int | None = None
) -> None:
    """Call `sweep` until cancelled, and soon again if it returns False.

    The interval is measured with `now_ms`, because data also ages while a machine is suspended or its clock jumps.
    """
    swept_ms = None
    while True:
        await asyncio.sleep(PAUSE_S)
        began_ms = now_ms()
        if (swept_ms is None or abs(began_ms - swept_ms) >= (every_ms or SWEEP_EVERY_MS)) and await sweep():
            swept_ms = began_ms
