"""Finds the keys that may have changed since an event id, so that a client can resume its watch on any node."""

import asyncio
from collections import defaultdict

from msgspec.structs import replace

from kvstore.cluster.protocol.messages.watches import ChangeLogEntry, ChangeLogPage, ReadChangeLog
from kvstore.cluster.watching.events import WatchCursor, intersects_all_quorums
from kvstore.cluster.watching.peer_requests import READ_TIMEOUT_S, WatchRequester
from kvstore.storage.record import is_intent

LOOKBACK_ENTRIES = 256
"""How many change log entries before a client's last event are also read when it resumes a watch.

These entries prevent duplicate events. An event is sent before the slowest replica has logged the write, so that
replica's entry looks new. The other replicas' entries just before the event show that the write was already reported.
"""
KEYS_MAX = 10_000
"""If a resuming watch has missed changes to more keys than this, the client is told to list the prefix again.

That is cheaper than reading each key.
"""


async def missed_since(
    requester: WatchRequester, cursor: WatchCursor, prefix: bytes
) -> dict[bytes, list[ChangeLogEntry]] | None:
    """Return the change log entries that a resuming watch has missed since `cursor`, for each key with `prefix`.

    The keys are ordered by their last write. Return None if the missed changes cannot be determined, or if they affect
    more than KEYS_MAX keys.
    """
    topology = requester.services.topology()
    if cursor.epoch != topology.epoch:
        return None
    node_ids = requester.reachable(cursor.positions)
    reads = (
        _read_log(requester, node_id, ReadChangeLog((prefix,), *cursor.positions[node_id], lookback=LOOKBACK_ENTRIES))
        for node_id in node_ids
    )
    results = zip(node_ids, await asyncio.gather(*reads), strict=True)
    logs = {node_id: entries for node_id, entries in results if entries is not None}
    if not intersects_all_quorums(topology, logs):
        return None
    voters: defaultdict[tuple[bytes, int], list[int]] = defaultdict(list)
    after_cursor: list[ChangeLogEntry] = []
    for node_id, entries in logs.items():
        for entry in entries:
            if entry.position >= cursor.positions[node_id][1]:
                after_cursor.append(entry)
            elif not is_intent(entry.record):
                voters[entry.key, entry.record.ballot].append(node_id)
    missed: dict[bytes, list[ChangeLogEntry]] = {}
    for entry in sorted(after_cursor, key=lambda entry: entry.record.ballot):
        if topology.votes_of(entry.key)(voters[entry.key, entry.record.ballot]) < topology.majority:
            missed[entry.key] = missed.pop(entry.key, [])
            missed[entry.key].append(entry)
    return missed if len(missed) <= KEYS_MAX else None


async def _read_log(requester: WatchRequester, node_id: int, request: ReadChangeLog) -> list[ChangeLogEntry] | None:
    """Read a member's change log to its end, without values. Return None on a failure or if entries are missing."""
    entries: list[ChangeLogEntry] = []
    send = requester.services.send
    while isinstance(page := await send(node_id, request, READ_TIMEOUT_S), ChangeLogPage) and page.is_contiguous:
        entries += [replace(entry, record=entry.record.without_value(), has_value=False) for entry in page.entries]
        if page.complete:
            return entries
        request = replace(request, position=page.position, lookback=0)
    return None
