"""Functions that read and replay the state journal. They raise ChecksumMismatch, TypeError or sqlite3.Error."""

import sqlite3
from collections.abc import Iterable, Iterator

from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.journals.entry_count import verify_entry_count
from kvstore.storage.sqlite.journals.journal_slots import (
    OBSOLETE_MARKER_SLOT,
    JournalSlot,
    JournalSlots,
    entry_content,
    entry_number,
)
from kvstore.storage.sqlite.journals.state_journal import decode_entry


def read_slots(connection: sqlite3.Connection) -> tuple[JournalSlots, Iterator[tuple[int, bytes]]]:
    """Read the state journal from the database.

    Return its reusable rows, and an iterator over the (number, content) of the entries that are not obsolete, in order.
    """
    found: list[tuple[int, JournalSlot]] = []
    obsolete_up_to = 0
    for row, entry in connection.execute(schema.SELECT_STATE_JOURNAL):
        if row == OBSOLETE_MARKER_SLOT:  # The marker is always the first row.
            obsolete_up_to = entry_number(entry)
        else:
            found.append((entry_number(entry), JournalSlot(row, len(entry))))
    slots = JournalSlots(found, obsolete_up_to)
    verify_entry_count(connection, [number for number, _ in slots.live], obsolete_up_to)
    return slots, (
        (number, entry_content(connection.execute(schema.SELECT_JOURNAL_ENTRY, (slot.row,)).fetchone()[0]))
        for number, slot in slots.live
    )


def replay(entries: Iterable[tuple[int, bytes]]) -> tuple[dict[bytes, ReplicaState], dict[int, bytes]]:
    """Apply journal entries in order. Return the resulting state of each key, and each entry's encoded hash tree
    changes.
    """
    journalled: dict[bytes, ReplicaState] = {}
    leaves: dict[int, bytes] = {}
    for number, content in entries:
        states, leaves[number] = decode_entry(content)
        for key, state in states:
            if state is None:
                journalled.pop(key, None)
            else:
                journalled[key] = state
    return journalled, leaves
