"""Holds a node's waiting changes in memory and in its node metadata."""

import asyncio
from bisect import bisect_left, insort
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.coverage import FOREVER
from kvstore.cluster.model.operations import AddAction, AppendAction, PatchAction
from kvstore.cluster.model.outbox import Base, WaitingChange, with_changes
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import OUTBOX_METADATA
from kvstore.storage.ranges import KeyRange
from kvstore.storage.record import Record

CHANGE_PREFIX = OUTBOX_METADATA + "change/"
BASE_PREFIX = OUTBOX_METADATA + "base/"
BYTES_MAX = 64 << 20
"""The size limit of the waiting changes, unless the limit of hints is lower. They are all in memory."""
CACHE_BYTES_MAX = 16 << 20
"""The size limit of the values that only make estimates quicker or fresher. The most recent key always fits."""
OVERHEAD_BYTES = 512
"""The memory that a change or a key takes besides its data."""


class Summary(NamedTuple):
    """A record whose value has been emptied, and the size of that value. An append needs no more than this."""

    record: Record | None
    size: int

    @classmethod
    def of(cls, record: Record | None) -> Summary:
        return cls(replace(record, value=b""), len(record.value)) if record and record.value else cls(record, 0)


@dataclass(slots=True)
class KeyOutbox:
    """What the outbox has for one key."""

    changes: dict[int, WaitingChange] = field(default_factory=dict)
    """The waiting changes by number, oldest first."""
    base: Base | None = None
    ticket: int = 0
    """The commit that stores the latest change."""
    version: int = NONE
    """The provisional version of the latest change, even if it has been delivered."""
    cached: tuple[Record | None, Record | None] | None = None
    """A starting record, and the result of adding the changes to it. It saves repeating a long series of appends."""
    suffixes: list[bytes] = field(default_factory=list)
    """The appends that the result in `cached` lacks. They are joined when the value is needed."""
    summaries: tuple[Summary, Summary] | None = None
    """The summaries of the starting record and of the result with all changes. They outlast an eviction of `cached`."""
    first_live_number: int = 0
    """The changes with lower numbers belong to a value that has expired."""
    live_until_ms: int = 0
    """The time by which the key's value and the TTLs of all its changes have expired."""

    def note_lifetime(self, before: Record | None, after: Record) -> int:
        """Note how long the last change takes space, given the key's estimates around it. Return its number."""
        change = self.last
        assert change is not None
        if before is None or before.value is None:
            self.first_live_number, self.live_until_ms = change.number, 0
        self.live_until_ms = max(self.live_until_ms, change.expires_at_ms or FOREVER, after.expires_at_ms or FOREVER)
        return change.number

    def takes_space(self, number: int, now_ms: Callable[[], int]) -> bool:
        """Return True if a change is still waiting, and has not expired with its key."""
        is_live = self.live_until_ms == FOREVER or now_ms() < self.live_until_ms
        return is_live and number >= self.first_live_number and number in self.changes

    @property
    def last(self) -> WaitingChange | None:
        return next(reversed(self.changes.values()), None)

    @property
    def has_patches(self) -> bool:
        return (last := self.last) is not None and type(last.action) is PatchAction

    @property
    def value_bytes(self) -> int:
        """The approximate size of the key's estimate."""
        last, start = self.last, self.start_from(None)
        return last.value_bytes if last else len((start and start.value) or b"")

    def waits_up_to(self, number: int) -> bool:
        """Return True if a change with at most this number still has to be applied."""
        oldest = next((change for change in self.changes.values() if not change.is_cancelled), None)
        return oldest is not None and oldest.number <= number

    def has_change(self, version: int) -> bool:
        """Return True if the change with this provisional version is still waiting to be applied."""
        found = next((change for change in reversed(self.changes.values()) if change.version <= version), None)
        return found is not None and found.version == version and not found.is_cancelled

    def start_from(self, current: Record | None) -> Record | None:
        """Return the record to which the changes can be added, given the one that a replica has."""
        return current if self.base is None else self.base.or_newer(current)

    def summary(self, start: Record | None, now_ms: int) -> Summary | None:
        """Return the summary of the key's estimate, or None if the estimate must be computed again."""
        if self.summaries is None or self.summaries[0] != Summary.of(start):
            return None
        result = self.summaries[1]
        return None if result.record is not None and result.record.is_expired(now_ms) else result

    def note_append(self, suffix: bytes, result: Summary) -> None:
        """Extend the key's estimate without copying its value."""
        if self.summaries is not None:
            self.summaries = self.summaries[0], result
        if self.cached is not None:
            self.suffixes.append(suffix)

    def starts_from_estimate(self, start: Record | None) -> bool:
        return self.base is not None and self.base.is_estimate and start is self.base.record

    def hides(self, current: Record | None, at_least: int) -> bool:
        """Return True if a replica's record has the required version, but an estimate must start without it."""
        start = self.start_from(current)
        version = NONE if start is None or self.starts_from_estimate(start) else start.version
        return current is not None and version < at_least


