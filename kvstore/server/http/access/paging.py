"""Builds one page of a listing from only those key ranges that the caller's access token may see."""

from collections.abc import Awaitable, Callable, Sequence

from kvstore.server.auth.permissions import NameRange

type Page[T] = tuple[list[tuple[bytes, T]], bytes | None]
"""One page of a listing: sorted (name, item) pairs, and the name after which the next page begins, if there is one."""


async def fetch_permitted_page[T](
    spans: Sequence[NameRange], after: bytes, limit: int, fetch: Callable[[bytes, int], Awaitable[Page[T]]]
) -> Page[T]:
    """Return up to `limit` items that sort after `after` and lie in the permitted key ranges `spans`.

    `fetch(prefix, limit)` must return a page of the items that have the prefix and sort after `after`. Only the
    permitted ranges are scanned, so the cursor for the next page never reveals a name that the caller may not see.
    """
    items: list[tuple[bytes, T]] = []
    remaining = [span for span in spans if after < span.start or span.contains(NameRange(after, is_single=True))]
    for span in remaining or spans[-1:]:
        if len(items) == limit:
            return items, items[-1][0]
        fetched, next_after = await fetch(span.start, 1 if span.is_single else limit - len(items))
        items += [item for item in fetched if not span.is_single or item[0] == span.start]
        if next_after is not None and not span.is_single:
            return items, next_after
    return items, None
