"""Examines a database that seemed corrupt once more, before a starting node gives it up."""

from pathlib import Path

from kvstore.storage.sqlite.checking.files import is_well_formed
from kvstore.storage.sqlite.data_directory import CORRUPT_MARKER, DataDirectory


def rule_out_read_errors(path: Path) -> None:
    """Read the whole database, and withdraw a mark of corruption if the database turns out to be well-formed.

    Raises DiskReadFailed, DataDirectoryLocked, DataDirectoryUnusable or OSError.
    """
    directory = DataDirectory(path)
    directory.acquire()
    try:
        directory.watch_files()
        directory.open_files.verify_readable()
        if directory.corruption_reason is not None and is_well_formed(path):
            directory.clear_marker(CORRUPT_MARKER)
    finally:
        directory.release()
