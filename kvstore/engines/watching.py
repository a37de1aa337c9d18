"""An engine's changes as events. An id is a revision, which every member knows, and a key where that has several."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import zip_longest

from kvstore.client.events import Event, News
from kvstore.engines import layout
from kvstore.engines.calls import PASSING, PAUSE_S_MAX, Call, each
from kvstore.engines.engine import Change, Compacted
from kvstore.errors import ReadFailed
from kvstore.storage.ballot import version_text

_ID = re.compile(r"r([1-9][0-9]{0,18})(\.[0-9a-f]{12})?")


async def changes(call: Call, prefix: bytes, after: str | None, with_values: bool) -> AsyncGenerator[News]:
    """See Store.changes."""
    revision: int | None = await _now(call)
    if after:
        said = _ID.fullmatch(after)
        revision = int(said[1]) - bool(said[2]) if said and int(said[1]) <= (revision or 0) else None
    yield News(())
    while True:
        try:
            call.begin()
            await call.ask(call.engine.ready)
            if revision is None:
                revision = await _now(call)
                yield News((), is_reset=True)
            async with aclosing(call.engine.changes(*layout.span(prefix), revision)) as stream:
                async for some in stream:
                    call.begin()
                    if events := await _events(call, [one for one in some if layout.is_shown(one.key)], with_values):
                        told = next((count for count, event in enumerate(events, 1) if event.id == after), 0)
                        yield News(events[told:])
                    revision = some[-1].revision if some else revision
        except Compacted:
            revision = None
        except (*PASSING, ReadFailed):
            await asyncio.sleep(PAUSE_S_MAX)


async def _now(call: Call) -> int:
    return (await call.ask(call.engine.read, [layout.DELETED])).revision


async def _events(call: Call, some: list[Change], with_values: bool) -> list[Event]:
    leased = {one.revision: one.before.lease for one in some if one.before and one.before.lease}
    is_expiry = await each(lambda revision: call.ask(_is_expiry, call, revision, leased[revision]), leased)
    events = []
    for (key, value, revision, before), following in zip_longest(some, some[1:]):
        is_last = following is None or following.revision != revision
        its_id = f"r{revision}" if is_last else f"r{revision}.{layout.digest(key)[:12]}"
        if value is not None:
            events.append(Event(key.decode(), "put", version_text(revision), value if with_values else None, its_id))
        elif before and before.lease and is_expiry[revision]:
            events.append(Event(key.decode(), "expire", version_text(before.revision), None, its_id))
        else:
            events.append(Event(key.decode(), "delete", version_text(revision), None, its_id))
    return events


async def _is_expiry(call: Call, revision: int, lease: int) -> bool:
    """Of a deletion: it was none of ours, and the key's lease is over."""
    try:
        ours = (await call.engine.read([layout.DELETED], is_strong=False, at=revision)).cells
    except Compacted:
        ours = []
    return all(cell.revision != revision for cell in ours) and not await call.engine.left_s(lease)
