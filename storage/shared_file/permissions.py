"""Creates a local file for its owner alone, and gives its journal the same permissions as the file."""

import os
import sqlite3
from pathlib import Path
from urllib.parse import quote

from kvstore.process.interruptions import raise_if_interruption
from kvstore.storage.file_modes import PRIVATE_FILE, copy_permissions
from kvstore.storage.new_files import temporary_file
from kvstore.storage.shared_file.errors import FileUnusable


def create_if_missing(path: str) -> None:
    """Create an empty database. Raises FileUnusable or sqlite3.Error.

    SQLite creates it, because closing our own descriptor would release the locks that another thread has taken since.
    It takes the mode from another file: see `modeof` in https://sqlite.org/uri.html.
    """
    if os.path.exists(path):
        return
    try:
        with temporary_file(Path(os.path.realpath(path)), PRIVATE_FILE) as model:
            sqlite3.connect(f"{Path(path).as_uri()}?modeof={quote(os.fsencode(model.name))}", uri=True).close()
    except OSError as error:
        raise_if_interruption(error)
        raise FileUnusable(f"Cannot create {path}: {error.strerror}. Nothing was changed.") from error


def align_journal(path: str) -> None:
    """Apply a chmod or chgrp of the file to its journal, which holds values too, if this process owns the journal.

    SQLite copies the mode only when it creates the journal, which then stays.
    """
    if not hasattr(os, "O_NOFOLLOW"):  # On Windows, both files inherit the permissions of their directory.
        return
    try:
        journal = os.open(f"{os.path.realpath(path)}-journal", os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            copy_permissions(os.stat(path), journal)
        finally:
            os.close(journal)
    except OSError as error:
        raise_if_interruption(error)
