"""Loading: requests for keys that are not in memory wait here until they are, in the order they came.

Keys are read many at a time: what is asked for during one load makes the next. What surely was never on disk
(key_filter.py) is not looked for.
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
"""Keys that wait to be read from disk; beyond it a request is refused rather than queued in memory."""
_EMPTY_STATE = ReplicaState()
log = structlog.get_logger()

OnLoaded = Callable[[str | None], None]
"""Told, of a key that was waited for, why it can't be had; None: it is in memory now."""


class RecordLoader:
    """One replica's."""

    def __init__(
        self,
        engine: StorageEngine,
        states: KeyStates,
        tasks: Tasks,
        handle: Callable[[ReplicaRequest, Respond, int], None],
    ) -> None:
        """handle(request, respond, token) decides a request whose key is in memory now."""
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
        """The request is decided once its key is in memory, or refused where it can't be had."""

        def on_loaded(reason: str | None) -> None:
            if reason is None:
                self._handle(request, respond, token)
            else:
                respond(token, Unhealthy(reason))

        self._load_key(request.key, on_loaded)
        self._states.shrink()

    def load_keys(self, keys: Collection[bytes], on_loaded: Callable[[], None]) -> None:
        """Calls back once each of these keys is in memory, or it is clear that it can't be had. Where memory is short,
        some may have left it again by then.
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
            on_loaded("too many keys wait to be read from disk")
        else:
            self._waiting[key] = [on_loaded]
            self._to_load.append(key)
            if len(self._to_load) == 1:
                self._tasks.spawn(self._load_batch(), "load records")

    async def drain(self) -> None:
        """Returns when all requests that wait here now are decided."""
        decided: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.load_keys(list(self._waiting), partial(set_result_once, decided, None))
        await decided

    def invalidate(self, key: bytes) -> None:
        """The key is changed past its requests: what is being read of it from disk just now is no longer so."""
        if key in self._waiting:
            self._invalidated.add(key)

    async def _load_batch(self) -> None:
        keys = self._to_load
        self._to_load = []
        loaded: dict[bytes, ReplicaState | CorruptState] = {}
        try:
            loaded = await self._engine.load(keys)
        except StorageError as error:
            log.error("records can't be read", keys=len(keys), error=str(error))
        finally:
            for key in keys:
                call_safely(self._finish_load, key, loaded.get(key))
            self._states.shrink()

    def _finish_load(self, key: bytes, found: ReplicaState | CorruptState | None) -> None:
        """A key's state is here, or it is clear that it can't be had: those who wait are told."""
        waiting = self._waiting.pop(key)
        corrupt = self._states.corrupt
        reason = None
        if key in self._invalidated:
            self._invalidated.discard(key)
        elif isinstance(found, ReplicaState) and key not in corrupt:  # a scrub may have found more than the load
            self._states.cache_loaded(key, found)
        else:
            if isinstance(found, CorruptState):
                corrupt[key] = found.reason
                log.error("a record is damaged; this replica takes no part for its key", key=repr(key),
                          reason=found.reason)  # fmt: skip
            reason = corrupt.get(key, "the disk could not be read")
        for on_loaded in waiting:
            call_safely(on_loaded, reason)
