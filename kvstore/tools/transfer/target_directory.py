"""Writes the files of an export atomically, and never touches anything outside the target directory.

Keys are untrusted input. Each path component is opened relative to its parent and never through a symbolic link, so no
key can escape the directory. Each file is first written under a temporary name that is derived from its path and then
renamed. The next export removes any temporary files that a killed export left behind.

A key's file uses the key as its path if possible. Otherwise the file goes into the metadata directory, and the manifest
records its key (see `export_format.py`). Which paths are possible depends on the file system: some
ignore case, and some normalise Unicode. So a path counts as existing only if exactly that spelling was listed or
created here, and a new name must not resolve to any existing file. An export never deletes the user's files.
"""

import errno
import fcntl
import hashlib
import os
import re
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path
from threading import RLock

from kvstore.output_files import sync_content, sync_tree
from kvstore.storage.file_modes import PRIVATE_DIRECTORY, PRIVATE_FILE, keep_permissions, make_private_directory
from kvstore.tools.errors import ToolFailed
from kvstore.tools.transfer.export_format import (
    MANIFEST_NAME,
    MANIFEST_PATH,
    METADATA_DIRECTORY,
    TEMPORARY_PREFIX,
    ManifestRecord,
    StoredValue,
    encode_manifest,
    encode_records,
    fallback_path,
    manifest_record_for,
    read_manifest,
    walk_directory,
)

DISK_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO})
"""The errors that affect the whole disk, so that trying another file name or another key is pointless."""

_PORTABLE_NAME = re.compile(r"\.?[a-z0-9_-]+(\.[a-z0-9_-]+)*")
"""Matches file names that every file system stores unchanged."""
_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_READ_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_CREATE_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC


def _parent_directories(paths: Iterable[str]) -> set[str]:
    return {path[:index] for path in paths for index, character in enumerate(path) if character == "/"}


def _is_safe_path(key: str) -> bool:
    """Return whether a key can serve as a file path in an export.

    The key must be a normalised relative path outside the `.kvstore-export` directory.
    """
    return not any(part in ("", ".", "..") or part.casefold() == METADATA_DIRECTORY for part in key.split("/"))


