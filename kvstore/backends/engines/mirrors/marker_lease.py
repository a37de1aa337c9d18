"""Lets a mirror that reconnects prove that etcd still has the history from which its copy came.

A restored etcd reuses revisions, so they prove nothing. A mirror that has seen a revision therefore grants a *marker
lease*, which has a random id and no keys. Leases and keys share one Raft log and one backup, so any etcd that has this
lease has the same history up to that revision. Granting and revoking the lease create no revision.
"""

import asyncio
from collections.abc import AsyncGenerator, Coroutine
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any, NamedTuple

from kvstore.backends.engines import layout
from kvstore.backends.engines.engine import Change
from kvstore.backends.engines.mirrors.key_ranges import PrefixAtRevision
from kvstore.backends.events import Confirm, Freshness
from kvstore.errors import KvstoreError
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import pauses
from kvstore.scheduling.tasks import cancel_from_anywhere, ignore_error, start_background_task

SMALL_BYTES = 32 << 10
"""A mirror of up to this size is cheaper to list than to compare, so it gets no marker lease."""
TTL_S = 1_800
REPLACE_S = 600.0
CHANGED_SHARE = 0.01
"""A comparison reads all keys that are newer than the marker lease, which is replaced when this share has changed."""
WIRE_BYTES_PER_KEY = 200
PAUSE_S = 2.0
"""The shortest time between two grants of a stream."""
FAILED_PAUSE_S = 30.0


class MarkerLease(NamedTuple):
    lease: int
    revision: int
    keys: tuple[bytes, ...]
    """The keys of the prefix at that revision, including the invalid and expired ones that a mirror hides."""


class MarkerLeaseKeeper:
    """Grants and replaces the marker leases of one stream. A mirror that reconnects without one lists its prefix."""

    def __init__(self, origin: PrefixAtRevision, freshness: Freshness) -> None:
        self.origin = origin
        self._freshness = freshness
        self._revision = origin.revision
        self.keys: set[bytes] | None = None
        """All stored keys at the stream's revision, if they are known."""
        self.current: MarkerLease | None = None
        self._unconfirmed: MarkerLease | None = None
        self._changed_bytes = 0
        self._not_before_s = self._replace_at_s = -inf
        self._tasks: set[asyncio.Task[None]] = set()

    async def follow(self, stream: AsyncGenerator[list[Change]]) -> AsyncGenerator[list[Change]]:
        """Pass on the changes after `origin` to a reader that has just loaded the prefix."""
        try:
            async with aclosing(stream):
                await self._grant_first()
                async for changes in stream:
                    yield changes
                    self._note_applied(changes)
        finally:
            for task in tuple(self._tasks):
                cancel_from_anywhere(task)

    async def _grant_first(self) -> None:
        origin = self.origin
        with suppress(KvstoreError, TimeoutError):
            async with pauses.running_clock().timeout(origin.call.timeout_s / 3):  # The first check is waiting.
                if self.keys is None:
                    versions = self._freshness.versions().items()
                    older = (suffix for suffix, version in versions if int(version, 16) <= origin.revision)
                    self.keys = await origin.all_keys(sorted(origin.prefix + suffix.encode() for suffix in older))
                if self._is_due():
                    await self._grant()
        if origin.was_interrupted:
            self.keys = self._unconfirmed = None

    def _note_applied(self, changes: list[Change]) -> None:
        if self.keys is None:
            return
        for key, value, revision, _ in changes:
            self._revision = revision
            if not key.startswith(layout.RESERVED):
                (self.keys.discard if value is None else self.keys.add)(key)
                self._changed_bytes += WIRE_BYTES_PER_KEY + len(key) + len(value or b"")
        if self._is_due():
            self._run_in_background(self._grant())

    def begin_check(self) -> Confirm:
        """A check that begins after a grant confirms that the lease and the stream belong to the same history."""
        return partial(self._confirm, self._unconfirmed, self._freshness.begin_check())

    def _is_due(self) -> bool:
        size = self._freshness.size_bytes
        if size <= SMALL_BYTES or self._tasks or self._unconfirmed or monotonic() < self._not_before_s:
            return False
        return monotonic() >= self._replace_at_s or self._changed_bytes > max(SMALL_BYTES, CHANGED_SHARE * size)

    async def _grant(self) -> None:
        assert self.keys is not None
        revision, keys, changed_bytes = self._revision, tuple(self.keys), self._changed_bytes
        self._not_before_s = monotonic() + FAILED_PAUSE_S
        lease = await replace(self.origin.call).retry(self.origin.engine.random_lease, TTL_S)
        self._unconfirmed = MarkerLease(lease, revision, keys)
        self._changed_bytes -= changed_bytes
        self._not_before_s, self._replace_at_s = monotonic() + PAUSE_S, monotonic() + REPLACE_S

    def _confirm(self, marker: MarkerLease | None, confirm: Confirm) -> None:
        if marker is not None and marker is self._unconfirmed:
            if self.current is not None:
                call = replace(self.origin.call)
                self._run_in_background(call.retry(call.engine.revoke, self.current.lease))
            self._freshness.history_proof = self.current = marker
            self._unconfirmed = None
        confirm()

    def _run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        task = start_background_task(work, "kvstore mirror")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(ignore_error)
