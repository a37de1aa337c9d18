"""A replica's side of a snapshot: pauses commits briefly, and then preserves old records by copy-on-write.

A *preimage* is the record that a key had when the snapshot was taken. The replica saves it just before the key's first
change. A page of the snapshot is a scan of the current data, with each changed record replaced by its preimage.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from tempfile import SpooledTemporaryFile

from msgspec import msgpack

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.limits import SCAN_VALUE_BYTES_MAX
from kvstore.cluster.protocol.messages.replication import PeerReply, Respond, Scan, ScanReply, Unhealthy
from kvstore.cluster.protocol.messages.snapshots import (
    BackupRequest,
    DropSnapshot,
    PauseCommits,
    ReadSnapshot,
    ReadSnapshotRange,
    ReadSnapshotReply,
    ResumeCommits,
    SnapshotAck,
    SnapshotRangeReply,
)
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import CorruptState, StorageError
from kvstore.storage.ranges import RangeBlock, RangeQuery, overlay, with_ballots
from kvstore.storage.record import Record

PAUSE_S_MAX = 2.0
"""The longest time that a replica pauses disk commits for a snapshot, in case the node taking the snapshot fails."""
IDLE_S_MAX = 90.0
"""A replica drops a snapshot that has not been read for this long."""
SNAPSHOTS_MAX = 8
"""The maximum number of snapshots on a replica. A new snapshot replaces the least recently used one."""
MEMORY_BYTES_MAX = 16 << 20
"""The memory limit for the old records that a replica saves for one snapshot when keys are overwritten.

Beyond this size, the records are moved to an anonymous temporary file.
"""
PAGE_KEYS = 2_000
"""The maximum number of keys in one page of a snapshot."""
SNAPSHOT_GONE = Unhealthy("it does not have the snapshot")
"""The reply of a replica that does not have the requested snapshot.

Peers, including older releases, compare the text, so it must not change.
"""

_decode = msgpack.Decoder(Record).decode


def generation_of(services: NodeServices) -> object:
    """Return a value that changes whenever rebalancing or recovery may have changed rows.

    Those changes do not save the old records for open snapshots, so they invalidate the snapshots.
    """
    return services.topology().epoch, services.replica.restorer.changes


class PreimageStore:
    """Stores, for one snapshot, the original record of each key that has changed since the snapshot was taken."""

    def __init__(self, data_directory: str | None, generation: object, now_s: float) -> None:
        self.generation = generation
        """A marker of the replica's state when the snapshot was taken, or None if the snapshot is invalid.

        The snapshot stays valid only while generation_of() returns this same value.
        """
        self.used_s = now_s
        """When the snapshot was created or last used."""
        self.resumed = asyncio.Event()
        self.commit_sequence: int | None = None
        """A commit of the storage engine that includes every write in the snapshot, once there is one."""
        self._file = SpooledTemporaryFile(MEMORY_BYTES_MAX, dir=data_directory)  # noqa: SIM115 - see close()
        self._locations: dict[bytes, tuple[int, int] | None] = {}
        """For each key changed since the snapshot, the (offset, size) of its saved record, or None if it had none."""
        self._end = 0

    def save(self, changes: Iterable[tuple[bytes, Record | None, object]]) -> None:
        """Save the record that each key had before a change, unless the key has already changed since the snapshot."""
        for key, before, _ in changes:
            if key not in self._locations:
                self._save(key, before)

    def _save(self, key: bytes, before: Record | None) -> None:
        self._locations[key] = None
        if before is not None:
            try:
                self._file.seek(self._end)
                size = self._file.write(msgpack.encode(before))
            except OSError:
                self.generation = None
                return
            self._locations[key] = (self._end, size)
            self._end = self._end + size

    def page_of(self, current: ScanReply) -> ReadSnapshotReply:
        """Convert a page of current records to the records that those keys had in the snapshot. Raises OSError."""
        records = {}
        bytes_left = SCAN_VALUE_BYTES_MAX
        for entry in current.entries:
            if (record := self._preimage(entry.key) if entry.key in self._locations else entry.record) is not None:
                records[entry.key] = record
                if (bytes_left := bytes_left - len(record.value or b"")) < 0:
                    return ReadSnapshotReply(records, entry.key)
        return ReadSnapshotReply(records, None if current.complete else current.entries[-1].key)

    @property
    def has_changes(self) -> bool:
        """True if any key has changed since the snapshot was taken."""
        return bool(self._locations)

    def block_of(self, current: RangeBlock, records: dict[bytes, Record], query: RangeQuery) -> SnapshotRangeReply:
        """Convert a block of current records, and the `records` of its undecided keys, to their state in the snapshot.

        The block must have ballots if any key has changed. Raises OSError.
        """
        changed = sorted(current.ballots.keys() & self._locations.keys())
        if sum(location[1] for key in changed if (location := self._locations[key])) > SCAN_VALUE_BYTES_MAX:
            return SnapshotRangeReply(None, {})
        preimages = {key: self._preimage(key) for key in changed}
        if current.ballots:
            overlay(current, preimages, query)
        return SnapshotRangeReply(current, {key: preimages.get(key) or records[key] for key in current.undecided})

    def _preimage(self, key: bytes) -> Record | None:
        if (location := self._locations[key]) is None:
            return None
        self._file.seek(location[0])
        return _decode(self._file.read(location[1]))

    def close(self) -> None:
        """Invalidate the snapshot, resume commits if they are paused, and free the snapshot's memory and disk space."""
        self.generation = None
        self._locations.clear()
        self.resumed.set()
        with suppress(OSError):
            self._file.close()


