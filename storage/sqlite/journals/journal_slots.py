"""The storage format of the state journal: each entry overwrites a reusable database row, called a slot.

Inserting an entry and deleting it later would allocate and free pages. That also changes the database's first page, its
free list and its pointer map, which adds three pages to the write-ahead log on top of the entry's own two. If a value
is replaced by one of the same size, SQLite overwrites it in place and logs only those pages. Slots are therefore kept
for reuse, and entries are padded with zeros to a few fixed sizes. Small slots share a page, so most new ones need no
allocation either.

The slot OBSOLETE_MARKER_SLOT holds an entry number, and all entries up to that number are obsolete. After a few seconds
without writes every entry is obsolete, and all slots are deleted, because stale data could still become corrupt and
would be copied with the data directory.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable
from operator import itemgetter
from struct import Struct
from zlib import crc32

import msgspec

from kvstore.storage.sqlite.integrity import ChecksumMismatch, blob_checksum

OBSOLETE_MARKER_SLOT = 0
"""The id of the journal row that holds only an entry number. All journal entries up to that number are obsolete."""
FIRST_PAGE_BYTES = 4_056
"""The number of bytes of a journal entry that SQLite stores in the row's own page."""
PAGE_BYTES = 4_092
"""The number of bytes of a journal entry that SQLite stores in each overflow page."""
ONE_PAGE_SIZES = (500, 1_010, 2_030, FIRST_PAGE_BYTES)
"""The slot sizes of which a page holds eight, four, two and one."""

_HEADER = Struct(">QLL")
"""A journal entry's header: number, length and checksum. It is big-endian, so SQL orders entries by their numbers."""
_HEADER_CHECKSUM = Struct(">L")
"""The entry header has its own checksum, so that an obsolete entry can be skipped even if its content is corrupt."""
_CONTENT_OFFSET = _HEADER.size + _HEADER_CHECKSUM.size


class JournalSlot(msgspec.Struct, frozen=True, gc=False):
    """A reusable database row that stores one entry of the state journal."""

    row: int
    size: int
    """The size of this reusable journal row in bytes, including the zero padding after the entry that it holds."""


def pack_entry(number: int, content: bytes) -> bytes:
    """Encode a journal entry with its header and checksums, but without padding."""
    header = _HEADER.pack(number, len(content), blob_checksum(number, content))
    return b"".join((header, _HEADER_CHECKSUM.pack(crc32(header)), content))


def entry_number(packed: bytes) -> int:
    """Verify the header of a stored journal entry and return the entry's number. Raises ChecksumMismatch."""
    header = packed[: _HEADER.size]
    if len(packed) < _CONTENT_OFFSET or _HEADER_CHECKSUM.unpack_from(packed, _HEADER.size)[0] != crc32(header):
        raise ChecksumMismatch
    return int(_HEADER.unpack(header)[0])


def entry_content(packed: bytes) -> bytes:
    """Verify and return the content of a journal entry whose header has been verified. Raises ChecksumMismatch."""
    number, length, checksum = _HEADER.unpack_from(packed)
    content = packed[_CONTENT_OFFSET : _CONTENT_OFFSET + length]
    if len(content) != length or blob_checksum(number, content) != checksum:
        raise ChecksumMismatch
    return content


def _suitable_sizes(entry_bytes: int) -> tuple[int, ...]:
    """Return the slot sizes that hold an entry in the fewest pages, smallest first."""
    if entry_bytes <= FIRST_PAGE_BYTES:
        return ONE_PAGE_SIZES[bisect_left(ONE_PAGE_SIZES, entry_bytes) :]
    return (entry_bytes + (FIRST_PAGE_BYTES - entry_bytes) % PAGE_BYTES,)


class JournalSlots:
    """Tracks which reusable database rows (slots) hold journal entries that are still needed, and which may be
    overwritten.
    """

    def __init__(self, stored: Iterable[tuple[int, JournalSlot]] = (), obsolete_up_to: int = 0) -> None:
        """Start from the journal rows on disk, given as (entry number, row) pairs in `stored`.

        The entries up to `obsolete_up_to` are no longer needed, so their rows may be reused.
        """
        self._free: dict[int, list[JournalSlot]] = {}
        self.live: deque[tuple[int, JournalSlot]] = deque(sorted(stored, key=itemgetter(0)))
        """The journal entries that must not be overwritten yet, as (entry number, database row) pairs in order of
        number.
        """
        self._next = max((slot.row for _, slot in self.live), default=OBSOLETE_MARKER_SLOT) + 1
        self.release_up_to(obsolete_up_to)

    def allocate(self, length: int) -> JournalSlot:
        """Choose the database row (slot) in which to store a journal entry of `length` bytes.

        Prefer a free row that holds the entry in the fewest pages, then any other free row, and then a new row. The
        caller must pass the row to mark_written() or release() afterwards.
        """
        sizes = _suitable_sizes(_CONTENT_OFFSET + length)
        if any(self._free.values()):
            for size in sizes:
                if free := self._free.get(size):
                    return free.pop()
            return JournalSlot(max(self._free.values(), key=len).pop().row, sizes[0])
        self._next += 1
        return JournalSlot(self._next - 1, sizes[0])

    def count_after(self, number: int) -> int:
        """Return how many live entries have a higher number."""
        return len(self.live) - bisect_right(self.live, number, key=itemgetter(0))

    def mark_written(self, number: int, slot: JournalSlot) -> None:
        """Record that the database row `slot` now holds the journal entry with this number. Numbers must increase."""
        self.live.append((number, slot))

    def release(self, slot: JournalSlot) -> None:
        """Make a journal row available for reuse, because its entry is obsolete or was never written."""
        self._free.setdefault(slot.size, []).append(slot)

    def release_up_to(self, number: int) -> None:
        """Make the database rows of all journal entries up to and including this entry number available for reuse."""
        while self.live and self.live[0][0] <= number:
            self.release(self.live.popleft()[1])