class TargetDirectory:
    """The directory that an export writes to. It is a context manager that locks out other exports."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._root_fd = -1
        self._lock = RLock()
        self._files: set[str] = set()
        """The relative paths of the files that existed before the export, and of the new files in the manifest.

        An export stores each key once, so it does not have to remember its other new files.
        """
        self._directories: set[str] = set()
        self._unrelated_files: set[str] = set()
        """The regular files that existed before the export and that no exported key has been matched to so far."""
        self._reserved_directories: set[str] = set()
        self._records: dict[str, ManifestRecord] = {}
        self._had_manifest = False
        self._manifest_fd = -1
        """The descriptor of the export's manifest file, opened for appending, or -1 if nothing has been appended yet.
        """

    def __enter__(self) -> TargetDirectory:
        """Create, lock and scan the directory. Raises ToolFailed if it is not writable or is already locked."""
        try:
            make_private_directory(self.path)
            self._root_fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            fcntl.flock(self._root_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ToolFailed(f"Directory in use: another export is writing to {self.path}") from error
        except OSError as error:
            raise ToolFailed(f"Cannot write to {self.path}: {error.strerror}") from error
        records = read_manifest(self.path, allow_truncated=True)
        self._had_manifest = records is not None
        self._records = records or {}
        for entry in walk_directory(self.path):
            if entry.is_directory:
                self._directories.add(entry.path)
            elif entry.path.startswith(f"{METADATA_DIRECTORY}/{TEMPORARY_PREFIX}"):
                with suppress(OSError):
                    (self.path / entry.path).unlink()
            else:
                self._files.add(entry.path)
                if entry.skip_reason is None:
                    self._unrelated_files.add(entry.path)
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            with suppress(OSError):  # Without compaction the manifest is still correct, only longer.
                self._compact_manifest()
        with suppress(OSError):  # The metadata directory is not empty, or was never created.
            (self.path / METADATA_DIRECTORY).rmdir()
        try:
            if error_type is None:  # This includes unchanged files, which an interrupted export may have left unsynced.
                sync_tree(self.path, self._root_fd)
        finally:
            self._close()

    def _close(self) -> None:
        # After a second Ctrl-C, worker threads may still run. They must not use a descriptor number that was reused.
        with self._lock:
            if self._manifest_fd >= 0:
                os.close(self._manifest_fd)
            os.close(self._root_fd)
            self._root_fd = -1
            self._manifest_fd = -1

    def reserve_directories(self, keys: Iterable[str]) -> None:
        """Reserve the paths that the exported keys need as directories, in addition to those reserved earlier.

        If both `a` and `a/b` are keys, `a` must be a directory, so the value of the key `a` is written under a
        generated file name.
        """
        self._reserved_directories |= _parent_directories(key for key in keys if _is_safe_path(key))

    def store(self, key: str, stored: StoredValue) -> bool:
        """Export one key: write its file and its line in the manifest. Return False if both were already up to date.

        Call this method once per key. Several threads may call it at the same time. Raises OSError if the write fails.
        """
        fallback = fallback_path(key)
        if fallback not in self._files and self._can_use_key_as_path(key):
            try:
                return self._store_at(key, key, stored)
            except OSError as error:
                if error.errno in DISK_ERRORS:
                    raise
        return self._store_at(fallback, key, stored)

    def affects_all_keys(self, error: OSError) -> bool:
        """Return whether an error from `store()` would occur for every other key too, as with a full disk."""
        return error.errno in DISK_ERRORS or not os.access(self.path, os.W_OK | os.X_OK)

    def unrelated_files(self) -> dict[str, str]:
        """Find the files that this export has not produced so far, except for those of a Git repository in `.git`.

        Return their paths by the keys that they would become if the directory were imported.
        """
        now = datetime.now(UTC)
        paths = {}
        for path in self._unrelated_files:
            record = self._records.get(path, ManifestRecord(path))
            key = path if record.key is None else record.key
            if (key != path or _is_safe_path(path)) and not record.is_expired(now) and path.split("/")[0] != ".git":
                paths[key] = path
        return paths

    def _can_use_key_as_path(self, key: str) -> bool:
        return _is_safe_path(key) and (key not in self._reserved_directories or key in self._files)

    def _store_at(self, path: str, key: str, stored: StoredValue) -> bool:
        *parents, name = path.split("/")
        record = manifest_record_for(path, key, stored)
        with self._open_directory(parents) as directory_fd:
            is_new = path not in self._files
            if not is_new and _file_equals(directory_fd, name, stored.value):
                is_written = self._append_record(record)
            else:
                self._write_file(directory_fd, name, stored.value, record, is_new)
                is_written = True
        if path in self._records:
            self._files.add(path)
        self._unrelated_files.discard(path)
        return is_written

    @contextmanager
    def _open_directory(self, components: list[str]) -> Iterator[int]:
        """Yield a descriptor for the subdirectory with the given path components, and create any that are missing."""
        current_fd = os.dup(self._root_fd)
        try:
            for depth, name in enumerate(components, 1):
                self._ensure_directory(current_fd, name, "/".join(components[:depth]))
                child_fd = os.open(name, _DIRECTORY_FLAGS, dir_fd=current_fd)
                os.close(current_fd)
                current_fd = child_fd
            yield current_fd
        finally:
            os.close(current_fd)

    def _ensure_directory(self, parent_fd: int, name: str, path: str) -> None:
        with self._lock:
            if path not in self._directories:
                self._require_name_preserved(name)
                # This fails on purpose if the name is taken by a file, or by a directory with another spelling.
                os.mkdir(name, PRIVATE_DIRECTORY, dir_fd=parent_fd)
                self._directories.add(path)

    def _write_file(self, directory_fd: int, name: str, value: bytes, record: ManifestRecord, is_new: bool) -> None:
        """Atomically write a file, and save its manifest record before the file appears.

        Raises FileExistsError if a new name resolves to an existing file, as on a case-insensitive file system.
        """
        if is_new:
            self._require_name_preserved(name)
        with self._temporary_file(record.file, value, is_new) as (metadata_fd, temporary_name), self._lock:
            if is_new and _name_exists(directory_fd, name):
                raise FileExistsError(
                    errno.EEXIST, "the file system treats this file name as the name of another existing file"
                )
            self._append_record(record)
            os.replace(temporary_name, name, src_dir_fd=metadata_fd, dst_dir_fd=directory_fd)

    @contextmanager
    def _temporary_file(self, path: str, value: bytes, is_new: bool) -> Iterator[tuple[int, str]]:
        """Write a value to a temporary file in `.kvstore-export`.

        Yield that directory's descriptor and the file's name. The caller renames the file to `path`. If an exception
        occurs first, the file is deleted.
        """
        name = TEMPORARY_PREFIX + hashlib.blake2b(path.encode(), digest_size=8).hexdigest()
        with self._open_directory([METADATA_DIRECTORY]) as metadata_fd:
            try:
                with open(os.open(name, _CREATE_FLAGS, PRIVATE_FILE, dir_fd=metadata_fd), "wb") as file:
                    if not is_new:
                        keep_permissions(path, file.fileno(), self._root_fd)
                    file.write(value)
                    if path == MANIFEST_PATH:  # If a power failure emptied the manifest, key names would be lost.
                        sync_content(file)
                yield metadata_fd, name
            except BaseException:
                with suppress(FileNotFoundError):
                    os.unlink(name, dir_fd=metadata_fd)
                raise

    def _require_name_preserved(self, name: str) -> None:
        """Raise OSError if the file system would alter a new file's name, for example by normalising its Unicode."""
        if not _PORTABLE_NAME.fullmatch(name) and not self._preserves_all_names and not self._preserves_name(name):
            raise OSError(errno.EILSEQ, "the file system cannot store this file name unchanged")

    @cached_property
    def _preserves_all_names(self) -> bool:
        """Return whether the file system preserves case, both Unicode normal forms, spaces and a trailing dot."""
        return self._preserves_name("E\u0301\u00c9 A.")

    def _preserves_name(self, name: str) -> bool:
        """Create a probe file with the given name, and return whether the file system lists it with that spelling."""
        probe = TEMPORARY_PREFIX + name
        with self._lock, self._open_directory([METADATA_DIRECTORY]) as metadata_fd:
            os.close(os.open(probe, _CREATE_FLAGS, PRIVATE_FILE, dir_fd=metadata_fd))
            try:
                return probe in os.listdir(metadata_fd)
            finally:
                os.unlink(probe, dir_fd=metadata_fd)

    def _append_record(self, record: ManifestRecord) -> bool:
        """Append a record to the manifest file. Return False without writing if the manifest is already up to date."""
        with self._lock:
            if self._records.get(record.file, ManifestRecord(record.file)).matches(record):
                return False
            if self._manifest_fd < 0:
                self._write_manifest(self._records.values())
                flags = os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC
                self._manifest_fd = os.open(self.path / MANIFEST_PATH, flags)
            line = encode_records([record])
            length = os.fstat(self._manifest_fd).st_size
            if os.write(self._manifest_fd, line) < len(line):
                os.ftruncate(self._manifest_fd, length)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self._records[record.file] = record
            return True

    def _write_manifest(self, records: Iterable[ManifestRecord]) -> None:
        with self._temporary_file(MANIFEST_PATH, encode_manifest(records), False) as (metadata_fd, temporary_name):
            os.replace(temporary_name, MANIFEST_NAME, src_dir_fd=metadata_fd, dst_dir_fd=metadata_fd)

    def _compact_manifest(self) -> None:
        """Rewrite the export's manifest file in sorted order, without duplicate or obsolete lines.

        If no exported file needs a line, the manifest is deleted.
        """
        path = self.path / MANIFEST_PATH
        records = [
            record
            for file, record in sorted(self._records.items())
            if file in self._files and record != ManifestRecord(file)
        ]
        if records:
            if path.read_bytes() != encode_manifest(records):
                self._write_manifest(records)
        elif self._had_manifest or self._manifest_fd >= 0:
            path.unlink()


def _file_equals(directory_fd: int, name: str, value: bytes) -> bool:
    """Return whether a file contains exactly `value`. Raises OSError if the name is not that of a regular file."""
    try:
        descriptor = os.open(name, _READ_FLAGS, dir_fd=directory_fd)
    except FileNotFoundError, PermissionError:  # An unreadable file can still be replaced.
        return False
    with open(descriptor, "rb") as file:
        file_stat = os.fstat(descriptor)
        if not stat.S_ISREG(file_stat.st_mode):
            raise FileExistsError(errno.EEXIST, "the path exists and is not a regular file")
        return file_stat.st_size == len(value) and file.read() == value


def _name_exists(directory_fd: int, name: str) -> bool:
    """Return whether a name resolves to any entry of the directory, including a dangling symbolic link."""
    try:
        os.stat(name, dir_fd=directory_fd, follow_symlinks=False)
    except FileNotFoundError:
        return False
    return True