class OutboxStore:
    def __init__(self, services: NodeServices, bytes_max: int) -> None:
        self._commits = services.commits
        self._partition_of = services.trees.partition_of
        self.bytes_max = min(bytes_max, BYTES_MAX)
        self.by_key: dict[bytes, KeyOutbox] = {}
        self._sorted_keys: list[bytes] = []
        """The keys of `by_key`, so that a listing finds those of its range without looking at the others."""
        self.by_partition: defaultdict[int, dict[int, WaitingChange]] = defaultdict(dict)
        """The waiting changes by number, oldest first, for each partition that has some."""
        self._now_s = services.context.clock.monotonic_s
        self._patches_since_s: OrderedDict[int, float] = OrderedDict()
        """Since when each patch has waited, by number."""
        self.size_bytes = 0
        self._rejected_bytes = 0
        """The size of the latest change that found no space, until some space is freed."""
        self._cached_bytes: OrderedDict[bytes, int] = OrderedDict()
        """The size of each key's cached estimate and delivered base, least recently used first."""
        self.cache_bytes = 0
        self.requests = 0
        self.last_number = 0
        self.has_work = asyncio.Event()
        self.on_removed: dict[int, Callable[[bool], None]] = {}
        """Callbacks by change number, which learn whether their change was applied."""
        self._load(services.engine.take_outbox_metadata())
        self.sent_up_to = [self.last_number] * services.topology().partitions
        """For each partition, the last change that may have been sent. Nothing may be added to it any more."""

    def _load(self, metadata: dict[str, bytes]) -> None:
        for name in sorted(metadata):
            if name.startswith(CHANGE_PREFIX):
                self._hold(WaitingChange.decode(metadata.pop(name)))
            elif name.startswith(BASE_PREFIX):
                base = msgpack.decode(metadata.pop(name), type=Base)
                self._outbox_of(base.key).base = base

    def _outbox_of(self, key: bytes) -> KeyOutbox:
        if (outbox := self.by_key.get(key)) is None:
            outbox = self.by_key[key] = KeyOutbox()
            insort(self._sorted_keys, key)
        return outbox

    def in_range(self, keys: KeyRange) -> Iterator[tuple[bytes, KeyOutbox]]:
        """Yield the entries of a range in its direction. The outbox must not change during the iteration."""
        positions = range(bisect_left(self._sorted_keys, keys.start), bisect_left(self._sorted_keys, keys.end))
        for position in reversed(positions) if keys.reverse else positions:
            key = self._sorted_keys[position]
            yield key, self.by_key[key]

    @property
    def is_full(self) -> bool:
        """True if the outbox has changes, and no space for the smallest change or for the last one that it rejected."""
        return bool(self.size_bytes) and self.size_bytes + max(self._rejected_bytes, OVERHEAD_BYTES) > self.bytes_max

    # -- changes -----------------------------------------------------------------------------------------------------

    def add(self, change: WaitingChange) -> KeyOutbox | None:
        """Store a change, and return its key's outbox, or None if there is no space."""
        if self.size_bytes + _size_of(change) > self.bytes_max:
            self._rejected_bytes = _size_of(change)
            return None
        outbox = self._hold(change)
        outbox.ticket = self._commits.set_metadata(_name_of(change), change.encode())
        return outbox

    def add_to_last(self, outbox: KeyOutbox, by: str, expiry: tuple[int, bool], above: int) -> bool:
        """Add to the key's last change and return True, if that is an unsent increment with this expiry.

        The change keeps its provisional version, which must exceed `above`.
        """
        last = outbox.last
        if last is None or type(last.action) is not AddAction or (last.expires_at_ms, last.ends_with_key) != expiry:
            return False
        partition = self._partition_of(last.key)
        if last.version <= above or not self._is_open(last, partition):
            return False
        change = replace(last, action=AddAction(str(int(last.action.by) + int(by))), requests=last.requests + 1)
        self._rewrite(outbox, partition, change)
        self.requests += 1
        return True

    def cancel(self, change: WaitingChange) -> None:
        """Replace a change with a placeholder that has no effect. The key's earlier changes must be cancelled too."""
        outbox = self.by_key[change.key]
        self._rewrite(outbox, self._partition_of(change.key), change.cancelled())
        outbox.first_live_number = max(outbox.first_live_number, change.number + 1)
        self.cache(change.key, outbox, None)

    def _rewrite(self, outbox: KeyOutbox, partition: int, change: WaitingChange) -> None:
        self.size_bytes += _size_of(change) - _size_of(outbox.changes[change.number])
        outbox.changes[change.number] = self.by_partition[partition][change.number] = change
        outbox.ticket = self._commits.set_metadata(_name_of(change), change.encode())

    def _is_open(self, change: WaitingChange, partition: int) -> bool:
        return change.number > self.sent_up_to[partition] and change.number not in self.on_removed

    def _hold(self, change: WaitingChange) -> KeyOutbox:
        outbox = self._outbox_of(change.key)
        self.size_bytes += _size_of(change) + (0 if outbox.changes else OVERHEAD_BYTES)
        self.requests += change.requests
        outbox.changes[change.number] = self.by_partition[self._partition_of(change.key)][change.number] = change
        outbox.version = change.version
        if type(change.action) is PatchAction:
            self._patches_since_s[change.number] = self._now_s()
        self.last_number = max(self.last_number, change.number)
        self.has_work.set()
        return outbox

    def remove(self, change: WaitingChange, *, is_applied: bool) -> None:
        outbox = self.by_key[change.key]
        partition = self._partition_of(change.key)
        change = outbox.changes.pop(change.number)  # It may have been cancelled since the caller saw it.
        del self.by_partition[partition][change.number]
        if not self.by_partition[partition]:
            del self.by_partition[partition]
        self.size_bytes -= _size_of(change) + (0 if outbox.changes else OVERHEAD_BYTES)
        if not self.is_full:
            self._rejected_bytes = 0
        self.requests -= change.requests
        self._patches_since_s.pop(change.number, None)
        self._commits.drop_metadata(_name_of(change))
        if not outbox.changes and outbox.base is None:
            self.forget(change.key)
        elif outbox.summaries is not None:
            self.cache(change.key, outbox, None)
        if (callback := self.on_removed.pop(change.number, None)) is not None:
            callback(is_applied)

    def longest_patch_wait_s(self) -> float:
        now_s = self._now_s()
        return now_s - next(iter(self._patches_since_s.values()), now_s)

    def oldest_patch(self, partition: int) -> int | None:
        """Return the version of a partition's oldest patch. The tombstones of later deletes must wait for it."""
        waiting = self.by_partition.get(partition, {}).values() if self._patches_since_s else ()
        return next((change.version for change in waiting if type(change.action) is PatchAction), None)

    def oldest_age_s(self, now_ms: int) -> float:
        firsts = (next(iter(changes.values())).created_ms for changes in self.by_partition.values())
        return max(now_ms - min(firsts, default=now_ms), 0) / 1000

    # -- bases and estimates -----------------------------------------------------------------------------------------

    def set_base(self, base: Base) -> None:
        outbox = self._outbox_of(base.key)
        outbox.base = base
        self._commits.set_metadata(BASE_PREFIX + base.key.hex(), msgpack.encode(base))
        self.cache(base.key, outbox, None)

    def forget(self, key: bytes) -> None:
        """Forget a key that has no changes. A read that is still running keeps its KeyOutbox."""
        self.cache_bytes -= self._cached_bytes.pop(key, 0)
        del self._sorted_keys[bisect_left(self._sorted_keys, key)]
        if self.by_key.pop(key).base is not None:
            self._commits.drop_metadata(BASE_PREFIX + key.hex())

    def estimate(self, key: bytes, outbox: KeyOutbox, current: Record | None, now_ms: int) -> Record | None:
        """Return the key's record with its waiting changes, given the one that a replica has."""
        start = outbox.start_from(current)
        cached = outbox.cached
        if cached is None or cached[0] != start or (summary := outbox.summary(start, now_ms)) is None:
            cached = start, with_changes(start, outbox.changes.values(), now_ms)
            self.cache(key, outbox, cached)
        elif outbox.suffixes:
            assert summary.record is not None
            value = b"".join([(cached[1] and cached[1].value) or b"", *outbox.suffixes])
            cached = start, replace(summary.record, value=value)
            self.cache(key, outbox, cached)
        return cached[1]

    def cache(self, key: bytes, outbox: KeyOutbox, cached: tuple[Record | None, Record | None] | None) -> None:
        """Set the key's cached estimate, and evict the values of other keys if they take too much memory."""
        outbox.cached = cached
        outbox.suffixes.clear()
        outbox.summaries = cached and (Summary.of(cached[0]), Summary.of(cached[1]))
        if self.by_key.get(key) is not outbox:
            return
        base = outbox.base
        records = [*(cached or ()), None if base is None or base.is_in_doubt else base.record]
        size = sum(
            OVERHEAD_BYTES + len(record.value or b"") + len(record.marks) for record in records if record is not None
        )
        self.cache_bytes += size - self._cached_bytes.pop(key, 0)
        self._cached_bytes[key] = size
        while self.cache_bytes > CACHE_BYTES_MAX and len(self._cached_bytes) > 1:
            self._evict(next(iter(self._cached_bytes)))

    def _evict(self, key: bytes) -> None:
        """Free a key's values. Without the base of a finished delivery, an estimate is as stale as its replica."""
        outbox = self.by_key[key]
        if not outbox.changes:
            self.forget(key)
            return
        self.cache_bytes -= self._cached_bytes.pop(key)
        outbox.cached = None
        outbox.suffixes.clear()
        if outbox.base is not None and not outbox.base.is_in_doubt:
            outbox.base = outbox.summaries = None
            self._commits.drop_metadata(BASE_PREFIX + key.hex())


def _name_of(change: WaitingChange) -> str:
    return f"{CHANGE_PREFIX}{change.number:016x}"


def _size_of(change: WaitingChange) -> int:
    action = change.action
    if isinstance(action, AddAction):
        data_bytes = len(action.by)
    else:
        data_bytes = len(action.value) + (len(action.content_type) if isinstance(action, AppendAction) else 0)
    return OVERHEAD_BYTES + len(change.key) + data_bytes
