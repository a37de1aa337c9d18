"""Limits the memory that concurrent operations use, with a semaphore that counts bytes."""

import asyncio
from collections import deque
from contextlib import suppress


class Reservation:
    """A number of bytes that are reserved in a BytePool until release() is called."""

    __slots__ = ("_pool", "size")

    def __init__(self, pool: BytePool, size: int) -> None:
        self._pool = pool
        self.size = size

    def release(self) -> None:
        """Return the bytes to the pool. Further calls do nothing."""
        size = self.size
        self.size = 0
        self._pool.release(size)


class BytePool:
    """A semaphore that counts bytes and serves waiters in order of arrival.

    A request for more than the capacity reserves the whole pool, and so runs alone.
    """

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.used = 0
        self._waiting: deque[tuple[int, asyncio.Future[Reservation]]] = deque()

    def try_reserve(self, size: int) -> Reservation | None:
        """Reserve the bytes now, or return None if the caller would have to wait."""
        return None if self._waiting else self._take(size)

    async def reserve(self, size: int) -> Reservation:
        """Wait until the bytes are free, and reserve them. A caller that is cancelled holds nothing."""
        if (reservation := self.try_reserve(size)) is not None:
            return reservation
        granted: asyncio.Future[Reservation] = asyncio.get_running_loop().create_future()
        self._waiting.append((size, granted))
        try:
            return await granted
        except asyncio.CancelledError:
            if granted.done() and not granted.cancelled():
                granted.result().release()
            else:
                with suppress(ValueError):
                    self._waiting.remove((size, granted))
                self.release(0)  # smaller requests behind this one may fit
            raise

    def release(self, size: int) -> None:
        """Free the bytes of a reservation, and wake the waiters that now fit."""
        self.used -= size
        while self._waiting:
            wanted, granted = self._waiting[0]
            if not granted.cancelled():
                if (reservation := self._take(wanted)) is None:
                    return
                granted.set_result(reservation)
            self._waiting.popleft()

    def _take(self, size: int) -> Reservation | None:
        size = min(size, self.capacity)
        if self.used + size > self.capacity:
            return None
        self.used += size
        return Reservation(self, size)
