"""Which keys may have changed since an id: the logs say, whichever node gave it."""

from __future__ import annotations

import asyncio
from collections import defaultdict

from msgspec.structs import replace

from kvstore.cluster.protocol.watch_messages import ChangeLogEntry, ChangeLogPage, ReadChangeLog
from kvstore.cluster.watching.events import Cursor, are_witnesses
from kvstore.cluster.watching.peer_requests import Asking
from kvstore.storage.record import is_intent

LOOK_BACK = 256
"""An event does not wait for the slowest replica, whose note so lies behind its id. That it is no news is seen from the
notes of the others, just before the id."""
KEYS_MAX = 10_000
"""Beyond that a listing is cheaper than reading each."""


async def missed_since(asking: Asking, cursor: Cursor, prefix: bytes) -> dict[bytes, list[ChangeLogEntry]] | None:
    """Their notes, in the order of their last writes; None where it can't be known."""
    topology = asking.parts.topology()
    if cursor.epoch != topology.epoch:
        return None
    node_ids = asking.reachable(cursor.positions)
    asked = (
        _notes(asking, node_id, ReadChangeLog((prefix,), *cursor.positions[node_id], lookback=LOOK_BACK))
        for node_id in node_ids
    )
    logs = {
        node_id: notes
        for node_id, notes in zip(node_ids, await asyncio.gather(*asked), strict=True)
        if notes is not None
    }
    if not are_witnesses(topology, logs):
        return None
    voters: defaultdict[tuple[bytes, int], list[int]] = defaultdict(list)
    behind: list[ChangeLogEntry] = []
    for node_id, notes in logs.items():
        for note in notes:
            if note.position >= cursor.positions[node_id][1]:
                behind.append(note)
            elif not is_intent(note.record):
                voters[note.key, note.record.ballot].append(node_id)
    missed: dict[bytes, list[ChangeLogEntry]] = {}
    for note in sorted(behind, key=lambda note: note.record.ballot):
        if topology.votes_of(note.key)(voters[note.key, note.record.ballot]) < topology.majority:
            missed[note.key] = missed.pop(note.key, [])
            missed[note.key].append(note)
    return missed if len(missed) <= KEYS_MAX else None


async def _notes(asking: Asking, node_id: int, follow: ReadChangeLog) -> list[ChangeLogEntry] | None:
    notes: list[ChangeLogEntry] = []
    while isinstance(page := await asking.ask(node_id, follow), ChangeLogPage) and page.is_contiguous:
        notes += [replace(note, record=note.record.without_value(), has_value=False) for note in page.entries]
        if page.complete:
            return notes
        follow = replace(follow, position=page.position, lookback=0)
    return None
