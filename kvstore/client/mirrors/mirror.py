"""The mirrors that the client returns, in their asynchronous and synchronous forms."""

from __future__ import annotations

import copy
import weakref
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Generator, ItemsView, Iterator, Mapping, ValuesView
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Self, TypeVar, overload

from kvstore.backends.arguments import optional, to_int, to_seconds, to_text
from kvstore.backends.scheduling.threads import is_uwsgi_master
from kvstore.client.client_loop import RunOnLoop, Work
from kvstore.client.mirrors.contents import MirroredValue
from kvstore.client.mirrors.follower import Follower, MirrorSettings
from kvstore.errors import BadRequest, OutcomeUnknown, TooLarge, Unavailable
from kvstore.values import ANY_JSON, Decoded, Duration, Written

Default = TypeVar("Default")

BOUND_S_MIN = 0.1
"""The lowest `max_staleness`. A mirror with this bound makes 25 requests a second."""
OPTIONAL_RELOAD_S = 1.0
"""How long a read waits for a mirror to load again after a fork, if it could also return the parent's state."""


def mirror_settings(prefix: str, max_staleness: Duration | None, max_bytes: int, timeout_s: float) -> MirrorSettings:
    """Check the arguments of a client's mirror()."""
    bound_s = inf if max_staleness is None else to_seconds("max_staleness", max_staleness)
    if bound_s < BOUND_S_MIN:
        detail = f"Invalid max_staleness: it must be at least {BOUND_S_MIN} seconds. Use get() for the current value."
        raise BadRequest(detail, code="bad-parameter", parameter="max_staleness")
    if (bytes_max := to_int("max_bytes", max_bytes)) <= 0:
        raise BadRequest("Invalid max_bytes: it must be above 0.", code="bad-parameter", parameter="max_bytes")
    return MirrorSettings(to_text("prefix", prefix), bound_s, bytes_max, timeout_s)


