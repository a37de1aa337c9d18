"""JournalSlots: rows that are written over, one entry of the journal of states after the other.

An entry that is inserted, and deleted later, takes pages from the file and gives them back. That changes the file's
first page, its list of free pages and its map of pages as well: three pages of the log beside the entry's own two.
SQLite writes a value over another one of the same size in place, and then the log gets the entry's pages alone. So a
row stays when its entry is no longer needed, until another entry takes its place, and entries are filled up with zeros
to whole pages.

What is no longer needed is told by a number in the slot NOTHING_UP_TO: entries up to it are as good as gone. Where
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

NOTHING_UP_TO = 0
"""The slot of an empty entry whose number says that all entries up to it are no longer needed."""
FIRST_PAGE_BYTES = 4_056
PAGE_BYTES = 4_092
"""What SQLite puts of a row into its page, beside what leads there, and into each page that goes on with it."""

_HEADER = Struct(">QLL")
"""Number, length and checksum; big-endian, so that entries compare by their numbers in SQL, too."""
_HEADER_CHECKSUM = Struct(">L")
"""It has one of its own: what has rotted in an entry that is no longer needed does no harm."""
_START = _HEADER.size + _HEADER_CHECKSUM.size


class Slot(msgspec.Struct, frozen=True, gc=False):
    """Where an entry stands."""

    row: int
    size: int
    """In bytes, with the zeros behind the entry."""


class RottenEntry(Exception):
    """An entry does not match its checksum, or what tells its number does not."""


def packed_entry(number: int, content: bytes) -> bytes:
    """What stands in the slot, without the zeros behind it."""
    header = _HEADER.pack(number, len(content), blob_checksum(number, content))
    return b"".join((header, _HEADER_CHECKSUM.pack(crc32(header)), content))


def number_of(packed: bytes) -> int:
    """The number of what stands in a slot. Raises RottenEntry."""
    header = packed[: _HEADER.size]
    if len(packed) < _START or _HEADER_CHECKSUM.unpack_from(packed, _HEADER.size)[0] != crc32(header):
        raise RottenEntry
    return int(_HEADER.unpack(header)[0])


def content_of(packed: bytes) -> bytes:
    """What number_of() vouched for. Raises RottenEntry."""
    number, length, checksum = _HEADER.unpack_from(packed)
    content = packed[_START : _START + length]
    if len(content) != length or blob_checksum(number, content) != checksum:
        raise RottenEntry
    return content


class JournalSlots:
    """Which slots there are, and which of them may be written over.

    needed: by the numbers of their entries, and in order of them, those that may not.
    """

    def __init__(self, found: Iterable[tuple[int, Slot]] = (), nothing_up_to: int = 0) -> None:
        """found: by the numbers of their entries, what stands on disk."""
        self._free: dict[int, list[Slot]] = {}
        self.needed: deque[tuple[int, Slot]] = deque(sorted(found, key=itemgetter(0)))
        self._next = max((slot.row for _, slot in self.needed), default=NOTHING_UP_TO) + 1
        self.let_go(nothing_up_to)

    def take(self, length: int) -> Slot:
        """The slot for an entry of so many bytes: one of that size, else another one that is free, else a new one.

        It is the caller's until written() or give_back().
        """
        pages_behind = max(0, -(-(_START + length - FIRST_PAGE_BYTES) // PAGE_BYTES))
        size = FIRST_PAGE_BYTES + pages_behind * PAGE_BYTES
        free = self._free.get(size) or max(self._free.values(), key=len, default=None)
        if free:
            return Slot(free.pop().row, size)
        self._next += 1
        return Slot(self._next - 1, size)

    def written(self, number: int, slot: Slot) -> None:
        """The entry of this number, higher than all before, stands there."""
        self.needed.append((number, slot))

    def give_back(self, slot: Slot) -> None:
        """What stands there is not needed, or was not written."""
        self._free.setdefault(slot.size, []).append(slot)

    def let_go(self, number: int) -> None:
        """Entries up to this number are no longer needed."""
        while self.needed and self.needed[0][0] <= number:
            self.give_back(self.needed.popleft()[1])
