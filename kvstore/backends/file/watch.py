"""The events of a file: its table of changes is looked at often, for other processes write there, too."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from kvstore.backends.events import Event, News
from kvstore.backends.file import entries
from kvstore.cluster.runtime.clock import Clock
from kvstore.errors import ReadTimedOut
from kvstore.storage.ballot import version_text
from kvstore.storage.shared_file.changes import KEPT, Mark
from kvstore.storage.shared_file.errors import EntryDamaged
from kvstore.storage.shared_file.transaction import Reading, Writing

LOOK_S = 0.025
LOOK_TIMEOUT_S = 2.0
"""A watch that can't read the file for this long reports an outage."""
AT_ONCE = 100
_ID = re.compile("([0-9a-f]{1,15})-([0-9a-f]{1,8})")
Settled = Callable[..., Awaitable[Any]]
"""Runs work in a transaction within `timeout_s`. Work that raises Expired runs again in one that may write."""


async def changes(
    settled: Settled, clock: Clock, prefix: bytes, after: str | None, with_values: bool
) -> AsyncGenerator[News]:
    """See Store.changes."""
    mark = newest = await settled(partial(_begin, clock.wall_ms()))
    if after:
        parts = _ID.fullmatch(after)
        mark = (int(parts[1], 16), int(parts[2], 16)) if parts else (0, 0)
    yield News((), id=_id_of(mark), is_current=mark == newest)
    is_blocked = False
    while True:
        before = mark
        try:
            mark, news = await settled(
                partial(_look, prefix, with_values, mark, clock.wall_ms()), timeout_s=LOOK_TIMEOUT_S
            )
        except ReadTimedOut as error:  # another process holds the file
            is_blocked = True
            yield News((), id=_id_of(mark), error=error)
            continue
        if mark == before and not is_blocked:
            await asyncio.sleep(LOOK_S)
        else:
            is_blocked = False
            yield News(news.events, news.is_reset, _id_of(mark), is_current=mark[0] >= newest[0])


def _id_of(mark: Mark) -> str:
    return "{:x}-{:x}".format(*mark)


def _begin(now_ms: int, file: Reading) -> Mark:
    _expire(file, now_ms, KEPT)
    if not file.changes.are_noted:
        if not isinstance(file, Writing):
            raise entries.Expired
        file.changes.begin(file.next_version(now_ms))
        file.is_dirty = True
    return file.changes.last()


def _expire(file: Reading, now_ms: int, at_once: int) -> None:
    for key in file.expired(now_ms, at_once):
        if not isinstance(file, Writing):
            raise entries.Expired
        with suppress(EntryDamaged):  # whoever asks for it will be told
            entries.settle(file, [key], now_ms)


def _look(prefix: bytes, with_values: bool, mark: Mark, now_ms: int, file: Reading) -> tuple[Mark, News]:
    if not file.changes.are_noted:  # the file was overwritten with a copy from before its first watch
        return _begin(now_ms, file), News((), is_reset=True)
    _expire(file, now_ms, AT_ONCE)
    if (found := file.changes.behind(mark, AT_ONCE)) is None:
        return file.changes.last(), News((), is_reset=True)
    events = []
    for place, change in found:
        if not change.key[0] or not change.key.startswith(prefix):
            continue
        value = change.value if with_values else None
        if with_values and value is None and change.kind == "put":
            record = file.entry(change.key)
            if record is None or record.value is None or record.version != change.version:
                continue  # a later change tells
            value = record.value
        events.append(Event(change.key.decode(), change.kind, version_text(change.version), value, _id_of(place)))
    return found[-1][0] if found else mark, News(events)
