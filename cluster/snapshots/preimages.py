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
UNREAD_S_MAX = 90.0
CUTS_MAX = 8
MEMORY_BYTES_MAX = 16 << 20
"""Of one cut's old records; more go to a file without a name."""
PAGE_KEYS = 2_000
GONE = Unhealthy("it does not have the snapshot")

_decode = msgpack.Decoder(Record).decode


class Cut:
    """What has been written over since one moment."""

    def __init__(self, folder: str | None, standing: object, now_s: float) -> None:
        self.standing = standing
        self.used_s = now_s
        """It counts while Cuts._standing() gives the same."""
        self.resumed = asyncio.Event()
        self._file = SpooledTemporaryFile(MEMORY_BYTES_MAX, dir=folder)  # noqa: SIM115 - until close()
        self._places: dict[bytes, tuple[int, int] | None] = {}
        self._end = 0

    def keep(self, key: bytes, before: Record | None) -> None:
        """The key changes."""
        if key in self._places:
            return
        self._places[key] = None
        if before is not None:
            try:
                self._file.seek(self._end)
                size = self._file.write(msgpack.encode(before))
            except OSError:
                self.standing = None
                return
            self._places[key] = (self._end, size)
            self._end = self._end + size

    def page_of(self, present: ScanReply) -> ReadSnapshotReply:
        """The same keys as they were. Raises OSError."""
        records = {}
        room = SCAN_VALUE_BYTES_MAX
        for entry in present.entries:
            if (record := self._old(entry.key) if entry.key in self._places else entry.record) is not None:
                records[entry.key] = record
                if (room := room - len(record.value or b"")) < 0:
                    return ReadSnapshotReply(records, entry.key)
        return ReadSnapshotReply(records, None if present.complete else present.entries[-1].key)

    def _old(self, key: bytes) -> Record | None:
        if (place := self._places[key]) is None:
            return None
        self._file.seek(place[0])
        return _decode(self._file.read(place[1]))

    def close(self) -> None:
        """Gives memory and disk back."""
        self.standing = None
        self._places.clear()
        self.resumed.set()
        with suppress(OSError):
            self._file.close()


class Cuts:
    """One replica's."""

    def __init__(self, parts: NodeServices, folder: str | None) -> None:
        self._parts = parts
        self._folder = folder
        self._now_s = parts.context.clock.monotonic_s
        self._cuts: dict[str, Cut] = {}
        self._keepers = parts.replica.states.preimage_hooks
        self.saved_ms = 0
        """When it last heard that a backup was made; Unix time."""

    def oldest(self, partition: int) -> int | None:
        """For floors, which must wait: a cut finds its keys by their rows."""
        return NONE if self._cuts else None

    def handle(self, request: SnapshotRequest, respond: Respond, token: int) -> None:
        """Answers another node, or this one."""
        name = request.snapshot
        spawn = self._parts.tasks.spawn
        cut = self._cuts.get(name)
        fitness = self._parts.health
        if isinstance(request, DropSnapshot):
            self._drop(name)
            self.saved_ms = self._parts.context.ballots.now_ms() if request.is_saved else self.saved_ms
            respond(token, SnapshotAck())
        elif reason := fitness.read_rejection():
            self._drop(name)
            respond(token, Unhealthy(reason))
        elif not isinstance(request, ResumeCommits) and request.epoch != self._parts.topology().epoch:
            respond(token, Unhealthy("the members are changing"))
        elif isinstance(request, PauseCommits):
            self._pause(name, respond, token)
        elif cut is None or cut.resumed.is_set() == isinstance(request, ResumeCommits):
            respond(token, GONE)
        else:
            cut.resumed.set()
            spawn(self._answer(cut, request, respond, token), "answer for a snapshot")

    def _pause(self, name: str, respond: Respond, token: int) -> None:
        """Two pauses at once would wait for each other, at different members."""
        if name in self._cuts or not all(cut.resumed.is_set() for cut in self._cuts.values()):
            respond(token, Unhealthy("another snapshot is being taken"))
            return
        if len(self._cuts) == CUTS_MAX:
            self._drop(min(self._cuts, key=lambda other: self._cuts[other].used_s))
        self._cuts[name] = cut = Cut(self._folder, self._standing(), self._now_s())
        self._parts.tasks.spawn(self._keep(name, cut, respond, token), "keep a snapshot")

    async def _keep(self, name: str, cut: Cut, respond: Respond, token: int) -> None:
        async def pause() -> None:
            if name not in self._cuts:
                respond(token, GONE)
                return
            self._keepers.append(cut.keep)
            respond(token, SnapshotAck())
            try:
                await asyncio.wait_for(cut.resumed.wait(), PAUSE_S_MAX)
            except TimeoutError:
                self._drop(name)

        try:
            await self._parts.commits.run_exclusive(pause)
            while name in self._cuts and self._now_s() < cut.used_s + UNREAD_S_MAX:  # noqa: ASYNC110
                await asyncio.sleep(PAUSE_S_MAX)
        except StorageError as error:
            respond(token, Unhealthy(str(error)))
        finally:
            self._drop(name)

    async def _answer(self, cut: Cut, request: ResumeCommits | ReadSnapshot, respond: Respond, token: int) -> None:
        cut.used_s = self._now_s()
        try:
            reply = await (self._resumed() if isinstance(request, ResumeCommits) else self._page(cut, request.after))
        except (StorageError, OSError) as error:
            self._drop(request.snapshot)
            reply = Unhealthy(str(error))
        respond(token, reply)

    async def _resumed(self) -> SnapshotAck:
        parts = self._parts
        sample = next(filter(parts.holds_partition, range(parts.trees.partitions)), 0)
        values, _ = await parts.engine.estimate_size(*parts.trees.partition_bounds(sample))
        return SnapshotAck(values * parts.trees.partitions)

    async def _page(self, cut: Cut, after: bytes) -> PeerReply:
        await self._parts.commits.wait(self._parts.commits.ticket)  # what was only in memory at the cut
        present = await self._parts.replica.scan(Scan(b"", after, PAGE_KEYS, values=True))
        if cut.standing != self._standing():
            return GONE
        return cut.page_of(present) if isinstance(present, ScanReply) else present

    def _standing(self) -> object:
        """Changes where rows may come or go by another way than accepts."""
        return self._parts.topology().epoch, self._parts.replica.restorer.changes

    def _drop(self, name: str) -> None:
        if (cut := self._cuts.pop(name, None)) is not None:
            cut.close()
            with suppress(ValueError):
                self._keepers.remove(cut.keep)
