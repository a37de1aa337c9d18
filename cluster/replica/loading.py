"""Loads uncached keys from disk, and queues the requests for each key in arrival order until it is loaded.

Keys are read in batches: the keys that are requested before a load starts are all read by that load. A key that the key
filter (key_filter.py) shows to be new is not looked up on disk.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from functools import partial

import structlog

from kvstore.cluster.protocol.messages import ReplicaRequest, Respond, Unhealthy
from kvstore.cluster.replica.states import KeyStates
from kvstore.cluster.runtime.tasks import Tasks, call_safely, set_result_once
from kvstore.storage.engine import CorruptState, StorageEngine, StorageError
from kvstore.storage.record import ReplicaState

LOADING_KEYS_MAX = 20_000
"""The most keys that may be waiting for a disk read. Requests for further keys are rejected, to bound memory use."""
_EMPTY_STATE = ReplicaState()
log = structlog.get_logger()

OnLoaded = Callable[[str | None], None]
"""Called when loading a key has finished, with None if the key is now cached, and otherwise with an error message."""


class RecordLoader:
    """Reads uncached keys from disk into a replica's cache, and resumes the requests that wait for them."""

    def __init__(
        self,
        engine: StorageEngine,
        states: KeyStates,
        tasks: Tasks,
        handle: Callable[[ReplicaRequest, Respond, int], None],
    ) -> None:
        """Create the loader. `handle` is called to process a request once the request's key has been read into the
        cache.
        """
        self._engine = engine
        self._states = states
        self._tasks = tasks
        self._handle = handle
        self._waiting: dict[bytes, list[OnLoaded]] = {}
        self._to_load: list[bytes] = []
        self._invalidated: set[bytes] = set()

    def __contains__(self, key: bytes) -> bool:
        return key in self._waiting

    def submit(self, request: ReplicaRequest, respond: Respond, token: int) -> None:
        """Load the request's key and then process the request, or reply with Unhealthy if the key cannot be loaded."""

        def on_loaded(reason: str | None) -> None:
            if reason is None:
                self._handle(request, respond, token)
            else:
                respond(token, Unhealthy(reason))

        self._load_key(request.key, on_loaded)
        self._states.shrink()

    def load_keys(self, keys: Collection[bytes], on_loaded: Callable[[], None]) -> None:
        """Load the keys, and call `on_loaded` once each of them is cached or has failed to load.

        If the cache is full, some of the keys may have been evicted again by then.
        """
        outstanding = len(keys)

        def one_more(_: str | None) -> None:
            nonlocal outstanding
            outstanding -= 1
            if not outstanding:
                on_loaded()

        for key in keys:
            self._load_key(key, one_more)
        if not keys:
            on_loaded()
        self._states.shrink()

    def _load_key(self, key: bytes, on_loaded: OnLoaded) -> None:
        if key in self._states.corrupt:
            on_loaded(self._states.corrupt[key])
        elif key in self._waiting:
            self._waiting[key].append(on_loaded)
        elif self._states.cache.key_filter.is_new(key):
            self._states.cache_loaded(key, _EMPTY_STATE)
            call_safely(on_loaded, None)
        elif len(self._waiting) >= LOADING_KEYS_MAX:
            on_loaded("Overloaded: too many keys are waiting to be read from disk")
        else:
            self._waiting[key] = [on_loaded]
            self._to_load.append(key)
            if len(self._to_load) == 1:
                self._tasks.spawn(self._load_batch(), "load records")

    async def drain(self) -> None:
        """Wait until all requests that are currently waiting for a disk read have been processed."""
        decided: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.load_keys(list(self._waiting), partial(set_result_once, decided, None))
        await decided

    def invalidate(self, key: bytes) -> None:
        """Discard the result of a disk read in progress for the key, because recovery has just changed the key."""
        if key in self._waiting:
            self._invalidated.add(key)

    async def _load_batch(self) -> None:
        keys = self._to_load
        self._to_load = []
        loaded: dict[bytes, ReplicaState | CorruptState] = {}
        try:
            loaded = await self._engine.load(keys)
        except StorageError as error:
            log.error("cannot read records from disk", keys=len(keys), error=str(error))
        finally:
            for key in keys:
                call_safely(self._finish_load, key, loaded.get(key))
            self._states.shrink()

    def _finish_load(self, key: bytes, found: ReplicaState | CorruptState | None) -> None:
        """Cache a key's loaded state or record that it is corrupt, and notify the requests that are waiting for it."""
        waiting = self._waiting.pop(key)
        corrupt = self._states.corrupt
        reason = None
        if key in self._invalidated:
            self._invalidated.discard(key)
        elif isinstance(found, ReplicaState) and key not in corrupt:  # A scrub may have found it corrupt meanwhile.
            self._states.cache_loaded(key, found)
        else:
            if isinstance(found, CorruptState):
                corrupt[key] = found.reason
                log.error("corrupt record; this replica rejects requests for its key", key=repr(key),
                          reason=found.reason)  # fmt: skip
            reason = corrupt.get(key, "Disk error: the record could not be read")
        for on_loaded in waiting:
            call_safely(on_loaded, reason)
