"""Keys that live as long as their process, in an asynchronous and a synchronous form.

A registration writes its key with a TTL, and writes it again before it expires. Every write after the first is
conditional on the version of the previous one. A process therefore never overwrites or deletes the key of a successor
that has registered under the same name.
"""

from __future__ import annotations

import asyncio
import logging
import os
from contextlib import suppress
from typing import Self

from msgspec.structs import replace

from kvstore.backends.scheduling import timers
from kvstore.backends.scheduling.tasks import cancel_from_anywhere, start_background_task, wait_until_ended
from kvstore.backends.store import CallOptions, Store, StoreOpener
from kvstore.client.client_loop import ClientLoop, RunOnLoop
from kvstore.client.locks.lease_renewer import RENEW_AFTER, RETRY_AFTER
from kvstore.errors import BadRequest, ConditionFailed, KvstoreError, NotApplied
from kvstore.storage.unpatched import monotonic
from kvstore.values import Delete, Get, Put

TTL_S_MIN = 1.0
"""The shortest TTL of a registered key. With a shorter one, the key would expire during an ordinary failover."""
RETRY_S_MAX = 1.0
"""The longest pause after a failed renewal, so that a key with a long TTL returns soon after an outage."""
DELETE_ATTEMPTS = 2
"""A delete fails once if a cancelled renewal is applied just before it."""
CANCEL_CLEANUP_S = 1.0
"""How long a cancelled start() tries to delete the key that it may have written. After that, the key just expires."""
log = logging.getLogger("kvstore.client")


