"""The mirrors that the client returns, in their asynchronous and synchronous forms."""

import weakref
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Self

from kvstore.backends.arguments import optional, to_int, to_seconds, to_text
from kvstore.client.client_loop import RunOnLoop, Work
from kvstore.client.methods.result_keys import possible_keys
from kvstore.client.mirrors import forks
from kvstore.client.mirrors.follower import Follower
from kvstore.client.mirrors.reads import MirrorReads
from kvstore.client.mirrors.state import MirrorSettings
from kvstore.errors import BadRequest, OutcomeUnknown, VersionLost
from kvstore.scheduling.threads import is_uwsgi_master
from kvstore.values import Duration, Written

BOUND_S_MIN = 0.1
"""The lowest `max_staleness`. A mirror with this bound makes 25 requests a second."""


def mirror_settings(
    prefix: str, max_staleness: Duration | None, max_bytes: int, timeout_s: float, *, atomic: bool
) -> MirrorSettings:
    """Check the arguments of a client's mirror()."""
    bound_s = inf if max_staleness is None else to_seconds("max_staleness", max_staleness)
    if bound_s < BOUND_S_MIN:
        detail = f"Invalid max_staleness: it must be at least {BOUND_S_MIN} seconds. Use get() for the current value."
        raise BadRequest(detail, code="bad-parameter", parameter="max_staleness")
    if (bytes_max := to_int("max_bytes", max_bytes)) <= 0:
        raise BadRequest("Invalid max_bytes: it must be above 0.", code="bad-parameter", parameter="max_bytes")
    return MirrorSettings(to_text("prefix", prefix), bound_s, bytes_max, timeout_s, is_atomic=bool(atomic))


class AsyncMirror(MirrorReads):
    """A read-only mapping of the keys under a prefix to their `MirroredValue`, created by `AsyncClient.mirror()`.

    It loads when it is awaited or entered with `async with`. Reads need no `await`, and are safe from any thread. A
    task keeps the mirror current, so it ages while the event loop is blocked.
    """

    def __init__(self, follower: Follower, get: Callable[..., Awaitable[object]], namespace: str = "") -> None:
        """Create a mirror that has not loaded yet. `get` is the method of its client."""
        self._follower = follower
        self._state = follower.state
        self._get = get
        self._namespace = namespace
        if not follower.has_callback:  # With one, the application may have no reason to keep the mirror.
            weakref.finalize(self, follower._close_soon).atexit = False

    async def begin(self) -> Self:
        """Load the mirror, or let it catch up on a new event loop. It is closed if its first load does not succeed."""
        follower = self._follower
        if not self._state.is_ready:
            try:
                await follower.load()
            except BaseException:
                await follower.close()
                raise
        elif (wait_s := self._reload_wait_s()) > 0:
            await follower.wait_until_current(wait_s)
        self._state.require_open()
        return self

    async def sync(self, written: Written | None = None, *, timeout: Duration | None = None) -> None:
        """Wait until the mirror has every strong write that was acknowledged before this call.

        Args:
            written: The result of a weak or eventual write that the mirror must have too.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Raises:
            Unavailable: The mirror did not catch up in time.
            KvstoreError: The key of `written` could not be read at the strong level.
        """
        follower = self._follower
        if not isinstance(written, Written | None):
            raise TypeError(f"Invalid written: it must be the result of a write, not {type(written).__name__}.")
        if (timeout_s := optional(to_seconds, "timeout", timeout)) is None:
            timeout_s = follower.settings.timeout_s
        if timeout_s <= 0:
            raise BadRequest("Invalid timeout: it must be above 0.", code="bad-parameter", parameter="timeout")
        self._state.require_open()
        deadline_s = follower.now_s() + timeout_s
        if written is not None and written.level != "strong":
            await self._wait_for_majority(written, timeout_s)
        if not await follower.wait_until_current(deadline_s - follower.now_s()):
            self._state.require_open()
            raise self._state.stale_error(f"did not catch up within {timeout_s:g} s")

    async def _wait_for_majority(self, written: Written, timeout_s: float) -> None:
        """Read a write at the strong level, unless its key is outside the mirror."""
        keys = [
            key for key in possible_keys(written, self._namespace) if key.startswith(self._follower.settings.prefix)
        ]
        for key in keys:
            try:
                await self._get(key, at_least=written, consistency="strong", timeout=timeout_s / len(keys))
                return
            except VersionLost:
                if key == keys[-1]:
                    raise

    async def close(self) -> None:
        """Stop updating the mirror. Later reads raise `RuntimeError`. Closing a mirror twice has no effect."""
        await self._follower.close()

    def _resume(self) -> None:
        self._follower.start_from_anywhere()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.begin().__await__()

    async def __aenter__(self) -> Self:
        return await self.begin()

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    __hash__ = object.__hash__  # asyncio.gather() needs it.


class Mirror(MirrorReads):
    """A read-only mapping of the keys under a prefix to their `MirroredValue`, created by `Client.mirror()`.

    It has loaded when `Client.mirror()` returns. Reads are safe from any thread, and send nothing. Only the first read
    in a forked child can wait, while that process catches up. Close it with `close()`, or use it in a `with` block.
    """

    def __init__(self, run: RunOnLoop, mirror: AsyncMirror, start: Callable[[Work[None]], None]) -> None:
        """Load the mirror. Unlike `run`, `start` does not wait for the coroutine, or keep the client alive."""
        self._run = run
        self._mirror = mirror
        self._follower = mirror._follower
        self._state = mirror._state
        self._run_follower(mirror.begin)
        if (self._follower.has_callback or is_uwsgi_master()) and not self._state.is_closed:
            forks.resume_in_workers(self._follower, partial(start, self._follower.resume))

    def sync(self, written: Written | None = None, *, timeout: Duration | None = None) -> None:
        """Wait until the mirror has every strong write that was acknowledged before this call.

        Args:
            written: The result of a weak or eventual write that the mirror must have too.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Raises:
            Unavailable: The mirror did not catch up in time.
            KvstoreError: The key of `written` could not be read at the strong level.
        """
        self._run_follower(partial(self._mirror.sync, written, timeout=timeout))

    def close(self) -> None:
        """Stop updating the mirror. Later reads raise `RuntimeError`. Closing a mirror twice has no effect."""
        self._run(self._follower.close, self._follower._close_soon)

    def _resume(self) -> None:
        if (wait_s := self._reload_wait_s()) > 0:
            with suppress(OutcomeUnknown, RuntimeError):  # The client is closing, or this is its own thread.
                self._run_follower(partial(self._follower.wait_until_current, wait_s))

    def _run_follower(self, work: Work[object]) -> None:
        try:
            self._run(work)
        finally:
            if is_uwsgi_master():  # It may fork at any time, and no thread may be running then.
                self._run(self._follower.stop)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
