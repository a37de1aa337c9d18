"""The asynchronous locks and elections. Their shared logic is in lease_holder.py.

async with client.lock("reports", ttl=10) as lock:    # The lease is renewed in the background while the block runs.
    await client.put("report", text, fence=lock)      # The store rejects this if a later holder has used the key.
"""

import inspect
import math
from collections.abc import Callable, Coroutine
from typing import Any

from kvstore.client.locks.lease_holder import AsyncLeaseHolder
from kvstore.client.locks.observer import AsyncObserver
from kvstore.values import Leader


class AsyncLock(AsyncLeaseHolder):
    """A distributed lock or semaphore, created by `AsyncClient.lock()`.

    An `async with` block acquires the lock, renews its lease in the background, and releases it at the end. If the lock
    is lost inside an `async with` block, the block is cancelled and raises `LockLost`. Pass `fence=lock` to the reads
    and writes that the lock protects, so that the store rejects them once a later holder has used the key.
    """

    @property
    def fence(self) -> int:
        """The fencing token that this holder got when it acquired the lock.

        It is higher than those of all earlier holders.

        Raises:
            LockLost: This object does not hold the lock.
        """
        return self.fenced.fence

    @inspect.markcoroutinefunction
    def acquire(self) -> Coroutine[Any, Any, None]:
        """Wait for the lock, acquire it, and renew its lease in the background until `release()`.

        `acquire()` waits for at most the `wait` seconds that were passed to `lock()`. Losing the lock after `acquire()`
        does not interrupt your code, so use `is_held` or `check()` to detect the loss.

        Raises:
            LockHeld: Another client still held the lock when the waiting time ran out.
            RuntimeError: This lock object already holds the lock or is in use by another thread or task, or the client
                was closed.
            KvstoreError: The request is invalid or not permitted, or the store was still unavailable when the waiting
                time ran out.
        """
        return self.take()

    async def release(self) -> None:
        """Release the lock.

        Raises:
            LockLost: The lock had already been lost, so others may have held it in the meantime.
            RuntimeError: This lock object has not acquired the lock.
            KvstoreError: The release failed, for example because the store is unavailable. The lock becomes free when
                its lease expires.
        """
        await self.give_back()


class AsyncElection(AsyncLeaseHolder):
    """One candidate's part in a leader election, created by `AsyncClient.election()`.

    An `async with` block waits until the candidate is the leader, and resigns at the end. If the leadership is lost
    inside an `async with` block, the block is cancelled and raises `LockLost`. Pass `fence=election` to reads and
    writes, so that the store rejects them once a later leader has used the key.
    """

    _DEFAULT_WAIT_S = math.inf
    _IS_ELECTION = True
    _new_observer: Callable[[str], AsyncObserver]
    """Set by the client, which closes the observers even if they outlive this object."""

    @property
    def candidate(self) -> str:
        """The name of this candidate, which other clients see in `Leader.leader` while this candidate is the leader."""
        return self.owner

    @property
    def term(self) -> int:
        """The number of the current term of leadership. Each new leader has a higher term than all earlier leaders.

        Raises:
            LockLost: This candidate is not the leader.
        """
        return self.fenced.fence

    @property
    def is_leader(self) -> bool:
        """True if this candidate is the leader, and its lease has not expired according to the local clock."""
        return self.is_held

    @inspect.markcoroutinefunction
    def campaign(self) -> Coroutine[Any, Any, None]:
        """Wait to become the leader, and remain the leader until `resign()`.

        Losing the leadership after `campaign()` does not interrupt your code, so use `is_leader` or `check()` to detect
        the loss.

        Raises:
            LockHeld: Another candidate was still the leader when the waiting time (`wait`) ran out.
            RuntimeError: This candidate is already the leader, another thread or task is using the election object, or
                the client was closed.
            KvstoreError: The request is invalid or not permitted, or the store was still unavailable when the waiting
                time ran out.
        """
        return self.take()

    async def resign(self) -> None:
        """Give up the leadership, so that the next candidate can take over.

        Raises:
            LockLost: The leadership had already been lost.
            RuntimeError: This candidate has not won the election.
            KvstoreError: The resignation failed, for example because the store is unavailable. The leadership then ends
                when its lease expires.
        """
        await self.give_back()

    async def leader(self) -> Leader | None:
        """Look up the current leader of the election. The caller need not be a candidate.

        Returns:
            The leader and its term, or None if there is no leader.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        info = await (await self._open_store()).lock_info(self.name, timeout_s=None)
        return None if info is None else Leader(info.name, info.holder, info.fence)

    def observe(self) -> AsyncObserver:
        """Follow the election without being a candidate.

        The observer gives the current `Leader`, or None if there is none, and then each change. It reconnects by itself
        after an outage, and continues with the leader of that moment.

        Returns:
            The observer, which is an iterator and a context manager.

        Raises:
            Unsupported: The store lacks observers.
            KvstoreError: The observer could not be started. An asynchronous observer raises both errors when it starts.
        """
        return self._new_observer(self.name)
