"""The request and the result of reading a key range from one replica, and the rules that every storage engine follows.

A replica answers a RangeQuery with a RangeBlock, which describes the first part of the range. The block sorts each
record into one of three classes:

    live        a value that has not expired; it is counted, and returned if the query asks for rows
    dead        a tombstone, or a value that the query counts as expired; it is skipped
    undecided   any other record, such as a transaction's intent; only its key is returned, for a read of its own

The block's digest covers the ballots of all three classes. If it left out dead records, a replica with a delete that
reached no majority would look the same as a replica that never had the key, and a listing would omit a value that a
later read returns.

The exception is a dead record at or below its partition's GC watermark. All replicas have had that record, and each
purges it at a different moment, so a block leaves it out as if it were already purged.

The functions here work on one record at a time. sqlite/ranges computes the same results in SQL.
"""

from collections.abc import Iterable, Mapping
from operator import add, attrgetter

from msgspec import Struct, field
from msgspec.structs import replace

from kvstore.storage.keyspace import HASH_BITS, hash_of
from kvstore.storage.live_row import LiveRow
from kvstore.storage.record import Record, is_intent
from kvstore.storage.scan_entry import ScanEntry

END_OF_KEYS = b"\xff"
"""A bound that sorts after every key. Keys are UTF-8, so none contains 0xFF."""
UNLIMITED = 1 << 62
DIGEST_PRIMES = ((2_147_483_647, 2_147_483_629), (2_147_483_587, 2_147_483_579))
"""The two moduli of each half of a digest. They are below 2^31, so that SQLite's products fit into 64 bits."""

Summary = tuple[int, int, int, int]
"""What replicas compare: the two halves of the digest, the number of live records and the number of undecided ones."""
EMPTY_SUMMARY = (0, 0, 0, 0)
key_of = attrgetter("key")
size_of = attrgetter("size")


class KeyRange(Struct, frozen=True, array_like=True, gc=False):
    """The keys from `start` up to but not including `end`, and the direction in which they are read."""

    start: bytes
    end: bytes
    reverse: bool = False

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key < self.end

    @property
    def is_empty(self) -> bool:
        return self.start >= self.end

    def through(self, key: bytes) -> KeyRange:
        """Return the part of the range that is read up to and including `key`."""
        return self.within(key, self.end) if self.reverse else self.within(self.start, key + b"\0")

    def after(self, key: bytes) -> KeyRange:
        """Return the part of the range that is read after `key`."""
        return self.within(self.start, key) if self.reverse else self.within(key + b"\0", self.end)

    def before(self, key: bytes) -> KeyRange:
        """Return the part of the range that is read before `key`."""
        return self.within(key + b"\0", self.end) if self.reverse else self.within(self.start, key)

    def within(self, start: bytes, end: bytes) -> KeyRange:
        """Return the part of the range that also lies between `start` and the exclusive `end`."""
        return KeyRange(max(self.start, start), min(self.end, end), self.reverse)

    def first_of(self, keys: Iterable[bytes | None]) -> bytes | None:
        """Return the key that is read first, ignoring None. Return None if there is no key."""
        return (max if self.reverse else min)((key for key in keys if key is not None), default=None)


class RangeQuery(Struct, frozen=True, array_like=True, gc=False):
    """Says which part of a key range a replica reads, and what it returns. Nodes send this struct to each other."""

    keys: KeyRange
    limit: int = 0
    """The block ends with this many records that are not dead. With 0, records are only counted, without a limit."""
    bytes_max: int = 0
    """The block also ends with the record at which the values reach this size. With 0, no values are read."""
    scan_max: int = UNLIMITED
    """The block ends soon after this many stored rows, including dead ones. An engine may also end it earlier."""
    wants_rows: bool = False
    wants_ballots: bool = False
    slices: int = 1
    """The number of equal ranges of the key hash that get their own summary: 1, or the number of partitions."""
    dead_until_ms: int = 0
    """Values that expire at or before this Unix time are dead."""
    live_after_ms: int = 0
    """Values that expire after this Unix time are live. Those that expire between the two times are undecided."""
    wants_fenced_keys: bool = False
    """If True, every record with fencing tokens is undecided. A backup needs those tokens, even of deleted keys."""
    watermarks: tuple[int, ...] = ()
    """The GC watermark of each partition, as far as it is known. Empty if none is known."""


