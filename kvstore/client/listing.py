"""Reads the keys with a prefix one page at a time, for the client's list() and pages() methods."""

from __future__ import annotations

from kvstore.backends.store import CallOptions, StoreOpener
from kvstore.values import Entry

PAGE_KEYS = 1_000
"""The number of keys per page, which is the most that a node returns."""
PAGE_KEYS_WITH_VALUES = 100
"""The number of keys per page when values are fetched. It is lower, because a page is held in memory as a whole."""


class KeyPager:
    """A cursor over the keys with a prefix. Each page is read on demand, so the listing is not a snapshot."""

    def __init__(
        self,
        open_store: StoreOpener,
        prefix: str,
        after: str | None,
        limit: int | None,
        options: CallOptions,
        *,
        values: bool,
    ) -> None:
        self._open_store = open_store
        self._prefix = prefix
        self._after = after
        self._options = options
        self._values = values
        self._remaining = limit
        self._page_keys = PAGE_KEYS_WITH_VALUES if values else PAGE_KEYS
        self.is_over = limit is not None and limit <= 0
        """True once the last page has been read."""

    async def next_page(self) -> tuple[Entry, ...]:
        """Read the next page, which may be empty. Do not call this method once `is_over` is True."""
        limit = self._page_keys if self._remaining is None else min(self._remaining, self._page_keys)
        store = await self._open_store()
        page = await store.page(self._prefix, self._after, limit, self._options, with_values=self._values)
        if self._remaining is not None:
            self._remaining -= len(page.entries)
        self._after = page.next
        self.is_over = page.next is None or self._remaining == 0
        return page.entries
