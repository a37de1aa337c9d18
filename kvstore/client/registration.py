"""Keys that live as long as their process, in an asynchronous and a synchronous form.

A registration writes its key with a TTL, and writes it again before it expires.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Self

from kvstore.api.failures.outages import OUTAGES
from kvstore.backends.store import CallOptions, Store, StoreOpener
from kvstore.client.client_loop import ClientLoop, RunOnLoop
from kvstore.client.locks.lease_renewer import RENEW_AFTER, RETRY_AFTER
from kvstore.client.registered_key import RegisteredKey
from kvstore.errors import BadRequest, KvstoreError
from kvstore.process.forks import this_process
from kvstore.process.pickling import not_picklable, recreated
from kvstore.process.redaction import redact_key, redact_message
from kvstore.process.start_methods import is_repeating_imports, is_server_worker
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers
from kvstore.scheduling.cleanups import Attempt
from kvstore.scheduling.tasks import (
    cancel_from_anywhere,
    ignore_error,
    start_background_task,
    wait_until_ended,
)
from kvstore.values import Put

TTL_S_MIN = 1.0
"""The shortest TTL of a registered key. With a shorter one, the key would expire during an ordinary failover."""
RETRY_S_MAX = 1.0
"""The longest pause after a failed renewal, so that a key with a long TTL returns soon after an outage."""
CANCEL_CLEANUP_S = 1.0
"""How long a cancelled start() waits until the key that it may have written is deleted. Retries follow after that."""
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
        self._process = this_process()
        self._first_write: asyncio.Task[Store] | None = None
        self._task: asyncio.Task[None] | None = None
        self._key = RegisteredKey(put)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._recreated_by(self._open_store)

    def _recreated_by(self, client_method: Callable[..., Any]) -> tuple[Any, ...]:
        """Pickle the settings of a registration that is not running, so that another process can start it."""
        if self._is_renewing:
            raise not_picklable(
                f"the registration of {self.key!r} while this process renews it",
                "Pass its key, or pass a new object from register() to start it there.",
            )
        put = self._put
        return recreated(client_method, "register", put.key, put.value, ttl=self._ttl_s, content_type=put.content_type)

    @property
    def is_registered(self) -> bool:
        """True if the last renewal found this registration's key or wrote it again, and the TTL has not ended since."""
        key = self._key
        return self._is_renewing and key.version is not None and monotonic() < key.written_s + self._ttl_s

    @property
    def _is_renewing(self) -> bool:
        return self in self._started and self._process.is_current()

    async def start(self) -> None:
        """Write the key, replacing any existing value, and renew it in the background until `close()`.

        In an import that `multiprocessing` repeats, this method writes nothing. A worker that belongs to no pool then
        registers the key after its imports.

        Raises:
            RuntimeError: The registration has already started.
            KvstoreError: The key could not be written, as for `put()`.
        """
        if self in self._started:
            owner = "this object" if self._is_renewing else "the parent process"
            raise RuntimeError(f"The key {self.key!r} is already registered by {owner}.")
        self._started.add(self)
        self._process = this_process()
        self._task = None
        self._key = RegisteredKey(self._put)
        if is_repeating_imports():
            self._task = start_background_task(self._register_in_server(), "renew a registration")
            return
        # A cancelled request may still be applied, so the write must end before the key can be deleted reliably.
        first_write = self._first_write = start_background_task(self._write_first(self._key), "register a key")
        first_write.add_done_callback(ignore_error)
        try:
            store = await asyncio.shield(first_write)
        except asyncio.CancelledError:
            await self._undo_start()
            raise
        except BaseException:
            self._started.discard(self)
            raise
        if self in self._started:  # It may have been closed meanwhile.
            self._task = start_background_task(self._keep_alive(store), "renew a registration")

    async def close(self) -> None:
        """Stop renewing the key, and delete it unless another client has overwritten it.

        If the store is unavailable, `close()` logs a warning, and the key expires by itself. Closing a registration
        twice, or in a forked child process, has no effect.
        """
        if not self._client_loop.closes_without_waiting(self._close_soon) and self._stop_renewing():
            await self._remove_key(self._removal())

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _undo_start(self) -> None:
        if self._stop_renewing():
            await self._remove_key(self._removal(CANCEL_CLEANUP_S))

    def _close_soon(self) -> None:
        if self._stop_renewing():
            self._client_loop.run_soon(partial(self._client_loop.cleanups.try_or_retry, self._removal()))

    def _stop_renewing(self) -> bool:
        """End the renewals, from any thread. Return False if this process was not renewing the key."""
        is_renewing = self._is_renewing
        self._started.discard(self)
        if is_renewing and self._task is not None:
            cancel_from_anywhere(self._task)
        return is_renewing

    async def _remove_key(self, removal: Attempt) -> None:
        """Wait for the first attempt to delete the key, which outlives a cancelled caller and its event loop."""
        cleanups = self._client_loop.cleanups
        await wait_until_ended(cleanups.start(partial(cleanups.try_or_retry, removal), "remove a registration"))

    def _removal(self, timeout_s: float | None = None) -> Attempt:
        """Return a function that tries to delete the key of the latest start(), until that key must have expired."""
        key, renewals, first_write = self._key, self._task, self._first_write
        expiry_s = monotonic() + self._ttl_s
        level = logging.WARNING

        async def attempt() -> bool:
            nonlocal level
            if monotonic() > expiry_s:
                return True
            try:
                async with timers.timeout(timeout_s):
                    await wait_until_ended(renewals)
                    await wait_until_ended(first_write)
                    return await key.delete(await self._open_store(), self._has_successor)
            except KvstoreError as error:
                log.log(
                    level,
                    "the registered key %s could not be deleted, and will expire: %s",
                    redact_key(self.key),
                    redact_message(error),
                )
                level = logging.INFO
                return not isinstance(error, OUTAGES)
            except TimeoutError:
                if first_write is not None:
                    cancel_from_anywhere(first_write)
                return False
            except RuntimeError as error:  # The client is closed, or the program is exiting and cannot start a thread.
                log.info("the registered key %s will expire: %s", redact_key(self.key), redact_message(error))
                return True

        return attempt

    def _has_successor(self) -> bool:
        return any(other.key == self.key and other._is_renewing for other in list(self._started))

    async def _write_first(self, key: RegisteredKey) -> Store:
        store = await self._open_store()
        await key.create(store)
        return store

    async def _register_in_server(self) -> None:
        """Leave the key to the parent, unless this process turns out to be a worker of a web server."""
        if await is_server_worker(timers.sleep):
            store = await self._open_store()
            with suppress(KvstoreError):  # The renewals try again, and log the error.
                await self._key.create(store)
            await self._keep_alive(store)

    async def _keep_alive(self, store: Store) -> None:
        interval_s = self._ttl_s * RENEW_AFTER
        options = CallOptions("strong", timeout_s=min(store.timeout_s, max(2 * interval_s, 2 * TTL_S_MIN)))
        pause_s = self._key.written_s + interval_s - monotonic()
        was_registered = True
        while True:
            await timers.sleep(pause_s)
            if not self._is_renewing:
                return
            began_s = monotonic()
            try:
                await self._key.renew(store, options)
            except Exception as error:
                problem = f"it could not be renewed: {error}"
                pause_s = min(self._ttl_s * RETRY_AFTER, RETRY_S_MAX)
            else:
                problem = "another client has overwritten it"
                pause_s = began_s + interval_s - monotonic()
            if self.is_registered and not was_registered:
                log.warning("the key %s is registered again", redact_key(self.key))
            elif was_registered and not self.is_registered:
                log.warning(
                    "the key %s is no longer registered, because %s", redact_key(self.key), redact_message(problem)
                )
            was_registered = self.is_registered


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

    def __reduce__(self) -> tuple[Any, ...]:
        return self._registration._recreated_by(self._run)

    @property
    def is_registered(self) -> bool:
        """True if the last renewal found this registration's key or wrote it again, and the TTL has not ended since."""
        return self._registration.is_registered

    def start(self) -> None:
        """Write the key, replacing any existing value, and renew it in the background until `close()`.

        In an import that `multiprocessing` repeats, this method writes nothing. A worker that belongs to no pool then
        registers the key after its imports.

        Raises:
            RuntimeError: The registration has already started.
            KvstoreError: The key could not be written, as for `put()`.
        """
        try:
            self._run(self._registration.start)
        except KvstoreError, RuntimeError:
            raise
        except BaseException:  # This thread was interrupted, by Ctrl-C for example, and the key may have been written.
            self._run(self._registration._undo_start, self._registration._close_soon)
            raise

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
