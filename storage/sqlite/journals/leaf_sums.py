"""Storage for the checksums (sums) of the hash tree's leaves, designed to keep both commits and startup cheap.

The checksums are stored in chunks, with many leaves in each row. A commit does not rewrite the chunks. It appends its
changed leaves to the leaf journal as a single row, or adds them to its entry in the state journal (state_journal.py) if
it has one.

From time to time, an ordinary transaction also rewrites the changed chunks and clears the leaf journal. This happens
after FLUSH_AFTER_COMMITS commits, and before state journal entries become obsolete. Startup therefore reads only the
chunks and two journals of bounded length.

The state in memory contains only committed data, so a rollback needs no cleanup.
"""

import sqlite3
import struct
from array import array
from collections.abc import Iterator, Mapping

from kvstore.storage.engine import StorageBatch
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.integrity import ChecksumMismatch, blob_checksum, verified_blobs

FLUSH_AFTER_COMMITS = 512
"""The journal of changes to the hash tree's leaf checksums is merged into their table after this many commits.

At 48 changed leaves per commit, the journal stays below 400 KB, which takes milliseconds to read at startup.
"""
LEAVES_PER_CHUNK = 128
"""The number of hash tree leaves stored in one row. A row is then 1 KiB, and three fit into a page."""
_CHUNK = struct.Struct(f"<{LEAVES_PER_CHUNK}Q")
_PUTS = schema.sql_by_size(schema.put_trees)
_EMPTY = array("Q", bytes(_CHUNK.size))


class LeafSums:
    """Tracks the committed checksums of the hash tree's leaves, and generates the SQL that stores them.

    Only the writer thread uses this class during a transaction.
    """

    def __init__(self) -> None:
        self.are_corrupt = False
        """True if the stored checksums of the hash tree's leaves are corrupt. They are ignored until a commit replaces
        them all.
        """
        self._chunks: dict[int, array[int]] = {}
        self._changed: dict[int, int] = {}
        """The hash tree's leaf checksums that are committed to a journal, but not yet merged into their own table."""
        self._journal_length = 0

    def read(self, connection: sqlite3.Connection, state_journal_changes: Mapping[int, bytes]) -> None:
        """Load the hash tree's leaf checksums from the database. If any stored row is corrupt, all of them count as
        corrupt.

        `state_journal_changes` holds further leaf changes, which were stored in the state journal. They are encoded,
        and indexed by commit number. Raises sqlite3.Error.
        """
        changes = dict(state_journal_changes)
        flushed_up_to = 0
        try:
            for chunk, packed in verified_blobs(connection.execute(schema.SELECT_TREES)):
                self._chunks[chunk] = array("Q", _CHUNK.unpack(packed))
            for sequence, packed in verified_blobs(connection.execute(schema.SELECT_TREE_JOURNAL)):
                if packed:
                    changes[sequence] = packed
                    self._journal_length += 1
                else:
                    flushed_up_to = sequence
            for sequence in sorted(changes):
                if sequence > flushed_up_to:
                    self._changed.update(_unpack_leaf_changes(changes[sequence]))
        except ChecksumMismatch, struct.error:
            self.are_corrupt = True
            self._chunks.clear()
            self._changed.clear()

    def current(self, leaves: range = range(1 << 32)) -> dict[int, int]:
        """Return the committed checksum of each of these hash tree leaves that is not empty, by leaf number."""
        sums: dict[int, int] = {}
        for chunk, totals in self._chunks.items():
            if leaves.start - LEAVES_PER_CHUNK < (first := chunk * LEAVES_PER_CHUNK) < leaves.stop:
                sums.update(enumerate(totals, first))
        return {leaf: total for leaf, total in (sums | self._changed).items() if total and leaf in leaves}

    def statements(
        self, sequence: int, batch: StorageBatch, *, in_state_journal: bool, flush: bool
    ) -> Iterator[schema.Statement]:
        """Yield the SQL statements that store one commit's changes to the hash tree's leaf checksums.

        Args:
            sequence: The commit's sequence number.
            batch: The commit's batch, which has the new sums.
            in_state_journal: True if the commit's state journal entry already contains the changes.
            flush: True if the commit makes older state journal entries obsolete, so their changes must be saved.
        """
        if batch.replaces_all_leaves:
            yield schema.CLEAR_TREES, ()
            yield from _put_chunks(_apply_changes({}, batch.leaves))
            yield from _reset_journal(sequence)
        elif not self.are_corrupt:
            needs_journal_row = not in_state_journal and bool(batch.leaves)
            if flush or (needs_journal_row and self._journal_length >= FLUSH_AFTER_COMMITS):
                chunks = _apply_changes(self._chunks, self._changed)
                self._chunks.update(chunks)  # Safe even after a rollback: these changes are already committed.
                yield from _put_chunks(chunks)
                yield from _reset_journal(sequence - 1)
            if needs_journal_row:
                packed = pack_leaf_changes(batch.leaves)
                yield schema.ADD_TO_TREE_JOURNAL, (sequence, packed, blob_checksum(sequence, packed))

    def on_committed(self, batch: StorageBatch, *, in_state_journal: bool, flush: bool) -> None:
        """Update the in-memory copy of the hash tree's leaf checksums, after the transaction that stored them has
        committed.
        """
        if batch.replaces_all_leaves:
            self._chunks = _apply_changes({}, batch.leaves)
            self._changed.clear()
            self._journal_length = 0
            self.are_corrupt = False
        elif not self.are_corrupt:
            needs_journal_row = not in_state_journal and bool(batch.leaves)
            if flush or (needs_journal_row and self._journal_length >= FLUSH_AFTER_COMMITS):
                self._changed.clear()
                self._journal_length = 0
            self._changed.update(batch.leaves)
            self._journal_length += needs_journal_row


def pack_leaf_changes(changes: Mapping[int, int]) -> bytes:
    """Encode the numbers and new checksums of changed hash tree leaves for a journal entry."""
    return struct.pack(f"<{2 * len(changes)}Q", *changes, *changes.values())


def _reset_journal(sequence: int) -> Iterator[schema.Statement]:
    """Yield the SQL that clears the journal of hash tree changes, once they are merged into the hash tree's table.

    The SQL also records that the table includes all commits up to `sequence`, so that startup does not replay their
    changes.
    """
    yield schema.CLEAR_TREE_JOURNAL, ()
    yield schema.ADD_TO_TREE_JOURNAL, (sequence, b"", blob_checksum(sequence, b""))


def _unpack_leaf_changes(changes: bytes) -> Iterator[tuple[int, int]]:
    numbers = struct.unpack(f"<{len(changes) // 8}Q", changes)
    half = len(numbers) // 2
    return zip(numbers[:half], numbers[half:], strict=True)


def _apply_changes(chunks: Mapping[int, array[int]], changes: Mapping[int, int]) -> dict[int, array[int]]:
    """Apply changed hash tree leaf checksums to the fixed-size chunks in which they are stored. Return the updated
    copies.
    """
    merged: dict[int, array[int]] = {}
    for leaf, total in changes.items():
        number, offset = divmod(leaf, LEAVES_PER_CHUNK)
        chunk = merged.get(number)
        if chunk is None:
            chunk = merged[number] = array("Q", chunks.get(number, _EMPTY))
        chunk[offset] = total
    return merged


def _put_chunks(chunks: Mapping[int, array[int]]) -> Iterator[schema.Statement]:
    packed = [(number, _CHUNK.pack(*totals)) for number, totals in chunks.items()]
    return schema.multi_row_statements(_PUTS, [(number, sums, blob_checksum(number, sums)) for number, sums in packed])
