"""Watches a shared file by polling its change log, because a write by another process sends no notification."""

import re
from collections.abc import AsyncGenerator
from functools import partial

from msgspec.structs import replace

from kvstore.backends.events import Event, EventBatch, Freshness
from kvstore.backends.file import entries
from kvstore.backends.file.calls import FileCall, writable
from kvstore.errors import ReadTimedOut
from kvstore.scheduling import timers
from kvstore.storage.ballot import version_text
from kvstore.storage.shared_file.changes import CHANGES_KEPT, ChangeCursor
from kvstore.storage.shared_file.transaction import ReadTransaction

POLL_S = 0.025
"""The pause between polls while nothing changes, which is the delay that a watch adds to an event."""
POLL_TIMEOUT_S = 2.0
"""A watch that can't read the file for this long reports an outage."""
POLL_CHANGES_MAX = 100
"""The most changes that one poll reads, and the most expired values that it deletes. This keeps transactions short."""
_EVENT_ID = re.compile("([0-9a-f]{1,15})-([0-9a-f]{1,8})")


async def changes(
    call: FileCall, prefix: bytes, after: str | None, with_values: bool, freshness: Freshness | None
) -> AsyncGenerator[EventBatch]:
    """Stream the changes to the keys with a prefix, as Store.changes() specifies."""
    position = newest = await call.read(call.timed(start_log))
    if after:
        parts = _EVENT_ID.fullmatch(after)
        position = (int(parts[1], 16), int(parts[2], 16)) if parts else (0, 0)
    yield EventBatch((), id=_event_id(position), is_current=position == newest, boundaries="checks")
    call = replace(call, timeout_s=POLL_TIMEOUT_S)
    is_blocked = False
    while True:
        previous = position
        confirm = None if freshness is None else freshness.begin_check()
        try:
            position, batch = await call.read(call.timed(partial(_poll, prefix, with_values, position)))
        except ReadTimedOut as error:  # Another process keeps the file locked.
            is_blocked = True
            yield EventBatch((), id=_event_id(position), error=error)
            continue
        is_idle = position == previous and not is_blocked
        if not is_idle:
            is_blocked = False
            yield EventBatch(batch.events, batch.is_reset, _event_id(position), is_current=position[0] >= newest[0])
        if confirm is not None and batch.is_current:
            confirm()
        if is_idle:
            await timers.sleep(POLL_S)


def _event_id(position: ChangeCursor) -> str:
    return "{:x}-{:x}".format(*position)


def start_log(file: ReadTransaction, now_ms: int) -> ChangeCursor:
    """Turn on the file's change log if this is its first watch, and return the position of the newest change."""
    entries.sweep(file, now_ms, CHANGES_KEPT)
    if not file.changes.is_enabled:
        file = writable(file)
        file.changes.enable(file.next_version(now_ms))
        file.is_dirty = True
    return file.changes.last()


def _poll(
    prefix: bytes, with_values: bool, position: ChangeCursor, file: ReadTransaction, now_ms: int
) -> tuple[ChangeCursor, EventBatch]:
    """Read the changes after `position`, and return the new position with the events for the watched prefix.

    The batch is current if it reaches the end of the change log.
    """
    if not file.changes.is_enabled:  # The file was overwritten with a copy from before its first watch.
        return start_log(file, now_ms), EventBatch((), is_reset=True)
    entries.sweep(file, now_ms, POLL_CHANGES_MAX)
    if (found := file.changes.read_after(position, POLL_CHANGES_MAX)) is None:
        return file.changes.last(), EventBatch((), is_reset=True)
    events = []
    for change_position, change in found:
        if not change.key[0] or not change.key.startswith(prefix):
            continue
        if with_values and change.erased_checksum is not None:  # The reset shows that a change was missed.
            return file.changes.last(), EventBatch((), is_reset=True)
        value = change.value if with_values else None
        if with_values and value is None and change.kind == "put":
            record = file.entry(change.key)
            if record is None or record.value is None or record.version != change.version:
                continue  # The value has changed again, and a later event reports the key's current state.
            value = record.value
        events.append(
            Event(change.key.decode(), change.kind, version_text(change.version), value, _event_id(change_position))
        )
    return found[-1][0] if found else position, EventBatch(events, is_current=len(found) < POLL_CHANGES_MAX)
