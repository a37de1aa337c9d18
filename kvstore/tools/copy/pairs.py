"""What travels of a key, when two sides agree on it, and their listings side by side."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from math import inf
from time import monotonic
from typing import NamedTuple

from msgspec import Struct

from kvstore.api.limits import OPERATIONS_MAX

EXPIRY_SLACK_S = 5.0
"""So far apart two expiries are the same: a time to live is on its way for a while, and engines count whole seconds."""
CHUNK_BYTES = 2 << 20
"""Fits into a batch even where JSON makes six bytes of each."""


class KeyState(Struct, frozen=True, gc=False):
    """What one side holds at a key."""

    key: str
    value: bytes
    content_type: str
    expires_s: float = inf
    """On this machine's monotonic clock, so the sides' clocks need not agree."""
    version: str = ""

    @property
    def size(self) -> int:
        """About how many bytes it takes."""
        return len(self.key) + len(self.value)


Pages = AsyncIterator[list[KeyState]]
"""In the order of keys; none is empty."""


class KeyPair(NamedTuple):
    """A key at the source and at the target."""

    key: str
    wanted: KeyState | None
    found: KeyState | None

    @property
    def difference(self) -> str | None:
        """In words."""
        _, wanted, found = self
        if wanted is None or found is None:
            return "missing in the target" if wanted else "only in the target" if found else None
        if wanted.value != found.value:
            return "another value"
        if wanted.content_type != found.content_type:
            return "another content type"
        if not found.expires_s - EXPIRY_SLACK_S <= wanted.expires_s <= found.expires_s + EXPIRY_SLACK_S:
            return "another time to live"
        return None

    @property
    def has_ttl(self) -> bool:
        """At the source."""
        return self.wanted is not None and self.wanted.expires_s < inf

    @property
    def is_expiring(self) -> bool:
        """Whether it is about to be gone on both sides."""
        return all(item.expires_s < monotonic() + EXPIRY_SLACK_S for item in (self.wanted, self.found) if item)


async def merge_listings(source: Pages, target: Pages) -> AsyncGenerator[list[KeyPair]]:
    """Each key of either, in chunks that a batch can write. It holds one page of each."""
    wanted = deque[KeyState]()
    found = deque[KeyState]()
    while True:
        for items, pages in ((wanted, source), (found, target)):
            if not items:
                items.extend(await anext(pages, []))
        if not wanted and not found:
            return
        yield _chunk(wanted, found)
        await asyncio.sleep(0)  # backups are read without a wait, and Ctrl-C wants its turn


def _chunk(wanted: deque[KeyState], found: deque[KeyState]) -> list[KeyPair]:
    """Ends where a page does. A side that comes empty has no more."""
    active = [items for items in (wanted, found) if items]
    size = 0
    chunk: list[KeyPair] = []
    while all(active) and len(chunk) < OPERATIONS_MAX:
        size += active[0][0].size
        if chunk and size > CHUNK_BYTES:
            break
        key = min(active[0][0].key, active[-1][0].key)
        chunk.append(KeyPair(key, _pop_if_key(wanted, key), _pop_if_key(found, key)))
    return chunk


def _pop_if_key(items: deque[KeyState], key: str) -> KeyState | None:
    return items.popleft() if items and items[0].key == key else None
