"""The pages of keys that an export writes, which come from the store directly or from a spooled snapshot."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from kvstore.api.limits import BATCH_BYTES_MAX, LIST_LIMIT_MAX
from kvstore.backends.file.snapshots import ROWS_MAX
from kvstore.backends.file.store import FileStore
from kvstore.backends.store import CallOptions, Snapshot
from kvstore.client.gateway_calls import store_of
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.cluster.runtime.workers import in_batches
from kvstore.errors import NotAllowed
from kvstore.tools.errors import ToolFailed
from kvstore.tools.hidden_keys import InvalidKeys, missing_read_access
from kvstore.tools.progress import Progress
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
async def open_source(client: AsyncClient, progress: Progress, prefix: str, snapshot: bool) -> AsyncIterator[ReadPages]:
    """Yield the function that reads the keys. With `snapshot`, each call of that function shows the same moment.

    Raises NotAllowed or ToolFailed if the store hides keys.
    """
    store = await store_of(client)
    invalid_keys = InvalidKeys(store, prefix)

    async def require_all_keys() -> None:
        if problem := await missing_read_access(store, prefix):
            raise NotAllowed(f"Permission denied: the access token {problem}.")
        await invalid_keys.find_unlisted()
        if invalid_keys:
            raise ToolFailed(
                f"Export failed: the store has {invalid_keys}, which kvstore cannot read. Rename or delete them, or "
                "choose a --prefix without them."
            )

    async def current_pages(values: bool) -> AsyncIterator[list[Item]]:
        pager = client.pages(prefix, values=values)
        while not pager.is_over:
            yield _items(await pager.next_page(), prefix)
        await require_all_keys()

    await require_all_keys()
    if not snapshot:
        yield current_pages
        return
    with closing(_SnapshotSpool(prefix, progress)) as spool:
        if isinstance(store, FileStore):
            await _spool_file(store, prefix, spool)
        else:
            await client.pages(prefix, values=True, snapshot=True).copy_snapshot_to(spool)
        await require_all_keys()  # A token file may have changed during the listing.
        yield spool.pages


async def _spool_file(store: FileStore, prefix: str, spool: _SnapshotSpool) -> None:
    """Read the keys in one transaction if they fit, or else from a private copy of the whole file.

    A snapshot listing of several pages would start again after every write to the file.
    """
    page = await store.page(prefix, None, ROWS_MAX, CallOptions("strong", snapshot=Snapshot(), with_values=True))
    if page.next is None:
        spool.add(page)
        return
    del page
    async with store.backups(store.timeout_s).snapshot() as snapshot:
        entries = (entry for entry in snapshot.entries(prefix) if entry.is_user_value)
        for batch in in_batches(entries, lambda entry: len(entry.value or b""), BATCH_BYTES_MAX, LIST_LIMIT_MAX):
            spool.append([_item_of_file(entry, prefix) for entry in batch])
            await asyncio.sleep(0)  # This lets Ctrl-C cancel the export.


def _item_of_file(entry: SnapshotEntry, prefix: str) -> Item:
    expires_at = datetime.fromtimestamp(entry.expires_at_ms / 1000, UTC) if entry.expires_at_ms else None
    return entry.key.decode()[len(prefix) :], StoredValue(entry.value or b"", entry.content_type, expires_at)


def _items(entries: Iterable[Entry], prefix: str) -> list[Item]:
    """Convert entries that have just arrived. A later conversion would delay their expiry times."""
    return [(entry.key[len(prefix) :], stored_value(entry)) for entry in entries]


class _SnapshotSpool(Spool[Item]):
    """Keeps a snapshot in a temporary file, because the export cannot take back its output if the listing restarts."""

    def __init__(self, prefix: str, progress: Progress) -> None:
        super().__init__()
        self._prefix = prefix
        self._progress = progress
        self._count = 0

    def clear(self) -> None:
        super().clear()
        self._count = 0

    def append(self, page: list[Item]) -> None:
        super().append(page)
        self._count += len(page)
        self._progress.show(f"export: {self._count:,} keys read", self._count, None)

    def add(self, page: ListPage) -> None:
        self.append(_items(page.entries, self._prefix))

    async def pages(self, _values: bool) -> AsyncIterator[list[Item]]:
        for page in self:
            await asyncio.sleep(0)  # This lets Ctrl-C cancel the export.
            yield page
