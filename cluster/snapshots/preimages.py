"""Cuts: one replica's part in snapshots. From a cut on it keeps what each key held before its first change."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from tempfile import SpooledTemporaryFile

from msgspec import msgpack

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.limits import SCAN_VALUE_BYTES_MAX
from kvstore.cluster.protocol.messages import PeerReply, Respond, Scan, ScanReply, Unhealthy
from kvstore.cluster.protocol.snapshot_messages import (
    DropSnapshot,
    PauseCommits,
    ReadSnapshot,
    ReadSnapshotReply,
    ResumeCommits,
    SnapshotAck,
    SnapshotRequest,
)
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import StorageError
from kvstore.storage.record import Record

PAUSE_S_MAX = 2.0
"""So long writes wait where who takes a snapshot dies in the middle."""
IDLE_S_MAX = 90.0
SNAPSHOTS_MAX = 8
MEMORY_BYTES_MAX = 16 << 20
"""Of one cut's old records; more go to a file without a name."""
PAGE_KEYS = 2_000
SNAPSHOT_GONE = Unhealthy("it does not have the snapshot")

_decode = msgpack.Decoder(Record).decode


class PreimageStore:
    """What has been written over since one moment."""

    def __init__(self, data_directory: str | None, generation: object, now_s: float) -> None:
        self.generation = generation
        self.used_s = now_s
        """It counts while Cuts._standing() gives the same."""
        self.resumed = asyncio.Event()
        self._file = SpooledTemporaryFile(MEMORY_BYTES_MAX, dir=data_directory)  # noqa: SIM115 - until close()
        self._locations: dict[bytes, tuple[int, int] | None] = {}
        self._end = 0

    def save(self, key: bytes, before: Record | None) -> None:
        """The key changes."""
        if key in self._locations:
            return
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
        """The same keys as they were. Raises OSError."""
        records = {}
        bytes_left = SCAN_VALUE_BYTES_MAX
        for entry in current.entries:
            if (record := self._preimage(entry.key) if entry.key in self._locations else entry.record) is not None:
                records[entry.key] = record
                if (bytes_left := bytes_left - len(record.value or b"")) < 0:
                    return ReadSnapshotReply(records, entry.key)
        return ReadSnapshotReply(records, None if current.complete else current.entries[-1].key)

    def _preimage(self, key: bytes) -> Record | None:
        if (location := self._locations[key]) is None:
            return None
        self._file.seek(location[0])
        return _decode(self._file.read(location[1]))

    def close(self) -> None:
        """Gives memory and disk back."""
        self.generation = None
        self._locations.clear()
        self.resumed.set()
        with suppress(OSError):
            self._file.close()


class SnapshotPreimages:
    """One replica's."""

    def __init__(self, services: NodeServices, data_directory: str | None) -> None:
        self._services = services
        self._data_directory = data_directory
        self._now_s = services.context.clock.monotonic_s
        self._stores: dict[str, PreimageStore] = {}
        self._hooks = services.replica.states.preimage_hooks
        self.saved_ms = 0
        """When it last heard that a backup was made; Unix time."""

    def oldest(self, partition: int) -> int | None:
        """For floors, which must wait: a cut finds its keys by their rows."""
        return NONE if self._stores else None

    def handle(self, request: SnapshotRequest, respond: Respond, token: int) -> None:
        """Answers another node, or this one."""
        name = request.snapshot
        spawn = self._services.tasks.spawn
        store = self._stores.get(name)
        health = self._services.health
        if isinstance(request, DropSnapshot):
            self._drop(name)
            self.saved_ms = self._services.context.ballots.now_ms() if request.is_saved else self.saved_ms
            respond(token, SnapshotAck())
        elif reason := health.read_rejection():
            self._drop(name)
            respond(token, Unhealthy(reason))
        elif not isinstance(request, ResumeCommits) and request.epoch != self._services.topology().epoch:
            respond(token, Unhealthy("the members are changing"))
        elif isinstance(request, PauseCommits):
            self._pause(name, respond, token)
        elif store is None or store.resumed.is_set() == isinstance(request, ResumeCommits):
            respond(token, SNAPSHOT_GONE)
        else:
            store.resumed.set()
            spawn(self._serve(store, request, respond, token), "answer for a snapshot")

    def _pause(self, name: str, respond: Respond, token: int) -> None:
        """Two pauses at once would wait for each other, at different members."""
        if name in self._stores or not all(store.resumed.is_set() for store in self._stores.values()):
            respond(token, Unhealthy("another snapshot is being taken"))
            return
        if len(self._stores) == SNAPSHOTS_MAX:
            self._drop(min(self._stores, key=lambda other: self._stores[other].used_s))
        self._stores[name] = store = PreimageStore(self._data_directory, self._generation(), self._now_s())
        self._services.tasks.spawn(self._hold_snapshot(name, store, respond, token), "keep a snapshot")

    async def _hold_snapshot(self, name: str, store: PreimageStore, respond: Respond, token: int) -> None:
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
        self, store: PreimageStore, request: ResumeCommits | ReadSnapshot, respond: Respond, token: int
    ) -> None:
        store.used_s = self._now_s()
        try:
            reply = await (
                self._resume_reply() if isinstance(request, ResumeCommits) else self._page(store, request.after)
            )
        except (StorageError, OSError) as error:
            self._drop(request.snapshot)
            reply = Unhealthy(str(error))
        respond(token, reply)

    async def _resume_reply(self) -> SnapshotAck:
        services = self._services
        sample = next(filter(services.holds_partition, range(services.trees.partitions)), 0)
        values, _ = await services.engine.estimate_size(*services.trees.partition_bounds(sample))
        return SnapshotAck(values * services.trees.partitions)

    async def _page(self, store: PreimageStore, after: bytes) -> PeerReply:
        await self._services.commits.wait(self._services.commits.ticket)  # what was only in memory at the cut
        current = await self._services.replica.scan(Scan(b"", after, PAGE_KEYS, values=True))
        if store.generation != self._generation():
            return SNAPSHOT_GONE
        return store.page_of(current) if isinstance(current, ScanReply) else current

    def _generation(self) -> object:
        """Changes where rows may come or go by another way than accepts."""
        return self._services.topology().epoch, self._services.replica.restorer.changes

    def _drop(self, name: str) -> None:
        if (store := self._stores.pop(name, None)) is not None:
            store.close()
            with suppress(ValueError):
                self._hooks.remove(store.save)
