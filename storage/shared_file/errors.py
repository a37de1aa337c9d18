"""The errors that a shared file raises. The last two are defined in storage/engine.py.

StorageError
├── FileUnusable    foreign file, newer schema, network file system or rejected setting; nothing was changed
│   └── FileReplaced  the file was removed or replaced while it was open
├── FileBusy        another process has locked the file; nothing was read or written, and the call may be retried
├── EntryCorrupt    a row or a page is corrupt; nothing was written
├── FileFailed      an I/O error occurred; nothing was written
├── OutOfDiskSpace  the disk is full; the transaction was rolled back
└── CommitFailed    a commit failed partway; the write may or may not be on disk
"""

from kvstore.storage.engine import StorageError


class FileUnusable(StorageError):
    """The database file cannot be used, for example because it belongs to another program. Nothing was changed."""


class FileReplaced(FileUnusable):
    """The database file was removed or replaced while it was open."""


class FileBusy(StorageError):
    """Another process has locked the database file. Nothing was read or written, and the call may be retried."""


def busy_in_this_process() -> FileBusy:
    """Return the error for a call that did not get its turn among the calls of its own process."""
    return FileBusy("timeout: other calls in this process kept the file busy. Nothing was read or written")


class EntryCorrupt(StorageError):
    """The requested data in the database file is corrupt. Nothing was written."""


class FileFailed(StorageError):
    """The operating system reported an I/O error for the database file. Nothing was written."""
