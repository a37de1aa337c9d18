"""Adds up one page of a store's usage from the sizes of its rows. A node, a local file and an engine all use this.

The scan goes through the stored keys in byte order, so its cursor is a key. Histories are measured together with the
application keys that they belong to, which lets a client finish each folder before the next one begins.
"""

from base64 import b64decode, urlsafe_b64encode
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple

from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.model import usage
from kvstore.cluster.model.history import HISTORY_PREFIX, value_prefix_of
from kvstore.cluster.model.usage import Amount, Folder, KeyLayout, UsagePage, UsageQuery
from kvstore.storage.keyspace import end_of_prefix
from kvstore.storage.ranges import END_OF_KEYS, KeyRange
from kvstore.storage.row_sizes import RowSize, SizeBlock

BLOCK_ROWS = 2_000
"""The rows that are read and added up in one step, which occupies the event loop for a few milliseconds."""
BLOCK_HISTORIES = 256
"""The most histories in one step. Each needs two parameters of a query, and older SQLite allows 999."""
PAGE_FOLDERS = 2_000
"""A page ends with the step in which it reaches this many folders."""
PAGE_S = 0.5
"""A page ends after this long, so that progress is shown often."""

ReadSizes = Callable[[Sequence[KeyRange], int], Awaitable[SizeBlock]]
"""Returns about the given number of rows from some ascending ranges."""


class UsageScope(NamedTuple):
    """The names whose data is measured."""

    keys: Sequence[KeyRange]
    locks: Sequence[KeyRange]
    votes: Sequence[KeyRange]
    has_internal: bool
    """True to include the internal data that belongs to no name."""

    @classmethod
    def of(cls, prefix: bytes) -> UsageScope:
        names = [names_under(prefix)]
        return cls(names, names, names, has_internal=not prefix)


def names_under(prefix: bytes) -> KeyRange:
    return KeyRange(prefix, end_of_prefix(prefix) or END_OF_KEYS)


def _stored_under(prefix: bytes, names: KeyRange) -> KeyRange:
    return KeyRange(prefix + names.start, prefix + names.end)


def _without(ranges: Sequence[KeyRange], prefixes: Iterable[bytes]) -> Sequence[KeyRange]:
    for gap in map(names_under, prefixes):
        ranges = [part for keys in ranges for part in (keys.before(gap.start), keys.within(gap.end, keys.end))]
    return ranges


def _decode_cursor(cursor: str) -> bytes:
    try:
        return b64decode(cursor, altchars=b"-_", validate=True)
    except ValueError:
        raise invalid_parameter("cursor", "it is not the `next` field of a previous page") from None


