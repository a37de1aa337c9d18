"""The pages of keys that an export writes, which come from the store directly or from a spooled snapshot."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from tempfile import SpooledTemporaryFile
from typing import TYPE_CHECKING

from kvstore.tools.transfer.export_format import StoredValue, stored_value
from kvstore.tools.transfer.listed_keys import MEMORY_BYTES_MAX, reporting_file_errors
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
    with closing(_Spool(prefix)) as spool:
        await client.pages(prefix, values=True, snapshot=True).copy_snapshot_to(spool)
        yield spool.pages


async def _current_pages(client: AsyncClient, prefix: str, values: bool) -> AsyncIterator[list[Item]]:
    pager = client.pages(prefix, values=values)
    while not pager.is_over:
        yield _items(await pager.next_page(), prefix)


def _items(entries: Iterable[Entry], prefix: str) -> list[Item]:
    """Convert entries that have just arrived. A later conversion would delay their expiry times."""
    return [(entry.key[len(prefix) :], stored_value(entry)) for entry in entries]


class _Spool:
    """Keeps a snapshot in a temporary file, because the export cannot take back its output if the listing restarts."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._file = SpooledTemporaryFile(MEMORY_BYTES_MAX)  # noqa: SIM115 - close() closes it
        self._page_count = 0

    def clear(self) -> None:
        self._file.seek(0)
        self._page_count = 0

    def add(self, page: ListPage) -> None:
        with reporting_file_errors():
            self._file.write(pickle.dumps(_items(page.entries, self._prefix)))
            self._file.flush()
        self._page_count += 1

    async def pages(self, _values: bool) -> AsyncIterator[list[Item]]:
        self._file.seek(0)
        for _ in range(self._page_count):
            await asyncio.sleep(0)  # This lets Ctrl-C cancel the export.
            yield pickle.load(self._file)

    def close(self) -> None:
        with suppress(OSError):  # Closing repeats a write that has failed, and add() has already reported that.
            self._file.close()
