"""Reads the keys with a prefix one page at a time, for the client's list() and pages() methods.

A long listing requests larger pages, and requests them ahead of time, so the nodes and the caller work in parallel.
"""

import asyncio
from collections.abc import AsyncGenerator

from kvstore.api.bodies.list_pages import LARGE_PAGE_FACTOR
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends import snapshots
from kvstore.backends.optional_members import optional_member
from kvstore.backends.store import CallOptions, ReceivedPage, StoreOpener
from kvstore.process.forks import this_process
from kvstore.scheduling import timers
from kvstore.scheduling.tasks import cancel_from_anywhere, ignore_error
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
LARGE_PAGE_VALUE_BYTES_MAX = 1_000
"""Large pages are requested only while all values are smaller than this, so that they fit a page's 4 MiB of values."""
LOOP_ITERATIONS_TO_SEND = 2
"""The number of event loop iterations after which a new task has written its request to an idle connection."""


class KeyPager:
    """A cursor over the keys with a prefix. It reads each page on demand, or a snapshot as a single page."""

    def __init__(
        self,
        open_store: StoreOpener,
        prefix: str,
        *,
        after: str | None,
        limit: int | None,
        options: CallOptions,
        snapshot: bool,
    ) -> None:
        self._open_store = open_store
        self._prefix = prefix
        self._after = after
        self._remaining = limit
        self._options = options
        self._snapshot = snapshot
        self._page_keys = FIRST_PAGE_KEYS
        self.is_over = limit == 0
        """True once the last page has been read."""

    async def next_page(self) -> tuple[Entry, ...]:
        """Read the next page, which may be empty. Do not call this method once `is_over` is True."""
        page = await self._fetch()
        entries = page.decode().entries
        self._advance(page)
        return entries

    async def read_ahead(self) -> AsyncGenerator[tuple[Entry, ...]]:
        """Yield the remaining pages. In a long listing, a cluster prepares the next page while the caller has this one.

        Close the generator to cancel the request for that page.
        """
        now_s = timers.clock_of(asyncio.get_running_loop())
        prefetch: asyncio.Task[ReceivedPage] | None = None
        process = this_process()
        consumed_pages = 0
        seconds_per_entry = 0.0
        try:
            while not self.is_over:
                page = await (prefetch or self._fetch())
                self._advance(page)
                prefetch = None
                if consumed_pages >= PAGES_BEFORE_PREFETCH and not self.is_over and await self._may_prefetch():
                    prefetch = asyncio.ensure_future(self._fetch(self._suits_large_page(page, seconds_per_entry)))
                    prefetch.add_done_callback(ignore_error)
                    for _ in range(LOOP_ITERATIONS_TO_SEND):  # The caller may not yield to the event loop.
                        await asyncio.sleep(0)
                yielded_s = now_s()
                yield page.decode().entries
                if not process.is_current():  # The prefetch runs only in the parent, so a child reads that page itself.
                    process, prefetch = this_process(), None
                consumed_s = now_s() - yielded_s
                consumed_pages += 1
                seconds_per_entry = consumed_s / max(page.entry_count, 1)
                if consumed_s > PREFETCH_AGE_S_MAX:
                    consumed_pages = 0
                    if prefetch is not None:
                        prefetch.cancel()
                        prefetch = None
        finally:
            if prefetch is not None and process.is_current():
                cancel_from_anywhere(prefetch)

    async def copy_snapshot_to(self, sink: snapshots.PageSink) -> None:
        """Pass the pages of a snapshot to `sink` instead of collecting them in memory. The cursor does not move."""
        await snapshots.scan(await self._open_store(), self._prefix, self._after, self._remaining, self._options, sink)

    async def _may_prefetch(self) -> bool:
        store = await self._open_store()
        timeout_s = store.timeout_s if self._options.timeout_s is None else self._options.timeout_s
        has_reader = optional_member(store, lambda full: full.page_reader) is not None
        return has_reader and timeout_s >= PREFETCH_TIMEOUT_S_MIN

    def _suits_large_page(self, previous: ReceivedPage, seconds_per_entry: float) -> bool:
        """Return True if the values are small, and the caller wants a whole large page and will consume it in time."""
        entries = LARGE_PAGE_FACTOR * self._page_keys
        return (
            (self._remaining is None or self._remaining >= entries)
            and previous.largest_value_bytes < LARGE_PAGE_VALUE_BYTES_MAX
            and entries * seconds_per_entry <= PREFETCH_AGE_S_MAX / 2
        )

    async def _fetch(self, is_large: bool = False) -> ReceivedPage:
        if self._snapshot:
            await self.copy_snapshot_to(whole := snapshots.MemorySink())
            return ReceivedPage.of(ListPage(tuple(whole.entries), None))
        limit = self._page_keys if self._remaining is None else min(self._remaining, self._page_keys)
        store = await self._open_store()
        if page_reader := optional_member(store, lambda full: full.page_reader):
            return await page_reader(self._options).page(self._prefix, self._after, limit, is_large)
        return ReceivedPage.of(await store.page(self._prefix, self._after, limit, self._options))

    def _advance(self, page: ReceivedPage) -> None:
        if self._remaining is not None:
            self._remaining -= page.entry_count
        self._after = page.next
        self._page_keys = LIST_LIMIT_MAX
        self.is_over = page.next is None or self._remaining == 0
