"""Pairs up the keys of a copy's source and target, and defines when the two states of a key count as equal."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from math import inf
from time import monotonic
from typing import NamedTuple

from msgspec import Struct

from kvstore.api.limits import OPERATIONS_MAX

EXPIRY_SLACK_S = 5.0
"""Expiry times this close count as equal, because copying a TTL takes time and engines round to whole seconds."""
CHUNK_BYTES = 2 << 20
"""The most bytes of keys and values that a copy handles in one chunk.

A chunk fits into one batch request even if JSON escapes every byte as six bytes.
"""


class KeyState(Struct, frozen=True, gc=False):
    """The value, content type, expiry time and version of a key in the source or the target of a copy."""

    key: str
    value: bytes
    content_type: str
    expires_s: float = inf
    """The expiry time on this machine's monotonic clock, so that the clocks of the two stores need not agree."""
    version: str = ""

    @property
    def size(self) -> int:
        """The approximate size of the key and its value in bytes."""
        return len(self.key) + len(self.value)


Pages = AsyncIterator[list[KeyState]]
"""The pages of a listing, in key order. No page is empty."""


class KeyPair(NamedTuple):
    """A key with its state in the source (`wanted`) and in the target (`found`). None means that the key is missing."""

    key: str
    wanted: KeyState | None
    found: KeyState | None

    @property
    def difference(self) -> str | None:
        """How the target differs from the source, or None if they are equal.

        These texts appear as values in the JSON output of `kvstore copy`, so they must not change.
        """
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
    def frees_space(self) -> bool:
        """Whether copying the key deletes it from the target or makes its value smaller."""
        return self.found is not None and (self.wanted is None or self.wanted.size < self.found.size)

    @property
    def has_ttl(self) -> bool:
        """Whether the key has a TTL in the source."""
        return self.wanted is not None and self.wanted.expires_s < inf

    @property
    def is_expiring(self) -> bool:
        """Whether the key is missing or about to expire in both the source and the target."""
        return all(item.expires_s < monotonic() + EXPIRY_SLACK_S for item in (self.wanted, self.found) if item)


async def merge_listings(source: Pages, target: Pages) -> AsyncGenerator[list[KeyPair]]:
    """Match up the sorted key listings of a copy's source and target, and yield each key with both of its states.

    Keys are yielded in chunks that fit into one batch request. Only a few pages of each listing are held in memory.
    """
    wanted = deque[KeyState]()
    found = deque[KeyState]()
    while True:
        for items, pages in ((wanted, source), (found, target)):
            if not items:
                items.extend(await anext(pages, []))
        if not wanted and not found:
            return
        yield _chunk(wanted, found)
        await asyncio.sleep(0)  # Reading a backup never yields to the event loop, which must handle Ctrl-C.


def _chunk(wanted: deque[KeyState], found: deque[KeyState]) -> list[KeyPair]:
    """Match up the next keys from the current listing pages of a copy's source and target.

    The chunk of keys ends when either page runs out. A page that is empty from the start means that its listing has
    ended.
    """
    has_source = bool(wanted)
    has_target = bool(found)
    size = 0
    chunk: list[KeyPair] = []
    for _ in range(OPERATIONS_MAX):
        if (has_source and not wanted) or (has_target and not found):
            break
        item = wanted[0] if has_source else found[0]
        size += len(item.key) + len(item.value)
        if chunk and size > CHUNK_BYTES:
            break
        if not has_target or (has_source and item.key < found[0].key):
            chunk.append(KeyPair(item.key, wanted.popleft(), None))
        elif has_source and item.key == found[0].key:
            chunk.append(KeyPair(item.key, wanted.popleft(), found.popleft()))
        else:
            chunk.append(KeyPair(found[0].key, None, found.popleft()))
    return chunk
