"""Converts the bounds, the cursors and the pages of a listing in a namespace."""

from msgspec.structs import replace

from kvstore.backends.arguments import to_list_options
from kvstore.backends.namespace.names import Names
from kvstore.backends.store import PLAIN_LISTING, CallOptions, PrefetchingStore, ReceivedPage
from kvstore.values import ListPage

LOWEST_KEY = "\x01"


class Listing:
    """The arguments with which the backend reads one page. They skip the key that equals the namespace's prefix."""

    def __init__(self, names: Names, prefix: str, after: str | None, options: CallOptions) -> None:
        self._names = names
        listing = options.listing
        self.prefix = names.prefix + prefix
        self.after = names.prefix + after if after else None
        if not (prefix or after or listing.reverse):
            self.after = names.prefix
        self.options = names.full_options(options)
        if listing != PLAIN_LISTING:
            start = names.prefix + (listing.start or LOWEST_KEY)
            end = listing.end and names.prefix + listing.end
            full = to_list_options(start, end, listing.reverse, listing.delimiter or None)
            self.options = replace(self.options, listing=full)

    def relative_cursor(self, cursor: str | None) -> str | None:
        if cursor is None or (self.options.listing.reverse and not self._names.contains(cursor)):
            return None
        return self._names.relative(cursor)

    def relative_page(self, page: ListPage) -> ListPage:
        length = len(self._names.prefix)
        entries = tuple([replace(entry, key=entry.key[length:]) for entry in page.entries])
        return ListPage(entries, self.relative_cursor(page.next), page.receipt)


class NamespacedPageReader:
    def __init__(self, store: PrefetchingStore, names: Names, options: CallOptions) -> None:
        self._store = store
        self._names = names
        self._options = options

    async def page(self, prefix: str, after: str | None, limit: int, is_large: bool) -> ReceivedPage:
        full = Listing(self._names, prefix, after, self._options)
        page = await self._store.page_reader(full.options).page(full.prefix, full.after, limit, is_large)
        return replace(page, next=full.relative_cursor(page.next), decode=lambda: full.relative_page(page.decode()))
