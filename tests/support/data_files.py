"""Reads a node's data directory, to show that a refused start has not changed it."""

from pathlib import Path

from kvstore.storage.sqlite.data_directory import LOCK_NAME


def read_data_files(directory: Path) -> dict[str, bytes]:
    """Return the content of each file except the lock file, which holds a process id."""
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.name != LOCK_NAME}
