"""The methods that list, count and delete the keys with a prefix.

The synchronous client shows these docstrings too, so they must not assume `await`.
"""

import logging
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Literal, Unpack, overload

from msgspec.structs import replace

from kvstore.backends import prefixes, snapshots
from kvstore.backends.arguments import to_limit, to_list_options, to_prefix, to_text
from kvstore.client.methods.base import ClientBase
from kvstore.client.methods.listing import KeyPager
from kvstore.client.methods.overloads import ListingOptions
from kvstore.errors import BadRequest
from kvstore.values import Consistency, Count, Duration, Entry, EntryWithValue, LowerBound

log = logging.getLogger("kvstore.client")


class AsyncListings(ClientBase):
    """The methods of clients and sessions that read a range of keys page by page."""

    def pages(
        self,
        prefix: str = "",
        *,
        values: bool = False,
        after: str | None = None,
        limit: int | None = None,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        delimiter: str | None = None,
        snapshot: bool = False,
        consistency: Consistency | None = None,
        r: Count | None = None,
        timeout: Duration | None = None,
    ) -> KeyPager:
        """Create a cursor that reads the keys with a prefix one page at a time.

        Most programs use `list()` instead of `pages()`.

        Args:
            prefix: List only the keys that start with this text. By default all keys are listed.
            values: If True, fetch the values too. Otherwise `Entry.value` is None.
            after: Continue after this key or common prefix, in the order of the listing, for example to resume an
                earlier listing.
            limit: The maximum number of entries to list. By default there is no limit.
            start: List only this key and higher keys, also if `reverse` is True.
            end: List only the keys below this key, also if `reverse` is True.
            reverse: If True, list the keys in descending order.
            delimiter: List one level of a hierarchy. The keys that contain this text after `prefix` are replaced by one
                entry per common prefix, which ends with the delimiter and has `Entry.is_prefix` set.
            snapshot: If True, list the keys as they were at one moment, as in `list()`. The whole listing then arrives
                as one page.
            consistency: The consistency level: "strong", "weak" or "eventual". The default is the client's level.
            r: How many replicas must respond: a number, "one", "local" (a majority at the node's site), "quorum" or
                "all". The default is a majority at the strong level, and one at the others.
            timeout: The time limit in seconds for each page of keys. The default is the client's timeout.

        Returns:
            A cursor over the pages of the listing. Await its `next_page()` to get each page as a tuple of entries,
            until its `is_over` is True. A page may be empty even though more pages follow.
        """
        if snapshot:
            snapshots.require_strong(consistency)
        prefix = to_prefix("prefix", prefix)
        after = to_prefix("after", after) or None
        limit = to_limit(limit)
        options = self._call_options(consistency, timeout, r=r)
        options = replace(options, listing=to_list_options(start, end, reverse, delimiter), with_values=values)
        return KeyPager(self._open_store, prefix, after=after, limit=limit, options=options, snapshot=snapshot)

    @overload
    def list(
        self, prefix: str = "", *, values: Literal[True], delimiter: None = None, **options: Unpack[ListingOptions]
    ) -> AsyncIterator[EntryWithValue]: ...
    @overload
    def list(
        self, prefix: str = "", *, values: bool = False, delimiter: str | None = None, **options: Unpack[ListingOptions]
    ) -> AsyncIterator[Entry]: ...
    async def list(
        self,
        prefix: str = "",
        *,
        values: bool = False,
        after: str | None = None,
        limit: int | None = None,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        delimiter: str | None = None,
        snapshot: bool = False,
        consistency: Consistency | None = None,
        r: Count | None = None,
        timeout: Duration | None = None,
    ) -> AsyncIterator[Entry]:
        """Iterate over the keys that start with a prefix, in byte order.

        By default the keys are fetched one page at a time during the iteration, so the listing may show only a part of
        a concurrent transaction. Pass `snapshot=True` to see one moment.

        Args:
            prefix: List only the keys that start with this text. By default all keys are listed.
            values: If True, fetch the values too. Otherwise `Entry.value` is None.
            after: Continue after this key or common prefix, in the order of the listing, for example to resume an
                earlier listing.
            limit: The maximum number of entries to list. By default there is no limit.
            start: List only this key and higher keys, also if `reverse` is True.
            end: List only the keys below this key, also if `reverse` is True.
            reverse: If True, list the keys in descending order.
            delimiter: List one level of a hierarchy. The keys that contain this text after `prefix` are replaced by one
                entry per common prefix, which ends with the delimiter and has `Entry.is_prefix` set.
            snapshot: If True, list the keys as they were at one moment during the call. The listing shows every
                transaction completely or not at all, and every strong write that finished before the call. It is
                strong whatever the client's default level. The client reads all entries before it yields the first,
                and holds up to 256 MiB of them in memory.
            consistency: The consistency level: "strong", "weak" or "eventual". The default is the client's level.
            r: How many replicas must respond: a number, "one", "local" (a majority at the node's site), "quorum" or
                "all". The default is a majority at the strong level, and one at the others.
            timeout: The time limit in seconds for each page of keys. The default is the client's timeout.

        Yields:
            One `Entry` per key, or per common prefix.

        Raises:
            TooLarge: The range is too large for a snapshot.
            NeedsStrong: `snapshot` is True, and `consistency` is "weak" or "eventual".
            Unsupported: `snapshot` is True, and the store lacks snapshot listings.
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        pager = self.pages(
            prefix,
            values=values,
            after=after,
            limit=limit,
            start=start,
            end=end,
            reverse=reverse,
            delimiter=delimiter,
            snapshot=snapshot,
            consistency=consistency,
            r=r,
            timeout=timeout,
        )
        async with aclosing(pager.read_ahead()) as pages:
            async for page in pages:
                for entry in page:
                    yield entry

    async def count(
        self,
        prefix: str = "",
        *,
        snapshot: bool = False,
        progress: prefixes.Progress | None = None,
        consistency: Consistency | None = None,
        r: Count | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Count the keys that start with a prefix.

        Args:
            prefix: Count only the keys that start with this text. By default all keys are counted.
            snapshot: If True, count the keys that existed at one moment, as in `list()`. By default the keys are
                counted page by page, so a key that moves meanwhile may be counted twice or not at all.
            progress: A function that is called after each page of keys with the number of keys counted so far. It must
                not block or call the client.
            consistency: The consistency level: "strong", "weak" or "eventual". The default is the client's level.
            r: How many replicas must respond: a number, "one", "local" (a majority at the node's site), "quorum" or
                "all". The default is a majority at the strong level, and one at the others.
            timeout: The time limit in seconds for each page of keys. The default is the client's timeout.

        Returns:
            The number of keys.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        prefix = to_text("prefix", prefix)
        options = self._call_options(consistency, timeout, r=r)
        if snapshot:
            snapshots.require_strong(consistency)
        return await prefixes.count(await self._open_store(), prefix, options, progress, snapshot=snapshot)


class AsyncPrefixes(AsyncListings):
    """Adds the prefix delete, which a session lacks because it cannot record all the deleted keys."""

    async def delete_prefix(
        self,
        prefix: str,
        *,
        all: bool = False,
        progress: prefixes.Progress | None = None,
        consistency: Consistency | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Delete all keys that start with a prefix. The keys are deleted page by page, so the call is not atomic.

        The call goes on after a timeout or an outage, and gives up when it has deleted nothing for four more timeouts.

        Args:
            prefix: Delete the keys that start with this text.
            all: Must be True if `prefix` is empty, to confirm that every key should be deleted.
            progress: A function that is called after each page with the number of keys deleted so far. It must not
                block or call the client.
            consistency: The consistency level: "strong", "weak" or "eventual". The default is the client's level.
            w: How many replicas must have the write on disk: a number, "one", "quorum" or "all". The default is a
                majority at the strong level, and one at the others.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds for each page of keys. The default is the client's timeout.

        Returns:
            The number of deleted keys. It is a `LowerBound` if a request failed halfway, and a warning is then logged.

        Raises:
            BadRequest: `prefix` is empty, and `all` is not True.
            NotApplied: The request was rejected or the store was unavailable, and no key was deleted.
            OutcomeUnknown: Some keys may have been deleted, and others may remain. Repeat the call with the error's
                `idempotency_key`. If that is None, use a new key or no key.
        """
        prefix = to_text("prefix", prefix)
        options = self._call_options(consistency, timeout, idempotency_key, w=w)
        if not prefix and not all:
            detail = "Invalid prefix: the prefix is empty. Nothing was deleted. To delete every key, pass all=True."
            raise BadRequest(detail, code="bad-parameter", parameter="prefix")
        deleted = await prefixes.delete(await self._open_store(), prefix, options, progress)
        if isinstance(deleted, LowerBound):
            log.warning("The prefix is deleted, but the count of %d is a lower bound: a request failed.", deleted)
        return deleted
