"""The synchronous locks and elections, which wrap the asynchronous ones in locks.py.

    with client.lock("reports", ttl=10) as lock:    # The lease is renewed in the background while the block runs.
        client.put("report", text, fence=lock)      # The store rejects this write if a later holder has used the key.

A thread cannot be cancelled, so the loss of a lock does not interrupt the block. Instead, check(), `fence` and each
call with `fence=lock` raise LockLost, and so does leaving the block.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Self

from kvstore.client.lease_holder import Acquisition, AsyncLeaseHolder
from kvstore.client.locks import AsyncElection, AsyncLock
from kvstore.errors import KvstoreError, LockLost
from kvstore.values import Fence, Leader

RunOnLoop = Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any]
"""A function that runs a coroutine on the client's background event loop, and returns its result."""


class LeaseHolder:
    """The base class of Lock and Election: a context manager that acquires, renews and releases a lease.

    One object holds one grant at a time. It can be used again after a release, or after the lock was lost.
    """

    def __init__(self, run: RunOnLoop, holder: AsyncLeaseHolder) -> None:
        self._run = run
        self._holder = holder
        self.name = holder.name
        """The name of the lock or the election."""

    @property
    def is_held(self) -> bool:
        """True if this object holds the lock and its lease has certainly not expired. No request is sent."""
        return self._holder.is_held

    @property
    def fenced(self) -> Fence:
        """The lock's name and fencing token as a `Fence`, which can be passed as `fence=` in any process.

        Raises:
            LockLost: This object does not hold the lock, or has lost it.
        """
        return self._holder.fenced

    @property
    def token(self) -> str:
        """The secret token with which the holder renews and releases the lock. This is not the fencing token.

        Raises:
            LockLost: This object does not hold the lock, or has lost it.
        """
        return self._holder.token

    def check(self) -> None:
        """Raise an error unless this object still holds the lock. No request is sent.

        Raises:
            LockLost: This object does not hold the lock, or has lost it.
        """
        self._holder.check()

    def renew(self) -> None:
        """Restart the lease now. This is rarely needed, because the client renews the lease in the background.

        Raises:
            LockLost: This object does not hold the lock, or has lost it.
            KvstoreError: The renewal failed for another reason. The current lease remains valid until it expires.
        """
        self._run(self._holder.renew)

    def _acquire(self, *, is_block: bool = False) -> None:
        acquisition = Acquisition(threading.current_thread(), is_block)
        self._run_or_undo(partial(self._holder._acquire, acquisition), acquisition)

    def _release(self) -> None:
        current = self._holder._current
        is_granted = current is not None and current.renewer is not None
        self._run_or_undo(self._holder.give_back, current if is_granted else None)

    def _run_or_undo(self, work: Callable[[], Coroutine[Any, Any, None]], acquisition: Acquisition | None) -> None:
        """Run `work`. If this thread is interrupted, by Ctrl-C for example, release whatever the acquisition holds."""
        try:
            self._run(work)
        except (KvstoreError, RuntimeError):
            raise
        except BaseException:
            if acquisition is not None:
                with contextlib.suppress(KvstoreError, RuntimeError):
                    self._run(partial(self._holder._undo, acquisition))
            raise

    def __enter__(self) -> Self:
        self._acquire(is_block=True)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        block = self._holder._block
        try:
            self._run_or_undo(partial(self._holder._exit_block, block), block)
        except LockLost as lost:
            if error is None:
                raise
            error.add_note(f"The lock was also lost while the block ran. {lost.detail}")


class Lock(LeaseHolder):
    """A distributed lock or semaphore, created by `Client.lock()`.

    A `with` block acquires the lock, renews its lease in the background, and releases it at the end. If the lock is
    lost in the meantime, the block keeps running, and leaving it raises `LockLost`. Pass `fence=lock` to the reads and
    writes that the lock protects, so that the store rejects them once a later holder has used the key.
    """

    def __init__(self, run: RunOnLoop, lock: AsyncLock) -> None:
        super().__init__(run, lock)
        self.owner = lock.owner
        """The name under which others see this holder, for example in `lock_info()`."""

    @property
    def fence(self) -> int:
        """The fencing token of the current grant. Each grant of a lock has a higher token than all earlier grants.

        Raises:
            LockLost: This object does not hold the lock, or has lost it.
        """
        return self.fenced.fence

    def acquire(self) -> None:
        """Wait for the lock, acquire it, and renew its lease in the background until `release()`.

        The wait lasts for at most the `wait` that was passed to `lock()`. If the lock is lost later, your code is not
        interrupted, so use `is_held` or `check()` to find out.

        Raises:
            LockHeld: Others still held the lock when the wait ended.
            RuntimeError: This object already holds the lock or is in use by another thread or task, or the client was
                closed.
            KvstoreError: The request is invalid or not permitted, or the store was unavailable when the wait ended.
        """
        self._acquire()

    def release(self) -> None:
        """Release the lock.

        Raises:
            LockLost: The lock had already been lost, so others may have held it in the meantime.
            RuntimeError: This object has not acquired the lock.
            KvstoreError: The release failed for another reason. The lock becomes free when its lease expires.
        """
        self._release()


class Election(LeaseHolder):
    """One candidate's part in a leader election, created by `Client.election()`.

    A `with` block waits until the candidate is the leader, and resigns at the end. An election uses the lock of the
    same name, and its term is that lock's fencing token, so you can pass `fence=election` to reads and writes.
    """

    def __init__(self, run: RunOnLoop, election: AsyncElection) -> None:
        super().__init__(run, election)
        self.candidate = election.candidate
        """The name under which this object campaigns. Others see it as `Leader.leader` while this object leads."""
        self._election = election

    @property
    def term(self) -> int:
        """The number of the current term of leadership. Each new leader has a higher term than all earlier leaders.

        Raises:
            LockLost: This candidate is not the leader.
        """
        return self.fenced.fence

    @property
    def is_leader(self) -> bool:
        """True if this candidate is the leader and its lease has certainly not expired. No request is sent."""
        return self.is_held

    def campaign(self) -> None:
        """Wait to become the leader, and remain the leader until `resign()`.

        If the leadership is lost later, your code is not interrupted, so use `is_leader` or `check()` to find out.

        Raises:
            LockHeld: Another candidate was still the leader when the `wait` passed to `election()` ended.
            RuntimeError: This object already leads or is in use by another thread or task, or the client was closed.
            KvstoreError: The request is invalid or not permitted, or the store was unavailable when the wait ended.
        """
        self._acquire()

    def resign(self) -> None:
        """Give up the leadership, so that the next candidate can take over.

        Raises:
            LockLost: The leadership had already been lost.
            RuntimeError: This object has not won the election.
            KvstoreError: The request failed for another reason. The leadership ends when its lease expires.
        """
        self._release()

    def leader(self) -> Leader | None:
        """Look up the current leader of the election. This works without campaigning.

        Returns:
            The leader and its term, or None if there is no leader.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out. It is safe to retry.
        """
        found: Leader | None = self._run(self._election.leader)
        return found
