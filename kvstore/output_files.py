"""Writes the files that commands produce, so that they survive a power failure once the command has succeeded.

Any function can raise OSError. An output may go where a database may not, so it is no error if a pipe, a device or a
file system has no way to sync.
"""

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import IO, Any

from kvstore.storage.file_modes import PRIVATE_FILE, keep_permissions, private_opener
from kvstore.storage.fsync import sync_directory
from kvstore.storage.new_files import if_supported, temporary_file, temporary_prefix

SINGLE_SYNCS_MAX = 200
"""A tree with more entries is synced with one syncfs(), which is faster but also waits for other programs' writes."""


class NotSynced(OSError):
    """An output is complete and has its final name, but may not be on disk."""

    def __str__(self) -> str:
        return (
            f"Cannot sync {self.filename} to disk: {self.strerror}. It was written, but may be lost in a power "
            "failure. Check the disk"
        )


@contextmanager
def replacing(path: Path, mode: int | None = None) -> Iterator[IO[bytes]]:
    """Yield a temporary file that replaces `path` once it is complete and on disk.

    Without `mode`, an existing file keeps its permissions, and a new one is private. After any error but NotSynced,
    the file is unchanged.
    """
    path = path.resolve()  # This preserves a symbolic link.
    with temporary_file(path, mode or PRIVATE_FILE) as file:
        if mode is None:
            keep_permissions(path, file.fileno())
        yield file
        sync_content(file)
        file.close()  # Windows cannot rename an open file.
        Path(file.name).replace(path)
    sync_name(path)


def remove_leftovers(path: Path) -> None:
    """Remove the temporary files of processes that were killed in replacing(). Nobody else may be replacing `path`."""
    path = path.resolve()
    for leftover in path.parent.glob(f"{temporary_prefix(path)}*"):
        with suppress(OSError):
            leftover.unlink()


def replace_together(*files: tuple[Path, bytes, int]) -> None:
    """Replace files that must match, each given as path, content and mode. None is replaced until all are on disk.

    A symbolic link is replaced instead of followed.
    """
    with ExitStack() as stack:
        temporaries = {}
        for path, content, mode in files:
            with stack.enter_context(temporary_file(path, mode)) as file:
                file.write(content)
                sync_content(file)
            temporaries[path] = Path(file.name)
        for path, temporary in temporaries.items():
            temporary.replace(path)
    for path in temporaries:
        sync_name(path)


def write_in_place(path: Path, content: bytes, *, is_private: bool = True) -> None:
    """Write to a path that may also be a pipe or a device. An existing file keeps its permissions."""
    with open(path, "wb", opener=private_opener if is_private else None) as file:
        file.write(content)
        sync_file(file, path)


def sync_file(file: IO[Any], path: Path) -> None:
    """Sync the content and the name of an open file. Raises NotSynced if the content could at least be written."""
    file.flush()
    with _syncing(path):
        sync_content(file)
        if os.path.isfile(os.path.realpath(path)):
            sync_name(path)


def sync_content(file: IO[Any]) -> None:
    """Flush and sync an open file, but not its directory entry."""
    file.flush()
    mode = os.fstat(file.fileno()).st_mode
    if stat.S_ISREG(mode) or stat.S_ISBLK(mode):
        with if_supported():
            os.fsync(file.fileno())


def sync_name(path: Path) -> None:
    """Make the creation, renaming or removal of `path` durable. Raises NotSynced.

    This syncs all directories above it on its file system, because any of them may be new. A directory that the user
    may not read cannot be synced.
    """
    with _syncing(path):
        for directory in path.resolve().parents:
            with suppress(PermissionError), if_supported():
                sync_directory(directory)
            if os.path.ismount(directory):
                break


def sync_tree(root: Path, descriptor: int | None = None) -> None:
    """Sync a directory, its name and everything in it. Raises NotSynced.

    A `descriptor` of the directory speeds this up for many files. It must have been opened before they were written,
    because syncfs() reports only the write errors since then.
    """
    with _syncing(root):
        is_large = any(islice(_walk(root), SINGLE_SYNCS_MAX, None))
        if not (is_large and descriptor is not None and _sync_file_system(descriptor)):
            for path in _walk(root):
                # The directory may also hold the files of other users and programs.
                with suppress(PermissionError, FileNotFoundError), if_supported():
                    if path.is_dir():
                        sync_directory(path)
                    else:
                        with path.open("r+b" if sys.platform == "win32" else "rb") as file:
                            sync_content(file)
    sync_name(root)


def _walk(root: Path) -> Iterator[Path]:
    """Yield the directories and regular files of a tree, without following symbolic links."""
    pending = [root]
    while pending:
        directory = pending.pop()
        with suppress(PermissionError, FileNotFoundError), os.scandir(directory) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    pending.append(Path(entry))
                elif entry.is_file(follow_symlinks=False):
                    yield Path(entry)
        yield directory


def _sync_file_system(descriptor: int) -> bool:
    """Call syncfs(), or return False if this platform lacks it."""
    with suppress(ImportError, AttributeError, PermissionError), if_supported():
        import ctypes  # noqa: PLC0415 - most commands do not need it

        if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        return True
    return False


@contextmanager
def _syncing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise NotSynced(error.errno, error.strerror, str(path)) from error