class SnapshotPreimages:
    """Holds the open snapshots of one replica, and handles the requests that take, read and drop them."""

    def __init__(self, services: NodeServices, data_directory: str | None) -> None:
        self._services = services
        self._data_directory = data_directory
        self._now_s = services.context.clock.monotonic_s
        self._stores: dict[str, PreimageStore] = {}
        self._hooks = services.hooks.on_change
        self.saved_ms = 0
        """When this node last learned that a backup was completed, in Unix milliseconds, or 0 if it has not since
        startup.
        """

    def oldest(self, partition: int) -> int | None:
        """Return the oldest version that tombstone GC must keep for snapshots, or None if no snapshot is open.

        A snapshot finds its keys by scanning the current rows, so no row may be purged while one is open. The result is
        then NONE, the lowest possible version.
        """
        return NONE if self._stores else None

    def handle(self, request: BackupRequest, respond: Respond, token: int) -> None:
        """Handle a snapshot request from a peer or from this node, and send the reply with `respond(token, reply)`."""
        name = request.snapshot
        store = self._stores.get(name)
        if isinstance(request, DropSnapshot):
            self._drop(name)
            self.saved_ms = self._services.context.ballots.now_ms() if request.is_saved else self.saved_ms
            respond(token, SnapshotAck())
        elif reason := self._services.health.read_rejection():
            self._drop(name)
            respond(token, Unhealthy(reason))
        elif not isinstance(request, ResumeCommits) and request.epoch != self._services.topology().epoch:
            respond(token, Unhealthy("a membership change is in progress"))
        elif isinstance(request, PauseCommits):
            self._pause(name, respond, token)
        elif store is None or store.resumed.is_set() == isinstance(request, ResumeCommits):
            respond(token, SNAPSHOT_GONE)
        else:
            store.resumed.set()
            self._services.tasks.spawn(self._serve(store, request, respond, token), "serve a snapshot request")

    def _pause(self, name: str, respond: Respond, token: int) -> None:
        """Start a snapshot by pausing this node's disk commits, unless another snapshot has them paused.

        Two concurrent pauses could deadlock, each waiting for the other on a different member.
        """
        if name in self._stores or not all(store.resumed.is_set() for store in self._stores.values()):
            respond(token, Unhealthy("another snapshot is being taken"))
            return
        if len(self._stores) == SNAPSHOTS_MAX:
            self._drop(min(self._stores, key=lambda other: self._stores[other].used_s))
        store = PreimageStore(self._data_directory, generation_of(self._services), self._now_s())
        self._stores[name] = store
        self._services.tasks.spawn(self._hold_snapshot(name, store, respond, token), "keep a snapshot")

    async def _hold_snapshot(self, name: str, store: PreimageStore, respond: Respond, token: int) -> None:
        """Pause disk commits until a resume request arrives, then keep the snapshot until it is dropped or idle."""

        async def pause() -> None:
            if name not in self._stores:
                respond(token, SNAPSHOT_GONE)
                return
            self._hooks.append(store.save)
            respond(token, SnapshotAck())
            try:
                await asyncio.wait_for(store.resumed.wait(), PAUSE_S_MAX)
            except TimeoutError:
                self._drop(name)

        try:
            await self._services.commits.run_exclusive(pause)
            while name in self._stores and self._now_s() < store.used_s + IDLE_S_MAX:  # noqa: ASYNC110
                await asyncio.sleep(PAUSE_S_MAX)
        except StorageError as error:
            respond(token, Unhealthy(str(error)))
        finally:
            self._drop(name)

    async def _serve(
        self,
        store: PreimageStore,
        request: ResumeCommits | ReadSnapshot | ReadSnapshotRange,
        respond: Respond,
        token: int,
    ) -> None:
        store.used_s = self._now_s()
        try:
            await self._wait_until_stored(store)
            reply = await (self._resume_reply() if isinstance(request, ResumeCommits) else self._read(store, request))
        except (StorageError, OSError) as error:
            self._drop(request.snapshot)
            reply = Unhealthy(str(error))
        respond(token, reply)

    async def _wait_until_stored(self, store: PreimageStore) -> None:
        """Wait until the writes that were only in memory when the snapshot was taken are on disk."""
        if store.commit_sequence is None:
            await self._services.commits.wait(self._services.commits.ticket)
            store.commit_sequence = self._services.engine.commit_sequence

    async def _resume_reply(self) -> SnapshotAck:
        """Return the reply to ResumeCommits.

        It estimates the number of values in the cluster from the size of one partition. That also makes the engine copy
        its journal to the table gradually, so the first page does not have to force a flush.
        """
        services = self._services
        sample = next(filter(services.holds_partition, range(services.trees.partitions)), 0)
        values, _ = await services.engine.estimate_size(*services.trees.partition_bounds(sample), may_wait=True)
        return SnapshotAck(values * services.trees.partitions)

    async def _read(self, store: PreimageStore, request: ReadSnapshot | ReadSnapshotRange) -> PeerReply:
        if isinstance(request, ReadSnapshotRange):
            return await self._block(store, request.query)
        current = await self._services.replica.scan(
            Scan(b"", request.after, min(request.limit or PAGE_KEYS, PAGE_KEYS), values=True), store.commit_sequence
        )
        if store.generation != generation_of(self._services):
            return SNAPSHOT_GONE
        return store.page_of(current) if isinstance(current, ScanReply) else current

    async def _block(self, store: PreimageStore, query: RangeQuery) -> PeerReply:
        """Read a block of the snapshot. The ballots, which show the changed keys, are read only if there are any."""
        while True:
            has_ballots = store.has_changes
            current = await self._services.replica.read_range(
                with_ballots(query) if has_ballots else query, store.commit_sequence
            )
            if isinstance(current, Unhealthy):
                return current
            records = {}
            for key, state in (await self._services.engine.load(list(current.block.undecided))).items():
                if isinstance(state, CorruptState) or state.record is None:
                    return SnapshotRangeReply(None, {})
                records[key] = state.record
            if store.generation != generation_of(self._services):
                return SNAPSHOT_GONE
            if has_ballots or not store.has_changes:
                return store.block_of(current.block, records, query)

    def _drop(self, name: str) -> None:
        if (store := self._stores.pop(name, None)) is not None:
            store.close()
            with suppress(ValueError):
                self._hooks.remove(store.save)
