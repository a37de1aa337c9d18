"""x"""

from __future__ import annotations

from kvstore.backends.store import CallOptions, StoreOpener
from kvstore.values import Entry

PAGE_KEYS = 1_000
PAGE_KEYS_WITH_VALUES = 100
"""A page is read whole into memory: a hundred values of 1 MiB are as much as that should take."""


class KeyPager:
    """One way through the keys with a prefix. A listing is no snapshot: each page is read when it is come to."""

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

    async def next_page(self) -> tuple[Entry, ...]:
        """The next entries, maybe none; not to be called when is_over."""
        limit = self._page_keys if self._remaining is None else min(self._remaining, self._page_keys)
        store = await self._open_store()
        page = await store.page(self._prefix, self._after, limit, self._options, with_values=self._values)
        if self._remaining is not None:
            self._remaining -= len(page.entries)
        self._after = page.next
        self.is_over = page.next is None or self._remaining == 0
        return page.entries