class MirrorReads(Mapping[str, MirroredValue]):
    """The base class of Mirror and AsyncMirror."""

    _follower: Follower

    def __getitem__(self, key: str) -> MirroredValue:
        return self._values()[key]

    def __contains__(self, key: object) -> bool:
        return key in self._values()

    def __len__(self) -> int:
        return len(self._values())

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._follower.settings.prefix!r}>"

    @overload
    def get(self, key: str) -> MirroredValue | None: ...
    @overload
    def get(self, key: str, default: Default) -> MirroredValue | Default: ...
    def get(self, key: str, default: Any = None) -> Any:
        """Look up a key in memory.

        Args:
            key: The whole key, including the mirror's prefix.
            default: The result if the key does not exist.

        Returns:
            The key's `MirroredValue`, or `default`.

        Raises:
            Unavailable: The mirror may be older than `max_staleness`.
            TooLarge: The prefix has outgrown `max_bytes`.
        """
        return self._values().get(key, default)

    @overload
    def get_json(self, key: str, type: type[Decoded] = ANY_JSON) -> Decoded | None: ...
    @overload
    def get_json(self, key: str, type: type[Decoded] = ANY_JSON, *, default: Default) -> Decoded | Default: ...
    def get_json(self, key: str, type: type[Decoded] = ANY_JSON, *, default: Any = None) -> Any:
        """Look up a key, and return its value as JSON. Each version is decoded once, so do not modify the result.

        Args:
            key: The whole key, including the mirror's prefix.
            type: The type to check the data against and convert it to, such as `bool` or a dataclass.
            default: The result if the key does not exist.

        Returns:
            The decoded data, or `default`.

        Raises:
            ValueError: The value is not valid JSON, or does not have the type.
            KvstoreError: The read failed, as for `get()`.
        """
        follower = self._follower  # _values() and json() are inlined, to keep a read within a microsecond of a dict's.
        if follower.now_s() > follower.readable_until_s:
            self._require_readable()
        if (found := follower.values.get(key)) is None:
            return default
        try:
            return found._decoded[type]
        except KeyError:
            pass
        return found.json(type)

    def copy(self) -> dict[str, MirroredValue]:
        """Copy the mirror. Unlike `dict(mirror)`, this cannot fail if a key is deleted meanwhile.

        Returns:
            A dict that later changes do not affect.
        """
        return self._values().copy()

    def items(self) -> ItemsView[str, MirroredValue]:
        """Read all keys with their values.

        Returns:
            The items of a copy, in no particular order.
        """
        return self.copy().items()

    def values(self) -> ValuesView[MirroredValue]:
        """Read all values.

        Returns:
            The values of a copy, in no particular order.
        """
        return self.copy().values()

    @property
    def age(self) -> float:
        """The seconds by which the mirror may be behind. It has every strong write that was acknowledged longer ago."""
        follower = self._follower
        if follower.now_s() > follower.readable_until_s and follower.has_loaded and not follower.is_closed:
            self._resume()
        current_at_s = follower.current_at_s
        return follower.now_s() - current_at_s

    def _values(self) -> dict[str, MirroredValue]:
        follower = self._follower
        if follower.now_s() > follower.readable_until_s:
            self._require_readable()
        return follower.values

    def _require_readable(self) -> None:
        follower = self._follower
        self._require_open()
        if not follower.has_loaded:
            raise RuntimeError("The mirror has not been loaded. Await it, or use it in an `async with` block.")
        bound_s = follower.settings.bound_s
        if (age_s := self.age) > bound_s or isinstance(follower.error, TooLarge):
            raise self._stale_error(f"may be {age_s:.2f} s old, and its max_staleness is {bound_s:g} s")

    def _require_open(self) -> None:
        if self._follower.is_closed:
            raise RuntimeError("The mirror is closed.")

    def _stale_error(self, state: str) -> Unavailable | TooLarge:
        if isinstance(error := self._follower.error, TooLarge):
            return copy.copy(error)  # Several threads must not raise the same exception object.
        cause = f"The last error was: {error}" if error else "The store is slow, or this process was paused or busy."
        return Unavailable(f"Stale mirror: the mirror of {self._follower.settings.prefix!r} {state}. {cause}")

    def _reload_wait_s(self) -> float:
        """Return how long to wait for the mirror to load in a new process or on a new event loop."""
        follower = self._follower
        is_too_old = follower.now_s() - follower.current_at_s > follower.settings.bound_s - OPTIONAL_RELOAD_S
        wait_s = follower.settings.timeout_s if is_too_old else OPTIONAL_RELOAD_S
        if not follower.is_running:
            return wait_s
        return 0 if follower.current_at_s >= follower.started_s else follower.started_s + wait_s - follower.now_s()

    @abstractmethod
    def _resume(self) -> None:
        """Start the follower again if it was left behind in a parent process or on an event loop that has ended."""


class AsyncMirror(MirrorReads):
    """A read-only mapping of the keys under a prefix to their `MirroredValue`, created by `AsyncClient.mirror()`.

    It loads when it is awaited or entered with `async with`. Reads need no `await`, and are safe from any thread. A
    task keeps the mirror current, so it ages while the event loop is blocked.
    """

    def __init__(self, follower: Follower, get: Callable[..., Awaitable[object]]) -> None:
        """Create a mirror that has not loaded yet. `get` is the method of its client."""
        self._follower = follower
        self._get = get
        if not follower.has_callback:  # With one, the application may have no reason to keep the mirror.
            weakref.finalize(self, follower._close_soon).atexit = False

    async def begin(self) -> Self:
        """Load the mirror, or let it catch up on a new event loop. It is closed if its first load does not succeed."""
        follower = self._follower
        if not follower.has_loaded:
            try:
                await follower.load()
            except BaseException:
                await follower.close()
                raise
        elif (wait_s := self._reload_wait_s()) > 0:
            await follower.wait_until_current(wait_s)
        self._require_open()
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
        self._require_open()
        deadline_s = follower.now_s() + timeout_s
        if written is not None and written.level != "strong":  # The read returns once a majority has the write.
            await self._get(written.key, at_least=written, consistency="strong", timeout=timeout_s)
        if not await follower.wait_until_current(deadline_s - follower.now_s()):
            self._require_open()
            raise self._stale_error(f"did not catch up within {timeout_s:g} s")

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
    in a forked child waits, while that process loads the prefix. Close it with `close()`, or use it in a `with` block.
    """

    def __init__(self, run: RunOnLoop, mirror: AsyncMirror) -> None:
        self._run = run
        self._mirror = mirror
        self._follower = mirror._follower
        self._run_follower(mirror.begin)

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
