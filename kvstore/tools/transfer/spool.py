"""Keeps the pages of an export's listing in a temporary file, so that memory does not grow with them."""

import pickle
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from tempfile import SpooledTemporaryFile

from kvstore.tools.errors import ToolFailed

MEMORY_BYTES_MAX = 1 << 20
"""The size up to which the pages stay in memory. A small export needs no temporary file."""


class Spool[T]:
    """A sequence of pages. Append all of them first, and then iterate over them any number of times."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(MEMORY_BYTES_MAX)  # noqa: SIM115 - close() closes it
        self._page_count = 0

    def append(self, page: list[T]) -> None:
        """Add a page. Raises ToolFailed if the temporary file cannot be written."""
        try:
            self._file.write(pickle.dumps(page))
            self._file.flush()
        except OSError as error:
            raise ToolFailed(
                f"Cannot write the keys to a temporary file: {error.strerror}. Set TMPDIR to another directory."
            ) from error
        self._page_count += 1

    def clear(self) -> None:
        self._file.seek(0)
        self._page_count = 0

    def __iter__(self) -> Iterator[list[T]]:
        self._file.seek(0)
        return (pickle.load(self._file) for _ in range(self._page_count))

    def close(self) -> None:
        """Delete the temporary file."""
        with suppress(OSError):  # Closing repeats a write that has failed, and append() has already reported that.
            self._file.close()


class ListedKeys(Spool[str]):
    """A queue of keys in ascending order. Append all pages, then call rewind(), and then take() in the same order."""

    def rewind(self) -> None:
        self._keys = chain.from_iterable(self)
        self._next = next(self._keys, None)
        self.skipped = 0
        """The number of keys that take() has passed over."""

    def take(self, key: str) -> bool:
        """Skip all lower keys, and then remove `key` from the queue. Return False if it is not in the queue."""
        while self._next is not None and self._next < key:
            self.skipped += 1
            self._next = next(self._keys, None)
        if is_listed := self._next == key:
            self._next = next(self._keys, None)
        return is_listed
