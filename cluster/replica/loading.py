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
from kvstore.cluster.replica.states import States
from kvstore.cluster.runtime.tasks import Tasks, safely, settle
from kvstore.storage.engine import CorruptState, StorageEngine, StorageError
from kvstore.storage.record import ReplicaState

LOADING_KEYS_MAX = 20_000
"""Keys that wait to be read from disk; beyond it a request is refused rather than queued in memory."""
_NEVER_HEARD_OF = ReplicaState()
log = structlog.get_logger()

Then = Callable[[str | None], None]
"""Told, of a key that was waited for, why it can't be had; None: it is in memory now."""


class Loading:
    """One replica's."""

    def __init__(
        self,
        engine: StorageEngine,
        states: States,
        tasks: Tasks,
        handle: Callable[[ReplicaRequest, Respond, int], None],
    ) -> None:
        """handle(request, respond, token) decides a request whose key is in memory now."""
        self._engine = engine
        self._states = states
        self._tasks = tasks
        self._handle = handle
        self._waiting: dict[bytes, list[Then]] = {}
        self._to_load: list[bytes] = []
        self._outdated: set[bytes] = set()

    def __contains__(self, key: bytes) -> bool:
        return key in self._waiting

    def submit(self, request: ReplicaRequest, respond: Respond, token: int) -> None:
        """The request is decided once its key is in memory, or refused where it can't be had."""

        def then(reason: str | None) -> None:
            if reason is None:
                self._handle(request, respond, token)
            else:
                respond(token, Unhealthy(reason))

        self._bring(request.key, then)
        self._states.shrink()

    def bring(self, keys: Collection[bytes], then: Callable[[], None]) -> None:
        """Calls back once each of these keys is in memory, or it is clear that it can't be had. Where memory is short,
        some may have left it again by then.
        """
        outstanding = len(keys)

        def one_more(_: str | None) -> None:
            nonlocal outstanding
            outstanding -= 1
            if not outstanding:
                then()

        for key in keys:
            self._bring(key, one_more)
        if not keys:
            then()
        self._states.shrink()

    def _bring(self, key: bytes, then: Then) -> None:
        if key in self._states.damaged:
            then(self._states.damaged[key])
        elif key in self._waiting:
            self._waiting[key].append(then)
        elif self._states.cache.ever_held.is_new(key):
            self._states.take_in(key, _NEVER_HEARD_OF)
            safely(then, None)
        elif len(self._waiting) >= LOADING_KEYS_MAX:
            then("too many keys wait to be read from disk")
        else:
            self._waiting[key] = [then]
            self._to_load.append(key)
            if len(self._to_load) == 1:
                self._tasks.spawn(self._load(), "load records")

    async def caught_up(self) -> None:
        """Returns when all requests that wait here now are decided."""
        decided: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.bring(list(self._waiting), partial(settle, decided, None))
        await decided

    def outdate(self, key: bytes) -> None:
        """The key is changed past its requests: what is being read of it from disk just now is no longer so."""
        if key in self._waiting:
            self._outdated.add(key)

    async def _load(self) -> None:
        keys = self._to_load
        self._to_load = []
        loaded: dict[bytes, ReplicaState | CorruptState] = {}
        try:
            loaded = await self._engine.load(keys)
        except StorageError as error:
            log.error("records can't be read", keys=len(keys), error=str(error))
        finally:
            for key in keys:
                safely(self._loaded, key, loaded.get(key))
            self._states.shrink()

    def _loaded(self, key: bytes, found: ReplicaState | CorruptState | None) -> None:
        """A key's state is here, or it is clear that it can't be had: those who wait are told."""
        waiting = self._waiting.pop(key)
        damaged = self._states.damaged
        reason = None
        if key in self._outdated:
            self._outdated.discard(key)
        elif isinstance(found, ReplicaState) and key not in damaged:  # a scrub may have found more than the load
            self._states.take_in(key, found)
        else:
            if isinstance(found, CorruptState):
                damaged[key] = found.reason
                log.error("a record is damaged; this replica takes no part for its key", key=repr(key),
                          reason=found.reason)  # fmt: skip
            reason = damaged.get(key, "the disk could not be read")
        for then in waiting:
            safely(then, reason)
