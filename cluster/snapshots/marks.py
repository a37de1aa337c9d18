"""A replica's side of a snapshot listing: it preserves the records of a key range as they were at the listing's mark.

From the mark on, the replica saves the preimage of each key in the range that changes or is purged. The seal, or the
first read if that arrives earlier, checks that no key has changed since the mark. If one has, the replica drops the
snapshot and has no vote in the listing. Nothing pauses. The preimages go to an anonymous temporary file, which ends
with the snapshot.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import batched
from operator import attrgetter
from tempfile import SpooledTemporaryFile

from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.key_set import KeySet
from kvstore.cluster.protocol.messages.replication import PeerReply, Respond, Unhealthy
from kvstore.cluster.protocol.messages.snapshots import (
    MarkRange,
    MarkRefusal,
    MarkRefused,
    MarkRequest,
    ReadMarkedRange,
    SealRange,
    SnapshotAck,
)
from kvstore.cluster.replica.displaced_index import first_lacking
from kvstore.cluster.snapshots.open_snapshots import Changes, OpenSnapshots, ReplicaSnapshot
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import CorruptState, StorageError
from kvstore.storage.ranges import KeyRange, RangeQuery
from kvstore.storage.record import Record, ReplicaState

MARKS_MAX = 512
"""The most snapshot listings that may be open on a replica. Each one slows down the writes to its range a little."""
IDLE_S_MAX = 20.0
"""A replica drops the snapshot of a listing that has not been read for this long."""
INDEX_BYTES_MAX = 128 << 20
"""The memory limit for the changed keys of all listings together, which is enough for about half a million."""
SAVED_BYTES_MAX = 1 << 30
"""The disk limit for the preimages of all listings together."""
KEY_OVERHEAD_BYTES = 250
"""How much a changed key counts towards both limits besides its name and its value."""
BUFFER_BYTES = 128 << 10
"""A listing whose preimages fit into this much memory needs no file."""
PURGED_KEYS_AT_ONCE = 32
"""How many rows are loaded at once before a purge deletes them. An expired value may be large."""
DROPPED_NAMES_MAX = 4_096
"""How many dropped snapshots a replica remembers, so that a delayed or duplicated mark cannot open one again."""
_GONE = MarkRefused(MarkRefusal.GONE)


class _Mark(ReplicaSnapshot):
    def __init__(self, services: NodeServices, ranges: Sequence[KeyRange], data_directory: str | None) -> None:
        super().__init__(services, SpooledTemporaryFile(BUFFER_BYTES, dir=data_directory))  # noqa: SIM115
        self.ranges = ranges
        self.keys = KeySet(ranges)
        self.watermarks = dict(services.watermarks.gc_watermarks)
        """The GC watermarks at the mark. A later one may cover a delete that no majority had at the listing's moment.
        """
        self.ticket = services.commits.ticket
        """The group commit that stores the last write before the mark."""
        self.expiry_ms: int | None = None
        """The time by which the listing judges TTLs, or None until the seal."""
        self.refusal = _GONE
        """The reply to all requests once the mark is no longer valid."""
        self.index_bytes = 0
        self.saved_bytes = 0
        self._changed: list[bytes] = []
        """The keys of `extents` in order, so that the cost of a page does not grow with the changes to other pages."""

    def save(self, key: bytes, before: Record | None) -> None:
        if key not in self.extents and not self.is_closed:
            insort(self._changed, key)
        super().save(key, before)

    def changed_in(self, keys: KeyRange) -> Iterator[bytes]:
        """Iterate over the changed keys in the range's order. A page may need only the first few of them."""
        positions = range(bisect_left(self._changed, keys.start), bisect_left(self._changed, keys.end))
        return map(self._changed.__getitem__, reversed(positions) if keys.reverse else positions)

    def may_have_changed(self, keys: KeyRange) -> bool:
        return bisect_left(self._changed, keys.start) < bisect_left(self._changed, keys.end)

    def close(self) -> None:
        super().close()
        self._changed.clear()
        self.index_bytes = self.saved_bytes = 0


