"""Remembers the keys of an export's first listing in a temporary file, so that memory does not grow with them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from tempfile import SpooledTemporaryFile

from kvstore.tools.errors import ToolFailed

MEMORY_BYTES_MAX = 1 << 20
"""The size up to which the keys stay in memory. A small export needs no temporary file."""
_LENGTH_BYTES = 4


class ListedKeys:
    """A queue of keys in ascending order. Call add() for all keys, then rewind(), and then take() in the same order."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(MEMORY_BYTES_MAX)  # noqa: SIM115 - close() closes it
        self._next: str | None = None
        self.total = 0
        """The number of keys that were added."""
        self.skipped = 0
        """The number of keys that take() has passed over."""

    def add(self, keys: Iterable[str]) -> None:
        """Append keys to the queue. Raises ToolFailed if the temporary file cannot be written."""
        encoded = [key.encode() for key in keys]
        with reporting_file_errors():
            self._file.write(b"".join(len(key).to_bytes(_LENGTH_BYTES) + key for key in encoded))
            self._file.flush()
        self.total += len(encoded)

    def rewind(self) -> None:
        """Go to the first key."""
        self._file.seek(0)
        self._read_next()

    def take(self, key: str) -> bool:
        """Skip all lower keys, and then remove `key` from the queue. Return False if it is not in the queue."""
        while self._next is not None and self._next < key:
            self.skipped += 1
            self._read_next()
        if self._next != key:
            return False
        self._read_next()
        return True

    def close(self) -> None:
        """Delete the temporary file."""
        with suppress(OSError):  # Closing repeats a write that has failed, and add() has already reported that.
            self._file.close()

    def _read_next(self) -> None:
        length = self._file.read(_LENGTH_BYTES)
        self._next = self._file.read(int.from_bytes(length)).decode() if length else None


@contextmanager
def reporting_file_errors() -> Iterator[None]:
    """Convert an error of a temporary file to ToolFailed."""
    try:
        yield
    except OSError as error:
        raise ToolFailed(
            f"Cannot write the list of keys to a temporary file: {error.strerror}. Set TMPDIR to another directory."
        ) from error
