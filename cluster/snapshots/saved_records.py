"""The copy-on-write state that a replica keeps for a backup (preimages.py) and for a snapshot listing (marks.py).

A *preimage* is the record that a key had when the snapshot was taken. The replica saves it just before the key's first
change. A page of the snapshot is a scan of the current data, with each changed record replaced by its preimage.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from io import SEEK_END
from math import inf
from tempfile import TemporaryFile
from typing import IO, Generic, NamedTuple, TypeVar

from msgspec import msgpack

from kvstore.cluster.coordination.services import NodeServices
from kvstore.storage.record import Record

KEY_OVERHEAD_BYTES = 250
"""The memory that a preimage takes besides its key and value."""
IDLE_CHECK_S = 2.0
"""How often a replica looks for snapshots that are no longer read."""

Changes = Sequence[tuple[bytes, Record | None, object]]
"""The keys that a replica is changing, as (key, old record, new record)."""
_decode = msgpack.Decoder(Record).decode


class _FileExtent(NamedTuple):
    offset: int
    size: int


class SavedRecords:
    """Holds the preimages of one snapshot. Beyond `memory_bytes_max`, they go to a temporary file in `directory`."""

    def __init__(self, services: NodeServices, memory_bytes_max: float = inf, directory: str | None = None) -> None:
        self._services = services
        self._memory_bytes_max = memory_bytes_max
        self._directory = directory
        self._generation: object = self._current_generation()
        self._preimages: dict[bytes, Record | _FileExtent | None] = {}
        self._file: IO[bytes] | None = None
        self._commit_sequence: int | None = None
        self.changed_keys = self._preimages.keys()
        self.size_bytes = 0
        self.used_s = services.context.clock.monotonic_s()
        """When the snapshot was created or last used."""

    def _current_generation(self) -> object:
        """Return a value that changes whenever rebalancing or recovery may have changed rows without saving them."""
        return self._services.topology().epoch, self._services.replica.restorer.changes

    @property
    def is_valid(self) -> bool:
        """Return False if the snapshot is closed, or may have missed a change."""
        return self._generation == self._current_generation()

    def save(self, key: bytes, before: Record | None) -> None:
        """Save the record that a key had before a change, unless the key has already changed since the snapshot."""
        if key in self._preimages or self._generation is None:
            return
        self._preimages[key] = before
        self.size_bytes += KEY_OVERHEAD_BYTES + len(key) + self.stored_bytes(key)
        if before is not None and self.size_bytes > self._memory_bytes_max:
            try:
                self._file = self._file or TemporaryFile(dir=self._directory)  # noqa: SIM115 - see close()
                offset = self._file.seek(0, SEEK_END)
                self._preimages[key] = _FileExtent(offset, self._file.write(msgpack.encode(before)))
            except OSError:
                self.close()

    def preimage(self, key: bytes) -> Record | None:
        """Return the record that a changed key had in the snapshot. Raises OSError if the file cannot be read."""
        if not isinstance(saved := self._preimages[key], _FileExtent):
            return saved
        assert self._file is not None
        self._file.seek(saved.offset)
        return _decode(self._file.read(saved.size))

    def stored_bytes(self, key: bytes) -> int:
        """Return the approximate size of a changed key's old value, without reading it."""
        if isinstance(saved := self._preimages[key], _FileExtent):
            return saved.size
        return len(saved.value or b"") if saved is not None else 0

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
        self._preimages.clear()
        self.size_bytes = 0
        if self._file is not None:
            with suppress(OSError):
                self._file.close()


Snapshot = TypeVar("Snapshot", bound=SavedRecords)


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