class RangeMarks(OpenSnapshots[_Mark]):
    """Holds the marked key ranges of one replica, and handles the requests that mark, seal, read and drop them."""

    def __init__(self, services: NodeServices, data_directory: str | None) -> None:
        super().__init__(services, IDLE_S_MAX)
        self._data_directory = data_directory
        self._marked: KeySet | None = None
        """The union of all marked ranges, or None if it must be computed again."""
        self._dropped: dict[str, None] = {}
        services.replica.states.before_purge = self._save_before_purge

    def handle(self, request: MarkRequest, respond: Respond, token: int) -> None:
        """Handle a request from a peer or from this node, and send the reply with `respond(token, reply)`."""
        name = request.snapshot
        if isinstance(request, MarkRange):
            respond(token, self._mark(request))
        elif isinstance(request, SealRange):
            respond(token, self._seal(name, request.expiry_ms) or SnapshotAck())
        elif isinstance(request, ReadMarkedRange):
            if refusal := self._seal(name, request.query.live_after_ms):
                respond(token, refusal)
            else:
                work = self._serve(self._snapshots[name], request.query, respond, token)
                self._services.tasks.spawn(work, "read a snapshot listing")
        else:
            self._drop(name)
            respond(token, SnapshotAck())

    def _mark(self, request: MarkRange) -> PeerReply:
        services = self._services
        if reason := services.health.read_rejection():
            return Unhealthy(reason)
        is_duplicate = request.snapshot in self._snapshots or request.snapshot in self._dropped
        if is_duplicate or request.epoch != services.topology().epoch:
            return _GONE
        if len(self._snapshots) >= MARKS_MAX:
            return MarkRefused(MarkRefusal.TOO_MANY)
        self._add(request.snapshot, mark := _Mark(services, request.ranges, self._data_directory))
        self._marked = None
        lacking = services.replica.states.displaced.lacking_in(mark.keys, request.wants_deferred)
        return SnapshotAck(lacking=first_lacking(lacking))

    def _seal(self, name: str, expiry_ms: int) -> MarkRefused | None:
        """Seal a mark unless it is sealed already. Return the refusal if this replica cannot serve the listing."""
        if (mark := self._snapshots.get(name)) is None:
            return _GONE
        if mark.expiry_ms is None:
            mark.expiry_ms = expiry_ms
        mark.used_s = self._now_s()
        return self._refusal(mark) if mark.expiry_ms == expiry_ms else _GONE

    def _refusal(self, mark: _Mark) -> MarkRefused | None:
        if not mark.is_valid or self._services.health.read_rejection():
            mark.close()
            return mark.refusal
        return None

    # -- saving preimages --------------------------------------------------------------------------------------------

    def _on_changes(self, changes: Changes) -> None:
        marked = self._marked_keys()
        # If a key changes twice, its first old record counts.
        if preimages := {key: before for key, before, _ in reversed(changes) if key in marked}:
            for mark in self._snapshots.values():
                if mark.expiry_ms is None and any(key in mark.keys for key in preimages):
                    mark.close()
            self._save(dict.fromkeys(self._snapshots.values(), preimages))

    async def _save_before_purge(self, ballots: Mapping[bytes, int]) -> None:
        """Save the rows that a purge is about to delete, except those that were already purgeable at the mark."""
        partition_of = self._services.trees.partition_of
        marked = self._marked_keys()
        for keys in batched([key for key in ballots if key in marked], PURGED_KEYS_AT_ONCE):
            chunk = {key: partition_of(key) for key in keys}
            states: Mapping[bytes, ReplicaState | CorruptState] = {}
            with suppress(StorageError):
                states = await self._services.engine.load(list(chunk))
            records = {key: state.record for key, state in states.items() if isinstance(state, ReplicaState)}
            preimages = {}
            for mark in self._snapshots.values():
                needed = [key for key, at in chunk.items() if ballots[key] > mark.watermarks.get(at, NONE)]
                if any(key in mark.keys and key not in records for key in needed):
                    mark.close()
                preimages[mark] = {key: records.get(key) for key in needed}
            self._save(preimages)

    def _marked_keys(self) -> KeySet:
        if self._marked is None:
            self._marked = KeySet(keys for mark in self._snapshots.values() for keys in mark.ranges)
        return self._marked

    def _save(self, preimages: Mapping[_Mark, Mapping[bytes, Record | None]]) -> None:
        """Save the preimages that each mark lacks. The limits are checked first, because each mark makes a copy."""
        unsaved = []
        for mark, records in preimages.items():
            for key, before in records.items():
                if key not in mark.extents and key in mark.keys and not mark.is_closed:
                    unsaved.append((mark, key, before))
                    mark.index_bytes += KEY_OVERHEAD_BYTES + len(key)
                    mark.saved_bytes += KEY_OVERHEAD_BYTES + (len(before.value or b"") if before else 0)
        marks = self._snapshots.values()
        limits = (attrgetter("index_bytes"), INDEX_BYTES_MAX), (attrgetter("saved_bytes"), SAVED_BYTES_MAX)
        for size_of, limit in limits:
            while sum(map(size_of, marks)) > limit:
                largest = max(marks, key=size_of)
                if size_of(largest) > limit:
                    largest.refusal = MarkRefused(MarkRefusal.TOO_LARGE)
                largest.close()
        for mark, key, before in unsaved:
            mark.save(key, before and before.without_fences())  # A listing shows no fencing tokens or request logs.

    # -- reading -----------------------------------------------------------------------------------------------------

    async def _serve(self, mark: _Mark, query: RangeQuery, respond: Respond, token: int) -> None:
        try:
            reply = await self._read(mark, query) if mark.keys.covers(query.keys) else _GONE
        except (StorageError, OSError) as error:
            reply = Unhealthy(str(error))
        respond(token, reply)

    async def _read(self, mark: _Mark, query: RangeQuery) -> PeerReply:
        """Read a block as it was at the mark, including the keys whose rows have been purged since."""
        commit_sequence = await mark.wait_until_stored(mark.ticket)
        watermarks = (min(ballot, mark.watermarks.get(at, NONE)) for at, ballot in enumerate(query.watermarks))
        query = replace(query, watermarks=tuple(watermarks))
        reply = await mark.read_current(query, commit_sequence)
        if (refusal := self._refusal(mark)) or isinstance(reply, Unhealthy):
            return refusal or reply
        covered = query.keys if reply.block.last is None else query.keys.through(reply.block.last)
        mark.apply_preimages(reply.block, mark.changed_in(covered), query)
        return reply

    def _drop(self, name: str) -> None:
        self._dropped[name] = None
        if len(self._dropped) > DROPPED_NAMES_MAX:
            del self._dropped[next(iter(self._dropped))]
        if name in self._snapshots:
            self._marked = None
        super()._drop(name)
