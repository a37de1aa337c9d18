"""Tracks the snapshots that a replica keeps open for backups (preimages.py) and for listings (marks.py).

A *preimage* is the record that a key had when the snapshot was taken. The replica saves it just before the key's first
change. A page of the snapshot is a scan of the current data, with each changed record replaced by its preimage.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Generic, TypeVar

from kvstore.cluster.coordination.services import NodeServices
from kvstore.storage.record import Record

IDLE_CHECK_S = 2.0
"""How often a replica looks for snapshots that are no longer read."""

Changes = Sequence[tuple[bytes, Record | None, object]]
"""The keys that a replica is changing, as (key, old record, new record)."""


class ReplicaSnapshot:
    """The state that both kinds of snapshot have. A subclass adds the preimages, in the form that suits it."""

    def __init__(self, services: NodeServices) -> None:
        self._services = services
        self._generation: object = self._current_generation()
        self._commit_sequence: int | None = None
        self.used_s = services.context.clock.monotonic_s()
        """When the snapshot was created or last used."""

    def _current_generation(self) -> object:
        """Return a value that changes whenever rebalancing or recovery may have changed rows without saving them."""
        return self._services.topology().epoch, self._services.replica.restorer.changes

    @property
    def is_closed(self) -> bool:
        return self._generation is None

    @property
    def is_valid(self) -> bool:
        """Return False if the snapshot is closed, or may have missed a change."""
        return self._generation == self._current_generation()

    async def wait_until_stored(self, ticket: int) -> int:
        """Return a commit of the storage engine that includes every write in the snapshot.

        The first call waits for the group commit `ticket`, which must store the last of those writes.
        """
        if self._commit_sequence is None:
            await self._services.commits.wait(ticket)
            self._commit_sequence = self._services.engine.commit_sequence
        return self._commit_sequence

    def close(self) -> None:
        """Invalidate the snapshot, and free its memory and disk space."""
        self._generation = None


Snapshot = TypeVar("Snapshot", bound=ReplicaSnapshot)


class OpenSnapshots(Generic[Snapshot]):
    """Holds a replica's snapshots of one kind, follows its writes while any is open, and drops the idle ones."""

    def __init__(self, services: NodeServices, idle_s_max: float) -> None:
        self._services = services
        self._now_s = services.context.clock.monotonic_s
        self._idle_s_max = idle_s_max
        self._snapshots: dict[str, Snapshot] = {}
        self._sweeper: asyncio.Task[None] | None = None

    def __len__(self) -> int:
        return len(self._snapshots)

    def _on_changes(self, changes: Changes) -> None:
        """Save the preimages that the open snapshots need."""
        raise NotImplementedError

    def _add(self, name: str, snapshot: Snapshot) -> None:
        if not self._snapshots:
            self._services.hooks.on_change.append(self._on_changes)
        self._snapshots[name] = snapshot
        self._sweeper = self._services.tasks.keep_running(self._sweeper, self._drop_idle, "drop idle snapshots")

    def _drop(self, name: str) -> None:
        if (snapshot := self._snapshots.pop(name, None)) is not None:
            snapshot.close()
            if not self._snapshots:
                self._services.hooks.on_change.remove(self._on_changes)

    async def _drop_idle(self) -> None:
        try:
            while self._snapshots:
                await asyncio.sleep(IDLE_CHECK_S)
                for name, snapshot in list(self._snapshots.items()):
                    if self._now_s() > snapshot.used_s + self._idle_s_max:
                        self._drop(name)
        finally:  # The node is stopping.
            for name in list(self._snapshots):
                self._drop(name)
