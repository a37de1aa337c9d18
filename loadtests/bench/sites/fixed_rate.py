"""Starts calls at a fixed rate, and times them."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

CALL_S_MAX = 15.0
"""A call that takes longer counts as failed. etcd's client has no timeout of its own."""

Times = list[float | None]
"""The seconds that each call took, or None if it failed."""


async def at_fixed_rate(call: Callable[[str], Awaitable[object]], keys: Sequence[str], per_s: float) -> Times:
    """Start one call for each key at a fixed rate, whether or not the earlier calls have finished."""

    async def timed(number: int, key: str) -> float | None:
        await asyncio.sleep(number / per_s)
        began_s = time.perf_counter()
        try:
            await asyncio.wait_for(call(key), CALL_S_MAX)
        except Exception:  # The errors of the two clients have no other common base class.
            return None
        return time.perf_counter() - began_s

    return await asyncio.gather(*(timed(number, key) for number, key in enumerate(keys)))
