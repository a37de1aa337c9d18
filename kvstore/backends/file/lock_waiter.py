"""Waits for a lock in a shared file by polling, because one process cannot wake another through the file.

A poll takes no write lock. A waiter writes to the file only when an attempt is likely to succeed or a heartbeat is due,
so even a hundred waiters hardly slow down the holder.
"""

import random

from kvstore.api.failures.error_mapping import lock_held_error
from kvstore.backends.file.register import LockRegister
from kvstore.cluster.model.locks.lock import RegisterLock
from kvstore.cluster.model.locks.register import NotChanged, RegisterError
from kvstore.cluster.model.locks.state import LockGrant, LockRequest, LockState, after_acquire
from kvstore.scheduling import timers
from kvstore.storage.shared_file.errors import FileBusy

FIRST_PAUSE_S = 0.005
"""The initial pause between polls of a lock. Each waiter ahead in the queue adds the same amount."""
PAUSE_GROWTH = 0.05
"""The fraction of the time already waited that is added to each pause. A long wait tolerates a longer delay."""
PAUSE_S_MAX = 0.05
"""The longest pause between polls for the first waiter in the queue, which limits how long a free lock stays unused."""
QUEUED_PAUSE_S_MAX = 0.1
"""The longest pause between polls for a waiter that is not first in the queue."""


class FileLockWaiter:
    """One request for a lock in a shared file, from the first attempt until the lock is granted or the request ends."""

    def __init__(self, register: LockRegister, request: LockRequest, wait_s: float, randomness: random.Random) -> None:
        register.contender = request
        register.is_waiting = wait_s > 0
        self._register = register
        self._leases = register.leases
        self._lock = RegisterLock(register.key, register, self._leases)
        self._request = request
        self._wait_s = wait_s
        self._random = randomness
        self._started_s = self._leases.now_s

    async def acquire(self, timeout_s: float) -> LockGrant:
        """Wait for the lock and return the grant. `timeout_s` limits each transaction, not the whole wait.

        Raise LockHeld when the waiting time is used up, and RegisterError if the file fails.
        """
        may_try_at_once = True
        while True:
            try:
                if (grant := await self._lock.acquire(self._request, timeout_s)) is not None:
                    return grant
            except NotChanged as error:
                if not isinstance(error.reason, FileBusy) or self._remaining_s() <= 0:
                    raise
            if may_try_at_once and self._is_ready():  # This attempt has shown that the holder's lease has expired.
                may_try_at_once = False
                continue
            if self._remaining_s() <= 0:
                raise self._lock_held_error()
            await self._poll_until_ready(timeout_s)
            may_try_at_once = True

    async def cancel(self, timeout_s: float) -> bool:
        """Leave the queue, and release the lock in case it was granted. Return False if the file was busy.

        Any other failure is ignored, because a silent waiter is soon removed from the queue and a lease expires.
        """
        self._register.contender = None
        self._register.leaving_token = self._request.token
        try:
            await self._lock.release(self._request.token, timeout_s)
        except RegisterError as error:
            return not isinstance(error.reason, FileBusy)
        return True

    async def _poll_until_ready(self, timeout_s: float) -> None:
        while not self._is_ready() and (remaining_s := self._remaining_s()) > 0:
            await timers.sleep(min(self._pause_s(), remaining_s))
            try:
                await self._lock.read_state(timeout_s)
            except NotChanged as error:
                if not isinstance(error.reason, FileBusy):
                    raise
            if self._register.metadata.is_heartbeat_due(self._request.token, self._register.now_ms()):
                return

    def _is_ready(self) -> bool:
        """Return True if an attempt to acquire the lock would succeed now, judging by the last state that was read."""
        state = self._lock.state
        if state is None or self._register.metadata.position(self._request.token) > 0:
            return False
        return after_acquire(state, self._request, self._leases.expired_grants(self._lock.key), 0) is not None

    def _pause_s(self) -> float:
        position = self._register.metadata.position(self._request.token)
        growing_s = FIRST_PAUSE_S * (1 + position) + (self._leases.now_s - self._started_s) * PAUSE_GROWTH
        return min(growing_s, PAUSE_S_MAX if position == 0 else QUEUED_PAUSE_S_MAX) * self._random.uniform(0.5, 1.0)

    def _remaining_s(self) -> float:
        return self._started_s + self._wait_s - self._leases.now_s

    def _lock_held_error(self) -> Exception:
        state = self._lock.state or LockState()
        request = self._request
        others = state.grants or self._register.metadata.without(request.token).queue
        permits = state.permits if state.grants else request.permits
        retry_after_s = self._leases.next_expiry_s(self._lock.key) or 0.0
        return lock_held_error(others[0].owner if others else None, permits, request.permits, retry_after_s)
