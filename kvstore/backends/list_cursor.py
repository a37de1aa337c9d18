"""Tracks the position of a listing in the key space, for the backends that list keys in the client's own process."""

from kvstore.backends.local_ops import validate_page_bounds
from kvstore.backends.store import PLAIN_LISTING, ListOptions
from kvstore.storage.keyspace import common_prefix, end_of_prefix
from kvstore.storage.ranges import END_OF_KEYS


def end_of_subtree(prefix: bytes) -> bytes:
    """Return the exclusive upper bound of the keys that start with `prefix`."""
    return end_of_prefix(prefix) or END_OF_KEYS


class ListCursor:
    """The range of keys that one page of a listing has not visited yet. It shrinks in the direction of the listing."""

    def __init__(self, prefix: str, after: str | None, listing: ListOptions = PLAIN_LISTING) -> None:
        """Start at the beginning of the listing, or after the key `after`. Raise BadRequest for an invalid argument."""
        self._prefix, encoded_after = validate_page_bounds(prefix, after)
        self.delimiter = listing.delimiter.encode()
        self.is_reverse = listing.reverse
        self.first = max(self._prefix, listing.start.encode(), b"\x01")
        """The inclusive lower bound of the remaining keys."""
        self.end = min(end_of_subtree(self._prefix), listing.end.encode() or END_OF_KEYS)
        """The exclusive upper bound of the remaining keys."""
        self.after: bytes | None = None
        """The `after` argument that continues the listing from here, or None if the page has made no progress yet."""
        if encoded_after is not None:
            self.pass_item(encoded_after)
            self.after = None

    @property
    def is_done(self) -> bool:
        """True if the remaining range is empty."""
        return self.first >= self.end

    @property
    def next(self) -> str | None:
        """The `next` field of a page that ends here."""
        return None if self.is_done or self.after is None else self.after.decode()

    def common_prefix(self, key: bytes) -> bytes | None:
        """Return the common prefix that stands for a key in a listing with a delimiter, or None if there is none."""
        return common_prefix(key, self._prefix, self.delimiter)

    def pass_item(self, item: bytes) -> None:
        """Move past a listed key, or past a listed common prefix and all keys below it."""
        is_subtree = self.common_prefix(item) == item
        self.pass_range(item, end_of_subtree(item) if is_subtree else item + b"\0")
        self.after = item

    def pass_expired(self, key: bytes) -> None:
        """Move past a key that is not listed because it has expired."""
        self.pass_range(key, key + b"\0")
        if self.common_prefix(key) != key:  # As `after`, a common prefix would also skip the live keys below it.
            self.after = key

    def pass_range(self, first: bytes, end: bytes) -> None:
        """Move past the keys from `first` (inclusive) to `end` (exclusive)."""
        if self.is_reverse:
            self.end = min(self.end, first)
        else:
            self.first = max(self.first, end)