class UsageScan:
    """Builds one page. It reads nothing outside its scope, so no sum and no cursor reveals another name."""

    def __init__(self, query: UsageQuery, scope: UsageScope, layout: KeyLayout, read: ReadSizes, now_ms: int) -> None:
        self._query = query
        self._scope = scope
        self._layout = layout
        self._read = read
        self._now_ms = now_ms
        self._prefix_length = len(query.prefix.encode())
        self._delimiter = query.delimiter.encode()
        self._depth = query.depth if query.delimiter else 0
        is_measured = {usage.LOCKS: scope.locks, usage.VOTES: scope.votes, usage.INTERNAL: scope.has_internal}
        self._kinds = {kind: Amount() for kind in usage.KINDS if is_measured.get(kind, True)}
        self._folders: dict[bytes, Folder] = {}
        self._outside_folders = Folder(query.prefix)
        self._histories_max = BLOCK_HISTORIES

    async def page(self, now_s: Callable[[], float], timeout_s: float) -> UsagePage:
        """Run at least one step, and more during the first quarter of the timeout."""
        end_s = now_s() + min(PAGE_S, timeout_s / 4)
        ranges = self._remaining_ranges()
        while ranges:
            keys = ranges.pop(0)
            step = self._add_internal if keys.start.startswith(self._layout.internal) else self._add_keys
            if (reached := await step(keys)) < keys.end:
                ranges.insert(0, KeyRange(reached, keys.end))
            if now_s() >= end_s or len(self._folders) >= PAGE_FOLDERS:
                break
        folders = [self._folders[name] for name in sorted(self._folders)]
        cursor = urlsafe_b64encode(ranges[0].start).decode() if ranges else None
        return UsagePage(self._kinds, folders, self._outside_folders, next=cursor)

    def _remaining_ranges(self) -> list[KeyRange]:
        scope, layout = self._scope, self._layout
        internal = [names_under(layout.internal)] if scope.has_internal else []
        ranges = [
            *_without(scope.keys, [layout.internal]),
            *(_stored_under(layout.locks, names) for names in scope.locks),
            *(_stored_under(layout.votes, names) for names in scope.votes),
            *_without(internal, [layout.locks, layout.votes, *layout.history]),
        ]
        start = _decode_cursor(self._query.cursor) or b"\0"  # No key is empty.
        remaining = (keys.within(start, keys.end) for keys in ranges)
        return sorted((keys for keys in remaining if not keys.is_empty), key=lambda keys: keys.start)

    async def _add_internal(self, keys: KeyRange) -> bytes:
        """Add the first internal keys of a range, and return the key at which to continue."""
        block = await self._read([keys], BLOCK_ROWS)
        usage.add_rows(self._kinds, block.rows, self._layout, self._now_ms)
        return block.next or keys.end

    async def _add_keys(self, keys: KeyRange) -> bytes:
        """Add the first application keys of a range with their histories, and return the key at which to continue."""
        block = await self._read([keys], BLOCK_ROWS // max(self._depth, 1))
        end = block.next or keys.end
        if self._layout.history:
            end = await self._add_histories(keys.before(end))
        for row in block.rows:
            if row[0] < end:
                self._add_row(row[0], row)
        return end

    async def _add_histories(self, keys: KeyRange) -> bytes:
        """Add the histories of the first keys of a range, and return the key at which to continue."""
        block = await self._read([_stored_under(HISTORY_PREFIX, keys)], self._histories_max)
        heads = sorted(block.rows)
        count = min(len(heads), self._histories_max)
        while count and not await self._add_whole_histories(heads[:count]):
            count = self._histories_max = max(1, count // 4)
        following = heads[count][0] if count < len(heads) else block.next
        return keys.end if following is None else following.removeprefix(HISTORY_PREFIX)

    async def _add_whole_histories(self, heads: Sequence[RowSize]) -> bool:
        """Add these heads with their pages and values. Return False instead if several have too many for one step."""
        owners = {value_prefix_of(key): key.removeprefix(HISTORY_PREFIX) for key, _, _ in heads}
        ranges = [names_under(prefix) for prefix in sorted(owners)]
        prefix_length = len(ranges[0].start)
        while ranges:
            block = await self._read(ranges, BLOCK_ROWS)
            if block.next is not None and len(ranges) > 1:
                return False
            for row in block.rows:
                self._add_row(owners[row[0][:prefix_length]], row)
            ranges = [] if block.next is None else [KeyRange(block.next, ranges[0].end)]
        for row in heads:
            self._add_row(row[0].removeprefix(HISTORY_PREFIX), row)
        return True

    def _add_row(self, owner: bytes, row: RowSize) -> None:
        """Add a row to its kind, and to each folder of the application key that it belongs to."""
        kind, size = self._layout.classify(row, self._now_ms)
        self._kinds[kind].add(1, size)
        end = self._prefix_length
        for _ in range(self._depth):
            if (found := owner.find(self._delimiter, end)) < 0:
                break
            end = found + len(self._delimiter)
            if (folder := self._folders.get(name := owner[:end])) is None:
                folder = self._folders[name] = Folder(name.decode(errors="backslashreplace"))
            folder.add_row(kind, size)
        if end == self._prefix_length:
            self._outside_folders.add_row(kind, size)
