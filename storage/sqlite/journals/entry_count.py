"""Detects entries that are missing from the state journal, for example because a page has kept its earlier content.

The entries that are left have valid checksums, so they must be counted. A commit that writes more than an entry stores
the number of live entries in the node's metadata. Every later commit is one entry, so those have consecutive numbers,
and commit_count.py notices if the last ones are lost.
"""

import sqlite3
from bisect import bisect_right
from collections.abc import Sequence
from struct import Struct

from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.integrity import ChecksumMismatch, directory_checksum, matches_checksum, metadata_checksum

ENTRY_COUNT_METADATA = "journal_entries"
"""The name of the metadata entry. It is deleted when the journal is cleared."""
_LAYOUT = Struct("<qq")
"""The sequence number of a commit, and the number of live entries after it."""


def entry_count_statement(sequence: int, entries: int) -> schema.Statement:
    if not entries:
        return schema.DROP_METADATA, (ENTRY_COUNT_METADATA,)
    value = _LAYOUT.pack(sequence, entries)
    return schema.SET_METADATA, (ENTRY_COUNT_METADATA, value, metadata_checksum(ENTRY_COUNT_METADATA, value))


def verify_entry_count(connection: sqlite3.Connection, numbers: Sequence[int], obsolete_up_to: int) -> None:
    """Raise ChecksumMismatch if an entry is missing from `numbers`, which lists the live ones in ascending order."""
    directory = connection.execute(schema.SELECT_DIRECTORY).fetchone()
    if not matches_checksum(directory_checksum, directory):  # The caller reports corrupt metadata by itself.
        return
    sequence = max(directory[1], obsolete_up_to)
    stored = connection.execute(schema.SELECT_METADATA_ENTRY, (ENTRY_COUNT_METADATA,)).fetchone()
    if matches_checksum(metadata_checksum, stored):
        counted_at, entries = _LAYOUT.unpack(stored[1])
        if counted_at >= sequence:  # The count can lag, for example after a repair of rows.
            sequence = counted_at
            if bisect_right(numbers, sequence) != entries:
                raise ChecksumMismatch
    later = numbers[bisect_right(numbers, sequence) :]
    if any(number != expected for expected, number in enumerate(later, sequence + 1)):
        raise ChecksumMismatch
