"""Loads uncached keys from disk, and queues the requests for each key in arrival order until it is loaded.

A key that the key filter (key_filter.py) shows to be new is not looked up on disk. A few keys with small values are
read at once if the storage engine can do that quickly, so their requests do not wait. All other keys are read in the
background, in batches: the keys that are requested before a load starts are all read by that load.

Every vote comes from the cache, so a key enters it only once its hash tree leaf is confirmed (leaf_trust.py).
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress
from operator import not_

import structlog

from kvstore.cluster.protocol.messages.replication import ReplicaRequest, Respond, Unhealthy
from kvstore.cluster.replica.leaf_trust import LeafTrust
from kvstore.cluster.replica.record_cache import CacheEntry
from kvstore.cluster.replica.states import KeyStates
from kvstore.cluster.runtime.tasks import Tasks, call_safely
from kvstore.process.redaction import redact_key
from kvstore.storage.engine import INLINE_KEYS_MAX, CorruptState, StorageEngine, StorageError
from kvstore.storage.record import ReplicaState

LOADING_KEYS_MAX = 20_000
"""The most keys that may be waiting for a disk read. Requests for further keys are rejected, to bound memory use."""
log = structlog.get_logger()


class _Load:
    """One read of many keys from disk, and the callbacks that wait for it in arrival order."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.callbacks: list[Callable[[], None]] = []
        self.errors: dict[bytes, str] = {}
        """The error message for each key that could not be read."""


