"""The snapshots that a replica keeps open for backups (preimages.py) and listings (marks.py), with their old records.

A *preimage* is the record that a key had when the snapshot was taken. The replica saves it just before the key's first
change. A page of the snapshot is a scan of the current data, with each changed record replaced by its preimage.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from io import SEEK_END
from typing import IO

from msgspec import msgpack

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.messages.ranges import RangeReply
from kvstore.cluster.protocol.messages.replication import Unhealthy
from kvstore.storage.ranges import KeyRange, RangeBlock, RangeQuery, overlay, with_ballots
from kvstore.storage.record import Record

IDLE_CHECK_S = 2.0
"""How often a replica looks for snapshots that are no longer read."""

Changes = Sequence[tuple[bytes, Record | None, object]]
"""The keys that a replica is changing, as (key, old record, new record)."""
_decode = msgpack.Decoder(Record).decode


class ReplicaSnapshot:
    """Saves the preimages of one snapshot in `file`, and puts them into blocks of current records.

    The preimages are encoded, because request logs and fencing tokens take several times more memory as objects.
    """

    def __init__(self, services: NodeServices, file: IO[bytes]) -> None:
        self._services = services
        self._file = file
        self.extents: dict[bytes, tuple[int, int]] = {}
        """The offset and size of each changed key's preimage in the file. The size is 0 if the key had no record."""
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

    def save(self, key: bytes, before: Record | None) -> None:
        """Save the record that a key had before a change, unless the key has already changed since the snapshot."""
        if key not in self.extents and not self.is_closed:
            encoded = b"" if before is None else msgpack.encode(before)
            try:
                self.extents[key] = self._file.seek(0, SEEK_END), self._file.write(encoded)
            except OSError:
                self.close()

    def preimage(self, key: bytes) -> Record | None:
        """Return the saved record of a key, or None if it had no record or has not changed. Raises OSError."""
        offset, size = self.extents.get(key, (0, 0))
        self._file.seek(offset)
        return _decode(self._file.read(size)) if size else None

    def may_have_changed(self, keys: KeyRange) -> bool:
        """Return False only if no key in the range has a preimage."""
        return bool(self.extents)

    async def read_current(self, query: RangeQuery, commit_sequence: int) -> RangeReply | Unhealthy:
        """Read a block of current records. The ballots, which apply_preimages() needs, are read only after changes."""
        replica = self._services.replica
        while True:
            has_ballots = query.wants_ballots or self.may_have_changed(query.keys)
            reply = await replica.read_range(with_ballots(query) if has_ballots else query, commit_sequence)
            if has_ballots or isinstance(reply, Unhealthy) or not self.may_have_changed(query.keys):
                return reply

    def apply_preimages(self, block: RangeBlock, changed: Iterable[bytes], query: RangeQuery) -> None:
        """Put the preimages of the `changed` keys into a block from read_current(). Raises OSError.

        The block ends early if the preimages alone exceed the limits of a query that has a `limit`. For such a query,
        `changed` must be in the order of its range.
        """
        preimages: dict[bytes, Record | None] = {}
        found = value_bytes = 0
        for key in changed:
            record = preimages[key] = self.preimage(key)
            if query.limit and record is not None and record.value is not None:
                found += 1
                value_bytes += len(record.value)
                if found >= query.limit or 0 < query.bytes_max <= value_bytes:
                    rest = query.keys.after(key)
                    overlay(block, preimages | dict.fromkeys(filter(rest.__contains__, block.ballots)), query)
                    block.last = key
                    return
        overlay(block, preimages, query)

    def close(self) -> None:
        """Invalidate the snapshot, and free its memory and disk space."""
        self._generation = None
        self.extents.clear()
        with suppress(OSError):
            self._file.close()


class OpenSnapshots[Snapshot: ReplicaSnapshot]:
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
