"""Finds the files that an import reads, determines their keys, and reads their contents.

An import never modifies the directory. It reports symbolic links and special files instead of reading them, because a
link may lead outside the directory or form a cycle, and opening a pipe could block forever.

`kvstore export` leaves a manifest file with the original keys, content types and expiry times. An import uses that
manifest even if it reads only a subdirectory of the export, or a directory that contains the export.
"""

import os
import stat
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec

from kvstore.errors import TooLarge
from kvstore.tools.files import read_limited
from kvstore.tools.transfer.export_format import (
    MANIFEST_NAME,
    MANIFEST_PATH,
    METADATA_DIRECTORY,
    TEMPORARY_PREFIX,
    DirectoryEntry,
    ManifestRecord,
    StoredValue,
    content_type_for_path,
    read_manifest,
    walk_directory,
)
from kvstore.tools.transfer.report import SkippedFile


@dataclass(frozen=True, slots=True)
class SourceFile:
    """A file to import, with the key, content type and expiry time that it gets in the store."""

    key: str
    path: str
    content_type: str
    expires_at: datetime | None


class SourceDirectory:
    """The directory that an import reads. Each pass walks it again, so no list of all its files is kept."""

    def __init__(self, path: Path, prefix: str, exclude: Sequence[str] = ()) -> None:
        """Read the export manifests and count the files. Raises ToolFailed if a manifest is unusable."""
        self._path = path
        self._prefix = prefix
        self._exclude = exclude
        self._records = _records_from_enclosing_export(path)
        self.git_directory: str | None = None
        """The path of the first `.git` directory that the import includes, if there is one."""
        for entry in walk_directory(path, self._is_excluded):
            if self.git_directory is None and entry.is_directory and entry.path.rpartition("/")[2] == ".git":
                self.git_directory = _printable_path(entry.path)
            if entry.path.endswith(MANIFEST_PATH) and _is_bookkeeping_file(entry.path):
                export_root = entry.path.removesuffix(MANIFEST_PATH)
                self._records |= _prefix_records(export_root, (read_manifest(path / export_root) or {}).values())
        keys = {file: record.key for file, record in self._records.items() if record.key is not None}
        existing = {entry.path for entry in walk_directory(path) if entry.path in keys} if keys else set()
        self._fallback_paths = {key: file for file, key in keys.items() if file in existing}
        """The file that holds the value of each key that could not be exported under its own path."""
        self.file_count = sum(isinstance(file, SourceFile) for file in self.files())
        """The number of files that can be imported."""

    def files(self) -> Iterator[SourceFile | SkippedFile]:
        """Yield a SourceFile for each file, and a SkippedFile for each entry that cannot be imported."""
        for entry in walk_directory(self._path, self._is_excluded):
            if entry.skip_reason is not None:
                yield SkippedFile(_printable_path(entry.path), entry.skip_reason)
            elif not entry.is_directory and not _is_bookkeeping_file(entry.path):
                yield self._assign_key(entry.path)

    def _assign_key(self, path: str) -> SourceFile | SkippedFile:
        """Return the SourceFile for a path, or a SkippedFile if the file has no valid key of its own."""
        try:
            path.encode()
        except UnicodeEncodeError:
            return SkippedFile(_printable_path(path), "the path is not valid UTF-8, so it cannot be a key")
        record = self._records.get(path, ManifestRecord(path))
        if record.key is None and _name_in_metadata_directory(path) is not None:
            return SkippedFile(path, f"its key is unknown, because {MANIFEST_NAME} has no line for this file")
        key = path if record.key is None else record.key
        if self._fallback_paths.get(key, path) != path:
            return SkippedFile(path, f"the value for the same key is taken from {self._fallback_paths[key]}")
        content_type = record.content_type or content_type_for_path(path)
        return SourceFile(self._prefix + key, path, content_type, record.expires_at)

    def _is_excluded(self, entry: DirectoryEntry) -> bool:
        """Return whether an entry matches a pattern. An export's manifest is always read, so that no TTL is lost."""
        if entry.path.rpartition("/")[2] == METADATA_DIRECTORY or _is_bookkeeping_file(entry.path):
            return False
        return any(_matches(pattern, entry) for pattern in self._exclude)


def _matches(pattern: str, entry: DirectoryEntry) -> bool:
    """Match a pattern with a slash against an entry's path, and any other pattern against its name.

    A pattern that ends in a slash matches only directories.
    """
    if pattern.endswith("/") and not entry.is_directory:
        return False
    pattern = pattern.rstrip("/")
    if "/" not in pattern:
        return fnmatchcase(entry.path.rpartition("/")[2], pattern)
    pattern = pattern.removeprefix("./").lstrip("/")
    return fnmatchcase(entry.path, pattern) or fnmatchcase(entry.path, pattern.removeprefix("**/"))


def read_source_file(directory: Path, file: SourceFile) -> StoredValue | SkippedFile:
    """Return a file's contents as a value, or a SkippedFile if the file is unreadable, special or too large."""
    try:
        # The file may have been replaced by a symbolic link or a pipe since it was listed. Windows lacks both flags.
        extra_flags = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)
        with open(directory / file.path, "rb", opener=lambda path, flags: os.open(path, flags | extra_flags)) as source:
            if not stat.S_ISREG(os.fstat(source.fileno()).st_mode):
                return SkippedFile(file.path, "not a regular file")
            return StoredValue(read_limited(source), file.content_type, file.expires_at)
    except OSError as error:
        return SkippedFile(file.path, f"cannot be read: {error.strerror}")
    except TooLarge as error:
        return SkippedFile(file.path, str(error))


def _records_from_enclosing_export(directory: Path) -> dict[str, ManifestRecord]:
    """Return the saved metadata for a directory's files, if the directory is part of a larger `kvstore export`.

    The metadata comes from that export's manifest file, and is returned by relative path.
    """
    resolved = directory.resolve()
    for ancestor in resolved.parents:
        records = read_manifest(ancestor)
        if records is not None:
            subpath = f"{resolved.relative_to(ancestor).as_posix()}/"
            return {file.removeprefix(subpath): record for file, record in records.items() if file.startswith(subpath)}
    return {}


def _prefix_records(subpath: str, records: Iterable[ManifestRecord]) -> dict[str, ManifestRecord]:
    """Adjust the manifest of an export that lies in a subdirectory of the imported directory.

    `subpath`, which is empty or ends in a slash, is prepended to each path and key.
    """
    return {
        subpath + record.file: msgspec.structs.replace(
            record, file=subpath + record.file, key=None if record.key is None else subpath + record.key
        )
        for record in records
    }


def _name_in_metadata_directory(path: str) -> str | None:
    """Return the file's name if the file is directly in a `.kvstore-export` directory, and None otherwise."""
    parent, _, name = path.rpartition("/")
    return name if parent.rpartition("/")[2] == METADATA_DIRECTORY else None


def _is_bookkeeping_file(path: str) -> bool:
    """Return whether a file is an export's manifest, an editor's backup of the manifest, or a temporary export file."""
    name = _name_in_metadata_directory(path)
    return name is not None and name.lstrip(".#").startswith((MANIFEST_NAME, TEMPORARY_PREFIX))


def _printable_path(path: str) -> str:
    """Return a path in which any bytes that are not valid UTF-8 are replaced by backslash escapes."""
    return os.fsencode(path).decode(errors="backslashreplace")
