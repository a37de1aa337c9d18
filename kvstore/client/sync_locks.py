"""x"""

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
"""Carries work out on the client's own loop."""


class LeaseHolder:
    """What locks and elections have in common: taking, keeping and giving back a lease. A context manager.

    One object holds one grant at a time. It can be used again after a release, or after the lock was lost.
    """

    def __init__(self, run: RunOnLoop, holder: AsyncLeaseHolder) -> None:
        self._run = run
        self._holder = holder
        self.name = holder.name

    @property
    def is_held(self) -> bool:
        """Whether it is surely held now: taken, and its lease not over."""
        return self._holder.is_held

    @property
    def fenced(self) -> Fence:
        """The fence, for writes that only the holder may make. Raises LockLost when it is not held any more."""
        return self._holder.fenced

    @property
    def token(self) -> str:
        """The secret that proves the holder. Raises LockLost when it is not held any more."""
        return self._holder.token

    def check(self) -> None:
        """Raises LockLost when it is not held any more."""
        self._holder.check()

    def renew(self) -> None:
        """Begins the lease anew, now. The background does so by itself. Raises LockLost."""
        self._run(self._holder.renew)

    def _acquire(self, *, is_block: bool = False) -> None:
        acquisition = Acquisition(threading.current_thread(), is_block)
        self._run_or_undo(partial(self._holder._acquire, acquisition), acquisition)

    def _release(self) -> None:
        current = self._holder._current
        is_granted = current is not None and current.renewer is not None
        self._run_or_undo(self._holder.give_back, current if is_granted else None)

    def _run_or_undo(self, work: Callable[[], Coroutine[Any, Any, None]], acquisition: Acquisition | None) -> None:
        """Run the work. If this thread is interrupted, by Ctrl-C for example, release what the acquisition holds."""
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
            error.add_note(f"Meanwhile: {lost.detail}")


class Lock(LeaseHolder):
    """A lock that several may want and one holds, or as many as it has permits."""

    def __init__(self, run: RunOnLoop, lock: AsyncLock) -> None:
        super().__init__(run, lock)
        self.owner = lock.owner
        """Who it is, for people who look."""

    @property
    def fence(self) -> int:
        """The number of this grant; it grows with each. Raises LockLost when it is not held any more."""
        return self.fenced.fence

    def acquire(self) -> None:
        """Takes it and renews it in the background until release(). Raises LockHeld when the wait is over."""
        self._acquire()

    def release(self) -> None:
        """Gives it back. Raises LockLost if it was lost."""
        self._release()


class Election(LeaseHolder):
    """Who leads: the lock of the same name, seen as leadership. Its fence is the term."""

    def __init__(self, run: RunOnLoop, election: AsyncElection) -> None:
        super().__init__(run, election)
        self.candidate = election.candidate
        """Who stands."""
        self._election = election

    @property
    def term(self) -> int:
        """The number of this leadership; it grows with each. Raises LockLost when it is over."""
        return self.fenced.fence

    @property
    def is_leader(self) -> bool:
        """Whether this one surely leads now."""
        return self.is_held

    def campaign(self) -> None:
        """Wait to become the leader, and lead until resign(). Raises LockHeld if a limited wait ends first."""
        self._acquire()

    def resign(self) -> None:
        """Leads no more. Raises LockLost if that was so already."""
        self._release()

    def leader(self) -> Leader | None:
        """Who leads, whoever it is; None while nobody does."""
        found: Leader | None = self._run(self._election.leader)
        return found