class RecordLoader:
    """Reads uncached keys from disk into a replica's cache, and resumes the requests that wait for them."""

    def __init__(
        self,
        engine: StorageEngine,
        states: KeyStates,
        trust: LeafTrust,
        tasks: Tasks,
        *,
        handle: Callable[[ReplicaRequest, Respond, int], None],
    ) -> None:
        self._engine = engine
        self._states = states
        self._trust = trust
        self._tasks = tasks
        self._handle = handle
        """Processes a request once its key has been read into the cache."""
        self._waiting: dict[bytes, _Load] = {}
        """The disk read for which each key is waiting."""
        self._next_load: _Load | None = None
        """The disk read that has not started yet, and to which keys can still be added."""
        self._invalidated: set[bytes] = set()

    def __contains__(self, key: bytes) -> bool:
        return key in self._waiting

    def fill_in(self, keys: Sequence[bytes], entries: list[CacheEntry | None]) -> list[CacheEntry | None]:
        """Return the keys' cache entries, with each None replaced if its key can be cached without waiting."""
        missing = list(compress(keys, map(not_, entries)))
        if self._waiting or self._states.corrupt:
            missing = [key for key in missing if key not in self._waiting and key not in self._states.corrupt]
        if self._trust.unconfirmed:
            missing = list(filter(self._trust.is_confirmed, missing))
        added = self._states.cache_new(missing)
        if len(added) < len(missing):
            added |= self._load_inline([key for key in missing if key not in added] if added else missing)
        elif len(added) == len(keys):
            return list(added.values())
        return [entry or added.get(key) for key, entry in zip(keys, entries, strict=True)] if added else entries

    def _load_inline(self, keys: list[bytes]) -> dict[bytes, CacheEntry]:
        """Read uncached keys into the cache without waiting, and return their entries. Return none if that is slow."""
        if len(keys) > INLINE_KEYS_MAX or not all(map(self._states.cache.large_values.is_small, keys)):
            return {}
        found = self._engine.try_load(keys)
        return self._states.cache_loaded(found) if found else {}

    def submit(self, request: ReplicaRequest, respond: Respond, token: int) -> None:
        """Load the request's key and then process the request, or reply with Unhealthy if the key cannot be loaded."""
        key = request.key
        if key in self._states.corrupt:
            respond(token, Unhealthy(self._states.corrupt[key]))
        elif (
            key not in self._waiting
            and (not self._trust.unconfirmed or self._trust.is_confirmed(key))
            and (self._states.cache_new([key]) or self._load_inline([key]))
        ):
            call_safely(self._handle, request, respond, token)
            self._states.shrink()
        elif loads := self._loads_of((key,)):
            loads[0].callbacks.append(partial(self._resume, loads[0], request, respond, token))
        else:
            respond(token, Unhealthy("Overloaded: too many keys are waiting to be read from disk"))

    def _resume(self, load: _Load, request: ReplicaRequest, respond: Respond, token: int) -> None:
        if request.key in load.errors:
            respond(token, Unhealthy(load.errors[request.key]))
        else:
            self._handle(request, respond, token)

    def load_keys(self, keys: Sequence[bytes], on_loaded: Callable[[], None]) -> None:
        """Read uncached keys from disk, and call `on_loaded` once each of them is cached or has failed to load.

        If the cache is full, some of the keys may have been evicted again by then.
        """
        loads = self._loads_of(keys)
        outstanding = len(loads)

        def on_load_finished() -> None:
            nonlocal outstanding
            outstanding -= 1
            if not outstanding:
                on_loaded()

        for load in loads:
            load.callbacks.append(on_load_finished)
        if not loads:
            on_loaded()

    def _loads_of(self, keys: Sequence[bytes]) -> list[_Load]:
        """Return the disk reads that will load the keys. Corrupt keys and keys beyond LOADING_KEYS_MAX are left out."""
        waiting = self._waiting
        corrupt = self._states.corrupt
        unrequested = [key for key in dict.fromkeys(keys) if key not in waiting and key not in corrupt]
        del unrequested[LOADING_KEYS_MAX - len(waiting) :]
        if unrequested:
            if self._next_load is None:
                self._next_load = _Load()
                self._tasks.spawn(self._run(self._next_load), "load records")
            self._next_load.keys += unrequested
            waiting.update(dict.fromkeys(unrequested, self._next_load))
        return list(filter(None, dict.fromkeys(map(waiting.get, keys))))

    async def drain(self) -> None:
        """Wait until all requests that are currently waiting for a disk read have been processed."""
        decided = asyncio.Event()
        self.load_keys(list(self._waiting), decided.set)
        await decided.wait()

    def invalidate(self, key: bytes) -> None:
        """Discard the result of a disk read in progress for the key, because recovery has just changed the key."""
        if key in self._waiting:
            self._invalidated.add(key)

    async def _run(self, load: _Load) -> None:
        if load is self._next_load:
            self._next_load = None
        loaded: dict[bytes, ReplicaState | CorruptState] = {}
        try:
            keys = await self._confirm(load) if self._trust.unconfirmed else load.keys
            loaded = await self._engine.load(keys)
        except StorageError as error:
            log.error("cannot read records from disk", keys=len(load.keys), error=str(error))
        finally:
            with self._states.eviction_paused():  # Otherwise one request could evict the key of the next.
                self._finish(load, loaded)
                for callback in load.callbacks:
                    call_safely(callback)
            load.callbacks.clear()  # They refer to the load, and this cycle would keep their values in memory.

    async def _confirm(self, load: _Load) -> list[bytes]:
        """Check a load's unconfirmed leaves. Return the keys that may vote, and record an error for the others."""
        for key in load.keys:
            if not self._trust.is_confirmed(key) and (reason := await self._trust.check_key(key)) is not None:
                load.errors[key] = reason
        return [key for key in load.keys if key not in load.errors]

    def _finish(self, load: _Load, loaded: dict[bytes, ReplicaState | CorruptState]) -> None:
        """Cache the states that were read from disk, and record an error for each of the other keys."""
        corrupt = self._states.corrupt
        intact = {}
        for key in load.keys:
            del self._waiting[key]
            found = loaded.get(key)
            if key in self._invalidated:
                self._invalidated.discard(key)
            elif type(found) is ReplicaState and key not in corrupt:  # A scrub may have found it corrupt meanwhile.
                intact[key] = found
            elif isinstance(found, CorruptState) and found.is_unreadable:  # The scrub decides whether it is corrupt.
                load.errors[key] = f"Disk error: {found.reason}"
                log.error("cannot read records from disk", keys=1, error=found.reason)
            else:
                if isinstance(found, CorruptState):
                    corrupt[key] = found.reason
                    log.error("corrupt record; this replica rejects requests for its key", key=redact_key(key),
                              reason=found.reason)  # fmt: skip
                load.errors.setdefault(key, corrupt.get(key, "Disk error: the record could not be read"))
        self._states.cache_loaded(intact)