class AsyncRegistration:
    """A key that lives as long as this process, created by `AsyncClient.register()`.

    If the key expires during an outage or is deleted, the registration writes it again. If another client overwrites
    the key, the registration leaves that value alone, and writes its own again only once the key is gone.

    An asynchronous registration is renewed by a task, so its key expires if the event loop is blocked for too long.
    """

    def __init__(
        self, opened: StoreOpener, put: Put, ttl_s: float, started: set[AsyncRegistration], *, client_loop: ClientLoop
    ) -> None:
        """Create a registration that has not started yet. It is a member of the set `started` while it runs."""
        if ttl_s < TTL_S_MIN:
            detail = f"Invalid ttl: a registered key needs at least {TTL_S_MIN:g} s. Nothing was sent."
            raise BadRequest(detail, code="bad-parameter", parameter="ttl")
        self.key = put.key
        """The key that exists for as long as this process keeps renewing it."""
        self._open_store = opened
        self._client_loop = client_loop
        self._put = put
        self._ttl_s = ttl_s
        self._started = started
        self._pid = os.getpid()
        self._first_write: asyncio.Task[Store] | None = None
        self._task: asyncio.Task[None] | None = None
        self._version: str | None = None
        """The version of the last confirmed write, or None if the key was found to be gone or overwritten."""
        self._is_unconfirmed = False
        """True if a later write may have been applied without a confirmation."""
        self._written_s = 0.0

    @property
    def is_registered(self) -> bool:
        """True if the last renewal found this registration's key or wrote it again, and the TTL has not ended since."""
        return self in self._started and self._version is not None and monotonic() < self._written_s + self._ttl_s

    async def start(self) -> None:
        """Write the key, replacing any existing value, and renew it in the background until `close()`.

        Raises:
            RuntimeError: The registration has already started.
            KvstoreError: The key could not be written, as for `put()`.
        """
        if self in self._started:
            raise RuntimeError(f"The key {self.key!r} is already registered by this object.")
        self._started.add(self)
        self._pid = os.getpid()
        self._version = None
        # A cancelled request may still be applied, so the write must end before the key can be deleted reliably.
        first_write = self._first_write = asyncio.ensure_future(self._write_first())
        try:
            store = await asyncio.shield(first_write)
        except asyncio.CancelledError:
            try:
                with suppress(TimeoutError):
                    async with timers.timeout(CANCEL_CLEANUP_S):
                        await self.close()
            finally:
                self._started.discard(self)
                first_write.cancel()
            raise
        except BaseException:
            self._started.discard(self)
            raise
        if self in self._started:  # It may have been closed meanwhile.
            self._task = start_background_task(self._keep_alive(store), f"renew {self.key}")

    async def close(self) -> None:
        """Stop renewing the key, and delete it unless another client has overwritten it.

        If the store is unavailable, `close()` logs a warning, and the key expires by itself. Closing a registration
        twice, or in a forked child process, has no effect.
        """
        if not self._client_loop.closes_without_waiting(self._close_soon) and self._stop_renewing():
            await self._remove_key()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _close_soon(self) -> None:
        if self._stop_renewing():
            self._client_loop.run_soon(self._remove_key)

    def _stop_renewing(self) -> bool:
        """End the renewals, from any thread. Return False if this process was not renewing the key."""
        is_renewing = self in self._started and self._pid == os.getpid()
        self._started.discard(self)
        if is_renewing and self._task is not None:
            cancel_from_anywhere(self._task)
        return is_renewing

    async def _remove_key(self) -> None:
        await wait_until_ended(self._task)
        await wait_until_ended(self._first_write)
        try:
            await self._delete(await self._open_store())
        except KvstoreError as error:
            log.warning("the registered key %r could not be deleted, and will expire: %s", self.key, error)
        except RuntimeError as error:  # The client is closed, or the program is exiting and cannot start a thread.
            log.info("the registered key %r will expire: %s", self.key, error)

    async def _write_first(self) -> Store:
        store = await self._open_store()
        await self._write(store, self._put, CallOptions("strong"))
        return store

    async def _keep_alive(self, store: Store) -> None:
        interval_s = self._ttl_s * RENEW_AFTER
        options = CallOptions("strong", timeout_s=min(store.timeout_s, max(2 * interval_s, 2 * TTL_S_MIN)))
        pause_s = self._written_s + interval_s - monotonic()
        was_registered = True
        while self in self._started:
            await timers.sleep(pause_s)
            began_s = monotonic()
            try:
                await self._renew(store, options)
            except Exception as error:
                problem = f"it could not be renewed: {error}"
                pause_s = min(self._ttl_s * RETRY_AFTER, RETRY_S_MAX)
            else:
                problem = "another client has overwritten it"
                pause_s = began_s + interval_s - monotonic()
            if self.is_registered and not was_registered:
                log.warning("the key %r is registered again", self.key)
            elif was_registered and not self.is_registered:
                log.warning("the key %r is no longer registered, because %s", self.key, problem)
            was_registered = self.is_registered

    async def _renew(self, store: Store, options: CallOptions) -> None:
        """Write the key again, unless it holds the value of another client.

        The key is read only after an unconfirmed write, so an access token that may only write is enough.
        """
        renewal = replace(options, is_renewal=True)
        if self._version is not None and await self._write_if(store, self._version, renewal):
            return
        if await self._write_if(store, None, options):
            return
        if not self._is_unconfirmed:
            self._version = None
            return
        await self._find_own_version(store, renewal)
        if self._version is not None:
            await self._write_if(store, self._version, renewal)

    async def _write_if(self, store: Store, version: str | None, options: CallOptions) -> bool:
        """Write the key if it has this version, or for None if it does not exist. Return True if it was written."""
        try:
            await self._write(store, replace(self._put, if_match=version), options)
        except ConditionFailed:
            return False
        return True

    async def _write(self, store: Store, put: Put, options: CallOptions) -> None:
        sent_s = monotonic()
        was_unconfirmed = self._is_unconfirmed
        self._is_unconfirmed = True
        try:
            self._version = (await store.write(put, replace(options, is_registration=True))).version
        except NotApplied:
            self._is_unconfirmed = was_unconfirmed
            raise
        self._is_unconfirmed = False
        self._written_s = sent_s

    async def _find_own_version(self, store: Store, options: CallOptions) -> None:
        """Read the key, and remember its version if this registration wrote it."""
        found = await store.read(Get(self.key), options)
        is_own = found is not None and (
            found.version == self._version or (self._is_unconfirmed and found.value == self._put.value)
        )
        self._version = found.version if found is not None and is_own else None

    async def _delete(self, store: Store) -> None:
        options = CallOptions("strong")
        for _ in range(DELETE_ATTEMPTS):
            if self._is_unconfirmed:
                await self._find_own_version(store, options)
            if self._version is None:
                return
            with suppress(ConditionFailed):
                await store.write(Delete(self.key, self._version), options)
                return


class Registration:
    """A key that lives as long as this process, created by `Client.register()`.

    If the key expires during an outage or is deleted, the registration writes it again. If another client overwrites
    the key, the registration leaves that value alone, and writes its own again only once the key is gone.
    """

    def __init__(self, run: RunOnLoop, registration: AsyncRegistration) -> None:
        self._run = run
        self._registration = registration
        self.key = registration.key
        """The key that exists for as long as this process keeps renewing it."""

    @property
    def is_registered(self) -> bool:
        """True if the last renewal found this registration's key or wrote it again, and the TTL has not ended since."""
        return self._registration.is_registered

    def start(self) -> None:
        """Write the key, replacing any existing value, and renew it in the background until `close()`.

        Raises:
            RuntimeError: The registration has already started.
            KvstoreError: The key could not be written, as for `put()`.
        """
        self._run(self._registration.start)

    def close(self) -> None:
        """Stop renewing the key, and delete it unless another client has overwritten it.

        If the store is unavailable, `close()` logs a warning, and the key expires by itself. Closing a registration
        twice, or in a forked child process, has no effect.
        """
        self._run(self._registration.close, self._registration._close_soon)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
