"""Has the clients of an engine look through its locks and fencing tokens, a page at a time, for those to forget.

A commit starts one step in the background, for which close() waits. The engine stores how far the sweep has come, so
even processes that write only once complete it. Each user has its own sweep, of the keys that it may read.
"""

import asyncio
from collections.abc import Callable

import msgspec

from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import EngineCall
from kvstore.backends.engines.engine import Found, Write
from kvstore.backends.engines.purge import Purge
from kvstore.backends.engines.server_clock import wall_ms
from kvstore.backends.forgetting import SWEEP_EVERY_MS, is_sweep_due
from kvstore.errors import KvstoreError
from kvstore.scheduling.cleanups import Cleanups

STEP_KEYS = 256
"""The locks and the keys with fencing tokens that a step visits. Deleting them takes a few commits."""
KEYS_PER_WRITE = 4
"""The sweep visits at least this many keys for each one that its client writes, so that it keeps up."""
BACKLOG_KEYS_MAX = 16 * STEP_KEYS
"""Limits the steps that close() waits for."""
TIMEOUT_S = 2.0
"""The timeout of each part of a step. It is short, because it delays close() while the engine hangs."""
RETRY_MS = 60_000
"""The pause after a failed step, so that a client without the permissions rarely tries."""


class SweepProgress(msgspec.Struct, frozen=True):
    """Where a sweep continues among each kind of key, or None if it has visited all of them."""

    began_ms: int = 0
    lock: bytes | None = None
    fences: bytes | None = None

    @property
    def is_finished(self) -> bool:
        return self.lock is None and self.fences is None


class EngineSweeper:
    def __init__(self, new_call: Callable[[float], EngineCall], cleanups: Cleanups) -> None:
        self._new_call = new_call
        self._cleanups = cleanups
        self._task: asyncio.Task[None] | None = None
        self._backlog_keys = 0
        self._last_sweep_ms = 0
        """When the last sweep began that this client knows to be finished."""

    def note_commit(self, writes: int) -> None:
        if not is_sweep_due(self._last_sweep_ms, wall_ms()):
            return
        self._backlog_keys = min(self._backlog_keys + KEYS_PER_WRITE * writes, BACKLOG_KEYS_MAX)
        if self._task is None or self._task.done() or self._task.get_loop() is not asyncio.get_running_loop():
            self._task = self._cleanups.start(self._run, "kvstore sweep")

    async def _run(self) -> None:
        while self._backlog_keys and is_sweep_due(self._last_sweep_ms, wall_ms()):
            call = self._new_call(TIMEOUT_S)
            call.retries_unreachable = False
            try:
                await self._step(call)
            except KvstoreError:
                self._last_sweep_ms = wall_ms() - SWEEP_EVERY_MS + RETRY_MS
            self._backlog_keys = max(0, self._backlog_keys - STEP_KEYS)

    async def _step(self, call: EngineCall) -> None:
        key = (await call.tenant()).own(layout.SWEEP)
        cell = await call.read_cell(key)
        progress = stored = layout.decode(cell, SweepProgress) if cell else SweepProgress()
        if progress.is_finished and is_sweep_due(progress.began_ms, wall_ms()):
            progress = SweepProgress(wall_ms(), layout.LOCK, layout.FENCES)
        locks = await _scan(call, layout.LOCK, progress.lock)
        fences = await _scan(call, layout.FENCES, progress.fences)
        progress = SweepProgress(progress.began_ms, locks.next, fences.next)
        if not (progress.is_finished and stored.is_finished):
            # This comes first, so that no other client takes the same page, and a page that fails blocks no other.
            write = Write(key, msgspec.json.encode(progress))
            if not await call.retry(call.engine.commit, {key: cell.revision if cell else 0}, [write]):
                return
        await Purge(call, wall_ms()).run(locks.cells, fences.cells)
        if progress.is_finished:
            self._last_sweep_ms = progress.began_ms


async def _scan(call: EngineCall, prefix: bytes, first: bytes | None) -> Found:
    """Read the next page of the keys under `prefix` that the user may read."""
    parts = [] if first is None else (await call.tenant()).readable_parts(first, layout.key_range(prefix)[1])
    for index, part in enumerate(parts, 1):
        found = await call.retry(call.engine.scan, *part, STEP_KEYS)
        if found.cells or found.next:
            return found if found.next or index == len(parts) else found._replace(next=parts[index][0])
    return Found([], 0)
