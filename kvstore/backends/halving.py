"""Splits a batch that a store rejects as too large into halves, until the parts fit."""

from collections.abc import Awaitable, Callable, Sequence

from kvstore.backends.store import BatchResults
from kvstore.errors import TooLarge


async def send_halving_if_too_large[T](
    send: Callable[[Sequence[T]], Awaitable[BatchResults]], operations: Sequence[T]
) -> BatchResults:
    """Send the operations together, and return one result for each operation.

    If `send` raises TooLarge, the first half is sent and then the second, and each half is split again if necessary.
    An operation that is too large by itself gets the TooLarge error as its result.
    """
    half = len(operations) // 2
    try:
        return await send(operations)
    except TooLarge as error:
        if not half:
            return [error]
    first_results = await send_halving_if_too_large(send, operations[:half])
    return first_results + await send_halving_if_too_large(send, operations[half:])
