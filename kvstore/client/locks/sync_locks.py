"""The synchronous locks and elections, which wrap the asynchronous ones in async_locks.py.

    with client.lock("reports", ttl=10) as lock:    # The lease is renewed in the background while the block runs.
        client.put("report", text, fence=lock)      # The store rejects this write if a later holder has used the key.

A thread cannot be cancelled, so the loss of a lock does not interrupt the block. Instead, check(), `fence` and each
call with `fence=lock` raise LockLost, and so does leaving the block.
"""

import threading
from functools import partial
from typing import Any, Self

from kvstore.client.client_loop import RunOnLoop
from kvstore.client.locks.async_locks import AsyncElection, AsyncLock
from kvstore.client.locks.lease_holder import Acquisition, AsyncLeaseHolder
from kvstore.client.locks.observer import Observer
from kvstore.errors import KvstoreError, LockLost
from kvstore.values import Fence, Leader


class LeaseHolder:
    """The base class of Lock and Election: a context manager that acquires, renews and releases a lease.

    One object represents one acquisition of the lock at a time. The object can acquire the lock again after a release,
    or after the lock was lost.
    """

    def __init__(self, run: RunOnLoop, holder: AsyncLeaseHolder) -> None:
        self._run = run
        self._holder = holder
        self.name = holder.name
        """The name of the lock or the election."""

    def __reduce__(self) -> tuple[Any, ...]:
        return self._holder._recreated_by(self._run)

    @property
    def is_held(self) -> bool:
        """True if this lock object holds the lock, and the lease has not expired according to the local clock."""
        return self._holder.is_held

    @property
    def fenced(self) -> Fence:
        """The lock's name and fencing token as a `Fence`, which can be passed as `fence=` in any process.

        Raises:
            LockLost: This object does not hold the lock.
        """
        return self._holder.fenced

    @property
    def token(self) -> str:
        """The secret token with which the holder renews and releases the lock.

        It is not the fencing token.

        Raises:
            LockLost: This object does not hold the lock.
        """
        return self._holder.token

    def check(self) -> None:
        """Raise an error unless this lock object still holds the lock. `check()` sends no request to the store.

        Raises:
            LockLost: This object does not hold the lock.
        """
        self._holder.check()

    def renew(self) -> None:
        """Renew the lock's lease now.

        This is rarely needed, because the client renews the lease in the background.

        Raises:
            LockLost: This object does not hold the lock.
            KvstoreError: The renewal failed, for example because the store is unavailable. The lock then stays held
                until its current lease expires.
        """
        self._run(self._holder.renew)

    def _acquire(self, *, is_block: bool = False) -> None:
        acquisition = Acquisition(threading.current_thread(), is_block)
        try:
            self._run(partial(self._holder._acquire, acquisition))
        except KvstoreError, RuntimeError:
            raise
        except BaseException:  # This thread was interrupted, by Ctrl-C for example.
            self._run(partial(self._holder._undo, acquisition), partial(self._holder._undo_soon, acquisition))
            raise

    def _release(self) -> None:
        self._run(self._holder.give_back, self._holder._give_back_soon)

    def __enter__(self) -> Self:
        self._acquire(is_block=True)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        block = self._holder._block
        try:
            self._run(lambda: self._holder._exit_block(block), lambda: self._holder._exit_block_soon(block))
        except LockLost as lost:
            if error is None:
                raise
            error.add_note(f"The lock was also lost while the block ran. {lost.detail}")


class Lock(LeaseHolder):
    """A distributed lock or semaphore, created by `Client.lock()`.

    A `with` block acquires the lock, renews its lease in the background, and releases it at the end. If the lock is
    lost inside a `with` block, the block keeps running, and leaving the block raises `LockLost`. Pass `fence=lock` to
    the reads and writes that the lock protects, so that the store rejects them once a later holder has used the key.
    """

    def __init__(self, run: RunOnLoop, lock: AsyncLock) -> None:
        super().__init__(run, lock)
        self.owner = lock.owner
        """The name under which other clients see this lock holder, for example in `lock_info()`."""

    @property
    def fence(self) -> int:
        """The fencing token that this holder got when it acquired the lock.

        It is higher than those of all earlier holders.

        Raises:
            LockLost: This object does not hold the lock.
        """
        return self.fenced.fence

    def acquire(self) -> None:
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
        self._acquire()

    def release(self) -> None:
        """Release the lock.

        Raises:
            LockLost: The lock had already been lost, so others may have held it in the meantime.
            RuntimeError: This lock object has not acquired the lock.
            KvstoreError: The release failed, for example because the store is unavailable. The lock becomes free when
                its lease expires.
        """
        self._release()


class Election(LeaseHolder):
    """One candidate's part in a leader election, created by `Client.election()`.

    A `with` block waits until the candidate is the leader, and resigns at the end. An election is implemented as a lock
    with the same name, whose holder is the leader. The leader's term number is a fencing token, so you can pass
    `fence=election` to reads and writes.
    """

    def __init__(self, run: RunOnLoop, election: AsyncElection) -> None:
        super().__init__(run, election)
        self.candidate = election.candidate
        """The name of this candidate, which other clients see in `Leader.leader` while this candidate is the leader."""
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
        """True if this candidate is the leader, and its lease has not expired according to the local clock."""
        return self.is_held

    def campaign(self) -> None:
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
        self._acquire()

    def resign(self) -> None:
        """Give up the leadership, so that the next candidate can take over.

        Raises:
            LockLost: The leadership had already been lost.
            RuntimeError: This candidate has not won the election.
            KvstoreError: The resignation failed, for example because the store is unavailable. The leadership then ends
                when its lease expires.
        """
        self._release()

    def leader(self) -> Leader | None:
        """Look up the current leader of the election. The caller need not be a candidate.

        Returns:
            The leader and its term, or None if there is no leader.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        return self._run(self._election.leader)

    def observe(self) -> Observer:
        """Follow the election without being a candidate.

        The observer gives the current `Leader`, or None if there is none, and then each change. It reconnects by itself
        after an outage, and continues with the leader of that moment.

        Returns:
            The observer, which is an iterator and a context manager.

        Raises:
            Unsupported: The store lacks observers.
            KvstoreError: The observer could not be started. An asynchronous observer raises both errors when it starts.
        """
        return Observer(self._run, self._election.observe())
