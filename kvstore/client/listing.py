"""Reads the keys with a prefix one page at a time, for the client's list() and pages() methods."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends.store import PLAIN_LISTING, CallOptions, ListOptions, StoreOpener
from kvstore.values import Entry, ListPage

FIRST_PAGE_KEYS = 100
"""The number of keys in the first page. It is small, because many callers stop after a few keys."""
PAGES_BEFORE_PREFETCH = 2
"""The number of pages that a caller must have consumed before a listing requests pages ahead of time."""
PREFETCH_AGE_S_MAX = 0.1
"""A page is requested ahead of time only while the caller consumes each page within this time.

A slower caller would gain little. It would also get stale pages, and use up the timeout of the request.
"""
PREFETCH_TIMEOUT_S_MIN = 1.0
"""A listing with a shorter timeout never requests pages ahead of time, so that each request has its whole timeout."""
LOOP_ITERATIONS_TO_SEND = 2
"""The number of event loop iterations after which a new task has written its request to an idle connection."""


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
        listing: ListOptions = PLAIN_LISTING,
    ) -> None:
        self._open_store = open_store
        self._prefix = prefix
        self._after = after
        self._options = options
        self._values = values
        self._listing = listing
        self._remaining = limit
        self._page_keys = FIRST_PAGE_KEYS
        self.is_over = limit is not None and limit <= 0
        """True once the last page has been read."""

    async def next_page(self) -> tuple[Entry, ...]:
        """Read the next page, which may be empty. Do not call this method once `is_over` is True."""
        return self._advance(await self._fetch())

    async def read_ahead(self) -> AsyncGenerator[tuple[Entry, ...]]:
        """Yield the remaining pages. In a long listing, a cluster prepares the next page while the caller has this one.

        Close the generator to cancel the request for that page.
        """
        now_s = asyncio.get_running_loop().time
        prefetch: asyncio.Task[ListPage] | None = None
        consumed_pages = 0
        try:
            while not self.is_over:
                entries = self._advance(await (prefetch or self._fetch()))
                prefetch = None
                if consumed_pages >= PAGES_BEFORE_PREFETCH and not self.is_over and await self._may_prefetch():
                    prefetch = asyncio.ensure_future(self._fetch())
                    prefetch.add_done_callback(_ignore_error)
                    for _ in range(LOOP_ITERATIONS_TO_SEND):  # The caller may not yield to the event loop.
                        await asyncio.sleep(0)
                yielded_s = now_s()
                yield entries
                consumed_pages += 1
                if now_s() - yielded_s > PREFETCH_AGE_S_MAX:
                    consumed_pages = 0
                    if prefetch is not None:
                        prefetch.cancel()
                        prefetch = None
        finally:
            if prefetch is not None:
                prefetch.cancel()

    async def _may_prefetch(self) -> bool:
        store = await self._open_store()
        timeout_s = store.timeout_s if self._options.timeout_s is None else self._options.timeout_s
        return getattr(store, "can_prefetch_pages", False) and timeout_s >= PREFETCH_TIMEOUT_S_MIN

    async def _fetch(self) -> ListPage:
        limit = self._page_keys if self._remaining is None else min(self._remaining, self._page_keys)
        store = await self._open_store()
        return await store.page(
            self._prefix, self._after, limit, self._options, with_values=self._values, listing=self._listing
        )

    def _advance(self, page: ListPage) -> tuple[Entry, ...]:
        if self._remaining is not None:
            self._remaining -= len(page.entries)
        self._after = page.next
        self._page_keys = LIST_LIMIT_MAX
        self.is_over = page.next is None or self._remaining == 0
        return page.entries


def _ignore_error(task: asyncio.Task[ListPage]) -> None:
    """Keep asyncio from logging the error of a page that the caller never asks for."""
    if not task.cancelled():
        task.exception()
