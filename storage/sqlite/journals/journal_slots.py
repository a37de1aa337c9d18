"""JournalSlots: rows that are written over, one entry of the journal of states after the other.

An entry that is inserted, and deleted later, takes pages from the file and gives them back. That changes the file's
first page, its list of free pages and its map of pages as well: three pages of the log beside the entry's own two.
SQLite writes a value over another one of the same size in place, and then the log gets the entry's pages alone. So a
row stays when its entry is no longer needed, until another entry takes its place, and entries are filled up with zeros
to whole pages.

What is no longer needed is told by a number in the slot OBSOLETE_MARKER_SLOT: entries up to it are as good as
gone. Where
nobody writes for some seconds none is needed, and all slots go: what lies there can rot, and is copied with the folder.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from operator import itemgetter
from struct import Struct
from zlib import crc32

import msgspec

from kvstore.storage.sqlite.integrity import blob_checksum

OBSOLETE_MARKER_SLOT = 0
"""The slot of an empty entry whose number says that all entries up to it are no longer needed."""
FIRST_PAGE_BYTES = 4_056
PAGE_BYTES = 4_092
"""What SQLite puts of a row into its page, beside what leads there, and into each page that goes on with it."""

_HEADER = Struct(">QLL")
"""Number, length and checksum; big-endian, so that entries compare by their numbers in SQL, too."""
_HEADER_CHECKSUM = Struct(">L")
"""It has one of its own: what has rotted in an entry that is no longer needed does no harm."""
_CONTENT_OFFSET = _HEADER.size + _HEADER_CHECKSUM.size


class JournalSlot(msgspec.Struct, frozen=True, gc=False):
    """Where an entry stands."""

    row: int
    size: int
    """In bytes, with the zeros behind the entry."""


class CorruptJournalEntry(Exception):
    """An entry does not match its checksum, or what tells its number does not."""


def pack_entry(number: int, content: bytes) -> bytes:
    """What stands in the slot, without the zeros behind it."""
    header = _HEADER.pack(number, len(content), blob_checksum(number, content))
    return b"".join((header, _HEADER_CHECKSUM.pack(crc32(header)), content))


def entry_number(packed: bytes) -> int:
    """The number of what stands in a slot. Raises CorruptJournalEntry."""
    header = packed[: _HEADER.size]
    if len(packed) < _CONTENT_OFFSET or _HEADER_CHECKSUM.unpack_from(packed, _HEADER.size)[0] != crc32(header):
        raise CorruptJournalEntry
    return int(_HEADER.unpack(header)[0])


def entry_content(packed: bytes) -> bytes:
    """What number_of() vouched for. Raises CorruptJournalEntry."""
    number, length, checksum = _HEADER.unpack_from(packed)
    content = packed[_CONTENT_OFFSET : _CONTENT_OFFSET + length]
    if len(content) != length or blob_checksum(number, content) != checksum:
        raise CorruptJournalEntry
    return content


class JournalSlots:
    """Which slots there are, and which of them may be written over.

    needed: by the numbers of their entries, and in order of them, those that may not.
    """

    def __init__(self, stored: Iterable[tuple[int, JournalSlot]] = (), obsolete_up_to: int = 0) -> None:
        """found: by the numbers of their entries, what stands on disk."""
        self._free: dict[int, list[JournalSlot]] = {}
        self.live: deque[tuple[int, JournalSlot]] = deque(sorted(stored, key=itemgetter(0)))
        self._next = max((slot.row for _, slot in self.live), default=OBSOLETE_MARKER_SLOT) + 1
        self.release_up_to(obsolete_up_to)

    def allocate(self, length: int) -> JournalSlot:
        """The slot for an entry of so many bytes: one of that size, else another one that is free, else a new one.

        It is the caller's until written() or give_back().
        """
        overflow_pages = max(0, -(-(_CONTENT_OFFSET + length - FIRST_PAGE_BYTES) // PAGE_BYTES))
        size = FIRST_PAGE_BYTES + overflow_pages * PAGE_BYTES
        free = self._free.get(size) or max(self._free.values(), key=len, default=None)
        if free:
            return JournalSlot(free.pop().row, size)
        self._next += 1
        return JournalSlot(self._next - 1, size)

    def mark_written(self, number: int, slot: JournalSlot) -> None:
        """The entry of this number, higher than all before, stands there."""
        self.live.append((number, slot))

    def release(self, slot: JournalSlot) -> None:
        """What stands there is not needed, or was not written."""
        self._free.setdefault(slot.size, []).append(slot)

    def release_up_to(self, number: int) -> None:
        """Entries up to this number are no longer needed."""
        while self.live and self.live[0][0] <= number:
            self.release(self.live.popleft()[1])
