"""Decides which of the notes in a backup's trailer make it incomplete."""

from collections.abc import Iterable

from kvstore.api.bodies.snapshot_pages import ABSENT_MEMBER, NEEDS_PERMISSION
from kvstore.tools.backup.prefix_filter import is_filter_note


def lost_data(omitted: Iterable[str], *, needs_locks_and_tokens: bool = True) -> list[str]:
    """Return what a backup lacks, apart from what the user has left out with a prefix.

    A member that was down does not count: a backup is read from a majority, and has all that a strong read returns.
    """
    notes = (note for note in omitted if not (is_filter_note(note) or note.startswith(ABSENT_MEMBER)))
    return [note for note in notes if needs_locks_and_tokens or NEEDS_PERMISSION not in note]
