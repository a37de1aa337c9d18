"""A replica's side of a backup: it pauses commits briefly, and then preserves old records by copy-on-write."""

import asyncio
from tempfile import SpooledTemporaryFile

from msgspec.structs import replace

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
from kvstore.cluster.snapshots.open_snapshots import Changes, OpenSnapshots, ReplicaSnapshot
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import CorruptState, StorageError
from kvstore.storage.ranges import RangeBlock, RangeQuery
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

Peers compare the text, so it must not change.
"""


class _Backup(ReplicaSnapshot):
    def __init__(self, services: NodeServices, data_directory: str | None) -> None:
        super().__init__(services, SpooledTemporaryFile(MEMORY_BYTES_MAX, dir=data_directory))  # noqa: SIM115
        self.has_begun = False
        """True from the moment at which commits are paused. Earlier changes belong to the snapshot."""
        self.resumed = asyncio.Event()

    def page_of(self, current: ScanReply) -> ReadSnapshotReply:
        """Convert a page of current records to the records that those keys had in the snapshot. Raises OSError."""
        records = {}
        bytes_left = SCAN_VALUE_BYTES_MAX
        for entry in current.entries:
            if (record := self.preimage(entry.key) if entry.key in self.extents else entry.record) is not None:
                records[entry.key] = record
                if (bytes_left := bytes_left - len(record.value or b"") - len(record.marks)) < 0:
                    return ReadSnapshotReply(records, entry.key)
        return ReadSnapshotReply(records, None if current.complete else current.entries[-1].key)

    def block_of(self, current: RangeBlock, records: dict[bytes, Record], query: RangeQuery) -> SnapshotRangeReply:
        """Convert a block of current records, and the `records` of its undecided keys, to their state in the snapshot.

        Raises OSError.
        """
        changed = [key for key in current.ballots if key in self.extents]
        if sum(self.extents[key][1] for key in changed) > SCAN_VALUE_BYTES_MAX:
            return SnapshotRangeReply(None, {})
        self.apply_preimages(current, changed, replace(query, limit=0))  # The check above already limits the size.
        return SnapshotRangeReply(current, {key: self.preimage(key) or records[key] for key in current.undecided})

    def close(self) -> None:
        """Close the snapshot, and resume commits if they are paused."""
        super().close()
        self.resumed.set()


class SnapshotPreimages(OpenSnapshots[_Backup]):
    """Holds the open backups of one replica, and handles the requests that take, read and drop them."""

    def __init__(self, services: NodeServices, data_directory: str | None) -> None:
        super().__init__(services, IDLE_S_MAX)
        self._data_directory = data_directory
        self.saved_ms = 0
        """When this node last learned that a backup was completed, in Unix milliseconds, or 0 if it has not since
        startup.
        """

    def oldest(self, partition: int) -> int | None:
        """Return the oldest version that tombstone GC must keep for snapshots, or None if no snapshot is open.

        A snapshot finds its keys by scanning the current rows, so no row may be purged while one is open. The result is
        then NONE, the lowest possible version.
        """
        return NONE if self._snapshots else None

    def handle(self, request: BackupRequest, respond: Respond, token: int) -> None:
        """Handle a snapshot request from a peer or from this node, and send the reply with `respond(token, reply)`."""
        name = request.snapshot
        backup = self._snapshots.get(name)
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
        elif backup is None or backup.resumed.is_set() == isinstance(request, ResumeCommits):
            respond(token, SNAPSHOT_GONE)
        else:
            backup.resumed.set()
            self._services.tasks.spawn(self._serve(backup, request, respond, token), "serve a snapshot request")

    def _pause(self, name: str, respond: Respond, token: int) -> None:
        """Start a snapshot by pausing this node's disk commits, unless another snapshot has them paused.

        Two concurrent pauses could deadlock, each waiting for the other on a different member.
        """
        if name in self._snapshots or not all(backup.resumed.is_set() for backup in self._snapshots.values()):
            respond(token, Unhealthy("another snapshot is being taken"))
            return
        if len(self._snapshots) == SNAPSHOTS_MAX:
            self._drop(min(self._snapshots, key=lambda other: self._snapshots[other].used_s))
        self._add(name, backup := _Backup(self._services, self._data_directory))
        self._services.tasks.spawn(self._pause_commits(name, backup, respond, token), "pause commits for a snapshot")

    async def _pause_commits(self, name: str, backup: _Backup, respond: Respond, token: int) -> None:
        """Pause disk commits until a resume request arrives."""

        async def pause() -> None:
            if name not in self._snapshots:
                respond(token, SNAPSHOT_GONE)
                return
            backup.has_begun = True
            respond(token, SnapshotAck())
            try:
                await asyncio.wait_for(backup.resumed.wait(), PAUSE_S_MAX)
            except TimeoutError:
                self._drop(name)

        try:
            await self._services.commits.run_exclusive(pause)
        except StorageError as error:
            respond(token, Unhealthy(str(error)))
            self._drop(name)

    def _on_changes(self, changes: Changes) -> None:
        for backup in self._snapshots.values():
            if backup.has_begun:
                for key, before, _ in changes:
                    backup.save(key, before)

    async def _serve(self, backup: _Backup, request: BackupRequest, respond: Respond, token: int) -> None:
        backup.used_s = self._now_s()
        try:
            commit_sequence = await backup.wait_until_stored(self._services.commits.ticket)
            if isinstance(request, ReadSnapshot):
                reply = await self._page(backup, request, commit_sequence)
            elif isinstance(request, ReadSnapshotRange):
                reply = await self._block(backup, request.query, commit_sequence)
            else:
                reply = await self._resume_reply()
        except (StorageError, OSError) as error:
            self._drop(request.snapshot)
            reply = Unhealthy(str(error))
        respond(token, reply)

    async def _resume_reply(self) -> SnapshotAck:
        """Return the reply to ResumeCommits.

        It estimates the number of values in the cluster from the size of one partition. That also makes the engine copy
        its journal to the table gradually, so the first page does not have to force a flush.
        """
        services = self._services
        sample = next(filter(services.holds_partition, range(services.trees.partitions)), 0)
        values, _ = await services.engine.estimate_size(*services.trees.partition_bounds(sample), may_wait=True)
        return SnapshotAck(values * services.trees.partitions)

    async def _page(self, backup: _Backup, request: ReadSnapshot, commit_sequence: int) -> PeerReply:
        scan = Scan(b"", request.after, min(request.limit or PAGE_KEYS, PAGE_KEYS), values=True)
        current = await self._services.replica.scan(scan, commit_sequence)
        if not backup.is_valid:
            return SNAPSHOT_GONE
        return backup.page_of(current) if isinstance(current, ScanReply) else current

    async def _block(self, backup: _Backup, query: RangeQuery, commit_sequence: int) -> PeerReply:
        current = await backup.read_current(query, commit_sequence)
        if isinstance(current, Unhealthy):
            return current
        records = {}
        for key, state in (await self._services.engine.load(list(current.block.undecided))).items():
            if isinstance(state, CorruptState) or state.record is None:
                return SnapshotRangeReply(None, {})
            records[key] = state.record
        return backup.block_of(current.block, records, query) if backup.is_valid else SNAPSHOT_GONE
