"""The permissions of files with users' data: a new file is closed to other accounts, and an existing one is unchanged.

Any function can raise OSError.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path

PRIVATE_FILE = 0o600
PRIVATE_DIRECTORY = 0o700


def private_opener(path: str | os.PathLike[str], flags: int) -> int:
    """An `opener` for open() that creates a missing file for its owner alone."""
    return os.open(path, flags, PRIVATE_FILE)


def make_private_directory(path: Path) -> None:
    """Create a directory and its parents for their owner alone, unless they exist."""
    for directory in reversed([each for each in (path, *path.parents) if not each.is_dir()]):
        directory.mkdir(PRIVATE_DIRECTORY, exist_ok=True)


def copy_permissions(model: os.stat_result, descriptor: int) -> None:
    """Give an open file the mode of another, and its owner and group as far as this process may.

    If the file stays in another group, that group gets no more than all other accounts.
    """
    if not hasattr(os, "fchmod"):  # Windows has no such permissions.
        return
    mode = model.st_mode & 0o777
    status = os.fstat(descriptor)
    if status.st_gid != model.st_gid:
        try:
            os.fchown(descriptor, -1, model.st_gid)
        except OSError:
            mode &= ~stat.S_IRWXG | (mode & stat.S_IRWXO) << 3
    if stat.S_IMODE(status.st_mode) != mode:
        os.fchmod(descriptor, mode)
    if status.st_uid != model.st_uid:
        with suppress(OSError):
            os.fchown(descriptor, model.st_uid, -1)


def keep_permissions(replaced: str | Path, descriptor: int, dir_fd: int | None = None) -> None:
    """Give an open file the permissions of the regular file that it will replace, if there is one."""
    with suppress(FileNotFoundError):
        model = os.stat(replaced, dir_fd=dir_fd, follow_symlinks=False)
        if stat.S_ISREG(model.st_mode):
            copy_permissions(model, descriptor)
