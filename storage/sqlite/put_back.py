"""Makes a database that a node has set aside its current one again."""

import os
import re
import shutil
from pathlib import Path

from kvstore.storage.engine import DataDirectoryCorrupt, DataDirectoryUnusable
from kvstore.storage.fsync import sync_directory
from kvstore.storage.sqlite.checking.inspection import Inspection, OnProgress
from kvstore.storage.sqlite.data_directory import (
    COMMIT_COUNT_NAME,
    DATABASE_NAME,
    LOG_IN_DOUBT_MARKER,
    LOG_INDEX_NAME,
    LOG_NAME,
    LOG_TRUNCATED_MARKER,
    STATE_FILE_NAMES,
    DataDirectory,
)

_STAGING_NAME = "put-back.tmp"
"""The directory in which the copy is checked. If the process is killed, the next attempt removes it."""


def put_back(path: Path, number: int | None, on_progress: OnProgress) -> tuple[Path, Path | None]:
    """Replace a stopped node's database with a copy of a sound one that it has set aside. Nothing is deleted.

    Return the path of that database, and the new path of the replaced one if there was any. Raises DataDirectoryCorrupt
    if the database is not sound, and otherwise StorageError or OSError.
    """
    suffix = f".damaged-{_choose_number(path, number)}"
    directory = DataDirectory(path)
    staging = path / _STAGING_NAME
    directory.acquire()
    try:
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir(0o700)
        _copy_files(path, suffix, staging, (DATABASE_NAME, LOG_NAME, LOG_INDEX_NAME, COMMIT_COUNT_NAME))
        inspection = Inspection(staging, on_progress)
        with inspection.run():
            if inspection.findings:
                raise DataDirectoryCorrupt(
                    f"Corrupt database: {DATABASE_NAME}{suffix} is not sound: {inspection.findings[0].description}. "
                    "Nothing was changed. Let the node recover from the other replicas, or restore a backup."
                )
        _copy_files(path, suffix, staging, (LOG_TRUNCATED_MARKER, LOG_IN_DOUBT_MARKER))
        replaced = directory.rename_state_files() if any((path / name).exists() for name in STATE_FILE_NAMES) else None
        for name in reversed(STATE_FILE_NAMES):  # The database comes last, so that a crash never leaves it alone.
            if (staging / name).exists():
                (staging / name).rename(path / name)
                sync_directory(path)
        return path / f"{DATABASE_NAME}{suffix}", replaced
    finally:
        shutil.rmtree(staging, ignore_errors=True)
        directory.release()


def _choose_number(path: Path, number: int | None) -> int:
    matches = (re.fullmatch(rf"{re.escape(DATABASE_NAME)}\.damaged-(\d+)", file.name) for file in path.iterdir())
    numbers = sorted(int(match[1]) for match in matches if match)
    if not numbers:
        raise DataDirectoryUnusable(
            f"No database was set aside: {path} has no file {DATABASE_NAME}.damaged-N. Nothing was changed. Pass the "
            "directory that the node uses as --data."
        )
    if number is None and len(numbers) == 1:
        return numbers[0]
    if number is None or number not in numbers:
        raise DataDirectoryUnusable(
            f"Choose a database: {path} has {DATABASE_NAME}.damaged-N for N = "
            f"{', '.join(map(str, numbers))}. Nothing was changed. Pass one of these numbers after the directory."
        )
    return number


def _copy_files(path: Path, suffix: str, staging: Path, names: tuple[str, ...]) -> None:
    """Copy and sync those of the files that exist. They keep their owner, because root may run the command."""
    for name in names:
        source = path / f"{name}{suffix}"
        if source.exists():
            shutil.copy(source, staging / name)
            with (staging / name).open("rb") as copy:
                if os.geteuid() == 0:
                    os.fchown(copy.fileno(), source.stat().st_uid, source.stat().st_gid)
                os.fsync(copy.fileno())