class RangeBlock(Struct, array_like=True, gc=False):
    """What one replica holds in the first part of a key range. Nodes send this struct to each other."""

    last: bytes | None = None
    """The last key that the block covers, or None if the block covers the whole range."""
    summaries: dict[int, Summary] = field(default_factory=dict)
    """The summary of each slice of the key hash that has a record."""
    rows: list[LiveRow] = field(default_factory=list)
    """The live records in the order of the range, if they were requested."""
    undecided: dict[bytes, int] = field(default_factory=dict)
    """The keys of the undecided records, with the sizes of their values."""
    ballots: dict[bytes, int] = field(default_factory=dict)
    """The ballot of every record, if ballots were requested. The ballot of a dead record is negated."""
    scanned: int = 0
    """The number of stored rows that the block covers."""

    def add_summary(self, number: int, summary: Iterable[int]) -> None:
        """Add to the summary of a slice. The summary of two disjoint sets of keys is the sum of their summaries."""
        first, second, live, undecided = map(add, self.summaries.pop(number, EMPTY_SUMMARY), summary, strict=False)
        if (total := (first, second, live, undecided)) != EMPTY_SUMMARY:
            self.summaries[number] = total

    def extend(self, following: RangeBlock) -> None:
        """Append a block of other keys that follow this block's keys. `last` is left unchanged."""
        for number, summary in following.summaries.items():
            self.add_summary(number, summary)
        self.rows += following.rows
        self.undecided.update(following.undecided)
        self.ballots.update(following.ballots)
        self.scanned += following.scanned


def digest_of(key: bytes, ballot: int) -> tuple[int, int]:
    """Return what a record adds to a digest. `ballot` is negated for a dead record, which counts like any other.

    SQLite has no hash function, so each half multiplies the ballot by the key's hash twice, modulo different primes.
    One multiplication would not do, because the hashes of similar keys often have equal sums. This is not a
    cryptographic hash. One ballot never has two values, so the digest does not need to cover the value.
    """
    factor = hash_of(key) + 1
    first, second = (abs(ballot) % inner * factor % outer * factor % inner for inner, outer in DIGEST_PRIMES)
    return first, second


def block_of(entries: Iterable[ScanEntry], query: RangeQuery) -> RangeBlock:
    """Build the block for a query from all records of its range, which must be in the order of the range."""
    block = RangeBlock()
    found = 0
    value_bytes = 0
    for entry in entries:
        if not _add_entry(block, entry, query):
            found += 1
            value_bytes += entry.size
        if 0 < query.limit <= found or 0 < query.bytes_max <= value_bytes or block.scanned >= query.scan_max:
            block.last = entry.key
            break
    return block


def overlay(block: RangeBlock, records: Mapping[bytes, Record | None], query: RangeQuery) -> None:
    """Change a block so that it shows `records` in place of the stored ones, where None means no record.

    The block must have been read with ballots. Records outside the part of the range that it covers are ignored.
    """
    covered = query.keys if block.last is None else query.keys.through(block.last)
    replaced = {key: record for key, record in records.items() if key in covered}
    if replaced:
        block.rows = [row for row in block.rows if row.key not in replaced]
    for key, record in replaced.items():
        if (ballot := block.ballots.pop(key, None)) is not None:
            is_undecided = block.undecided.pop(key, None) is not None
            summary = (*digest_of(key, ballot), ballot > 0 and not is_undecided, is_undecided)
            block.add_summary(_slice_of(key, query), (-number for number in summary))
        if record is not None:
            _add_entry(block, ScanEntry.from_record(key, record, values=True), query)
    block.rows.sort(key=key_of, reverse=query.keys.reverse)
    if not query.wants_ballots:
        block.ballots = {}


def row_of(entry: ScanEntry, *, values: bool) -> LiveRow:
    """Convert a record that has a value to a row, which contains the value only if `values` is True."""
    record = entry.record
    value = record.value if values else None
    return LiveRow(entry.key, record.version, value, record.content_type, record.expires_at_ms, entry.size)


def _add_entry(block: RangeBlock, entry: ScanEntry, query: RangeQuery) -> bool:
    """Add one record to a block, and return True if the record is dead."""
    record = entry.record
    expires_at_ms = record.expires_at_ms
    is_special = is_intent(record) or (query.wants_fenced_keys and record.fences is not None)
    is_dead = not is_special and (entry.tombstone or 0 < expires_at_ms <= query.dead_until_ms)
    is_live = not is_special and not is_dead and not 0 < expires_at_ms <= query.live_after_ms
    ballot = -record.ballot if is_dead else record.ballot
    block.scanned += 1
    watermarks = query.watermarks
    if is_dead and watermarks and record.ballot <= watermarks[hash_of(entry.key) * len(watermarks) >> HASH_BITS]:
        return True
    block.add_summary(
        _slice_of(entry.key, query), (*digest_of(entry.key, ballot), is_live, not is_live and not is_dead)
    )
    if query.wants_ballots:
        block.ballots[entry.key] = ballot
    if not is_live and not is_dead:
        block.undecided[entry.key] = entry.size
    elif is_live and query.wants_rows:
        block.rows.append(row_of(entry, values=query.bytes_max > 0))
    return is_dead


def _slice_of(key: bytes, query: RangeQuery) -> int:
    return hash_of(key) * query.slices >> HASH_BITS


def with_ballots(query: RangeQuery) -> RangeQuery:
    """Return a copy of the query that also asks for the ballots, which overlay() needs."""
    return replace(query, wants_ballots=True)
