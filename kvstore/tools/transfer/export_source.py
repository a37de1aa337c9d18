"""The pages of keys that an export writes, which come from the store directly or from a spooled snapshot."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import TYPE_CHECKING

from kvstore.tools.transfer.export_format import StoredValue, stored_value
from kvstore.tools.transfer.spool import Spool
from kvstore.values import Entry, ListPage

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient

Item = tuple[str, StoredValue]
"""A key without the prefix of the export, and its value."""
ReadPages = Callable[[bool], AsyncIterator[list[Item]]]
"""A function that yields all keys of an export in pages. Its argument says whether the values are needed."""


@asynccontextmanager
async def open_source(client: AsyncClient, prefix: str, snapshot: bool) -> AsyncIterator[ReadPages]:
    """Yield the function that reads the keys. With `snapshot`, each call of that function shows the same moment."""
    if not snapshot:
        yield partial(_current_pages, client, prefix)
        return
    with closing(_SnapshotSpool(prefix)) as spool:
        await client.pages(prefix, values=True, snapshot=True).copy_snapshot_to(spool)
        yield spool.pages


async def _current_pages(client: AsyncClient, prefix: str, values: bool) -> AsyncIterator[list[Item]]:
    pager = client.pages(prefix, values=values)
    while not pager.is_over:
        yield _items(await pager.next_page(), prefix)


def _items(entries: Iterable[Entry], prefix: str) -> list[Item]:
    """Convert entries that have just arrived. A later conversion would delay their expiry times."""
    return [(entry.key[len(prefix) :], stored_value(entry)) for entry in entries]


class _SnapshotSpool(Spool[Item]):
    """Keeps a snapshot in a temporary file, because the export cannot take back its output if the listing restarts."""

    def __init__(self, prefix: str) -> None:
        super().__init__()
        self._prefix = prefix

    def add(self, page: ListPage) -> None:
        self.append(_items(page.entries, self._prefix))

    async def pages(self, _values: bool) -> AsyncIterator[list[Item]]:
        for page in self:
            await asyncio.sleep(0)  # This lets Ctrl-C cancel the export.
            yield page
