"""A private copy of a shared file, from which a long read can see one moment without blocking the file's writers."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager

from kvstore.storage.shared_file.errors import EntryCorrupt, FileFailed
from kvstore.storage.shared_file.transaction import ReadTransaction
from kvstore.storage.sqlite.pragmas import connect


class PrivateCopy:
    """A copy in one of SQLite's temporary files, which has no name and so disappears even if the process is killed."""

    def __init__(self, file: ReadTransaction) -> None:
        """Copy all pages of the file. Raises FileFailed if the temporary file cannot be written."""
        file.last_version()  # The first read locks the file. The copy itself would wait for the lock without a limit.
        self._connection = connect("", check_same_thread=False)
        try:
            file.copy_pages(self._connection)
        except sqlite3.Error as error:
            self._connection.close()
            raise FileFailed(
                f"Cannot make a temporary copy of the file: {error}. Set TMPDIR to a directory with enough free space."
            ) from error

    @contextmanager
    def reading(self) -> Iterator[ReadTransaction]:
        """Yield the copy's contents, and delete the copy afterwards. Raises EntryCorrupt."""
        with closing(self._connection):
            try:
                yield ReadTransaction(self._connection)
            except sqlite3.Error as error:
                raise EntryCorrupt(f"Corrupt file: SQLite cannot read it: {error}.") from error
