"""Writes, renews and deletes the key of one registration.

Every write after the first is conditional on the version of the previous one. A process therefore never overwrites or
deletes the key of a successor that has registered under the same name.
"""

from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from kvstore.backends.store import CallOptions, Store
from kvstore.errors import ConditionFailed, NotApplied
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers
from kvstore.scheduling.cleanups import IN_FLIGHT_S
from kvstore.values import Delete, Get, Put

DELETE_ATTEMPTS = 2
"""A delete fails once if a cancelled renewal is applied just before it."""


class RegisteredKey:
    """What a registration knows about its key, from one start() until the key is deleted."""

    def __init__(self, put: Put) -> None:
        self._put = put
        self.version: str | None = None
        """The version of the last confirmed write, or None if the key was found to be gone or overwritten."""
        self.is_unconfirmed = False
        """True if a later write may have been applied without a confirmation."""
        self.written_s = 0.0

    async def create(self, store: Store) -> None:
        """Write the key, replacing any existing value."""
        await self._write(store, self._put, CallOptions("strong"))

    async def renew(self, store: Store, options: CallOptions) -> None:
        """Write the key again, unless it holds the value of another client.

        The key is read only after an unconfirmed write, so an access token that may only write is enough.
        """
        renewal = replace(options, is_renewal=True)
        if self.version is not None and await self._write_if(store, self.version, renewal):
            return
        if not self.is_unconfirmed:
            self.version = None  # The key is gone or overwritten, even if the store refuses the next write.
        if await self._write_if(store, None, options) or not self.is_unconfirmed:
            return
        await self._find_own_version(store, renewal)
        if self.version is not None:
            await self._write_if(store, self.version, renewal)

    async def _write_if(self, store: Store, version: str | None, options: CallOptions) -> bool:
        """Write the key if it has this version, or for None if it does not exist. Return True if it was written."""
        try:
            await self._write(store, replace(self._put, if_match=version), options)
        except ConditionFailed:
            return False
        return True

    async def _write(self, store: Store, put: Put, options: CallOptions) -> None:
        sent_s = monotonic()
        was_unconfirmed = self.is_unconfirmed
        self.is_unconfirmed = True
        try:
            self.version = (await store.write(put, replace(options, is_registration=True))).version
        except NotApplied:
            self.is_unconfirmed = was_unconfirmed
            raise
        self.is_unconfirmed = False
        self.written_s = sent_s

    async def _find_own_version(self, store: Store, options: CallOptions) -> None:
        """Read the key, and remember its version if this registration wrote it."""
        found = await store.read(Get(self._put.key), options)
        is_own = found is not None and (
            found.version == self.version or (self.is_unconfirmed and found.value == self._put.value)
        )
        self.version = found.version if found is not None and is_own else None

    async def delete(self, store: Store, has_successor: Callable[[], bool]) -> bool:
        """Delete the key, unless it holds the value of another client.

        An unconfirmed write is recognized only by its value, which a successor in this process probably shares. Return
        False if that has kept the key from being deleted.
        """
        options = CallOptions("strong")
        for attempt in range(DELETE_ATTEMPTS):
            if self.is_unconfirmed:
                if has_successor():
                    return False
                await self._find_own_version(store, options)
                if has_successor():
                    return False
            if self.version is not None:
                with suppress(ConditionFailed):
                    await store.write(Delete(self._put.key, self.version), options)
                    break
            elif self.is_unconfirmed and attempt == 0:
                await timers.sleep(IN_FLIGHT_S)
        return True
