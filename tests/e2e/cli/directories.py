"""Read directory trees, so that tests can compare them."""

from pathlib import Path


def contents(directory: Path) -> dict[str, bytes]:
    """Return the content of every file below the directory, including hidden files, by relative path."""
    files = (path for path in directory.rglob("*") if path.is_file())
    return {path.relative_to(directory).as_posix(): path.read_bytes() for path in files}
