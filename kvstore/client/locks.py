"""x"""

from __future__ import annotations

import math
from collections.abc import Coroutine
from typing import Any

from kvstore.client.lease_holder import AsyncLeaseHolder, coroutine_function
from kvstore.values import Leader


class AsyncLock(AsyncLeaseHolder):
    """A lock that several may want and one holds, or as many as it has permits."""

    @property
    def fence(self) -> int:
        """The number of this grant; it grows with each. Raises LockLost when it is not held any more."""
        return self.fenced.fence

    @coroutine_function
    def acquire(self) -> Coroutine[Any, Any, None]:
        """Takes it and renews it in the background until release(). Raises LockHeld when the wait is over.

        Without `async with` nothing is cancelled when it is lost: ask is_held or check().
        """
        return self.take()

    async def release(self) -> None:
        """Gives it back. Raises LockLost if it was lost."""
        await self.give_back()


class AsyncElection(AsyncLeaseHolder):
    """Who leads: the lock of the same name, seen as leadership. Its fence is the term."""

    _DEFAULT_WAIT_S = math.inf

    @property
    def candidate(self) -> str:
        """Who stands."""
        return self.owner

    @property
    def term(self) -> int:
        """The number of this leadership; it grows with each. Raises LockLost when it is over."""
        return self.fenced.fence

    @property
    def is_leader(self) -> bool:
        """Whether this one surely leads now."""
        return self.is_held

    @coroutine_function
    def campaign(self) -> Coroutine[Any, Any, None]:
        """Wait to become the leader, and lead until resign(). Raises LockHeld if a limited wait ends first."""
        return self.take()

    async def resign(self) -> None:
        """Leads no more. Raises LockLost if that was so already."""
        await self.give_back()

    async def leader(self) -> Leader | None:
        """Who leads, whoever it is; None while nobody does."""
        info = await (await self._open_store()).lock_info(self.name, timeout_s=None)
        return None if info is None else Leader(info.name, info.holder, info.fence)
