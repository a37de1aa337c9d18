"""The folder that an export writes: every file appears whole or not at all, and nothing outside is ever touched.

Keys come from strangers. Each step of a path is opened below the one before and never through a symbolic link,
so no key can lead out of the folder. A file is written aside first, under a name that follows from its own, so that
even what a killed export left there is used up by the next.

A key's file has the key's own path where that can be. Where it can't, the file stands in a folder of ours and a note
says whose it is (Note). What can be is for the file system to say: some take `a` for `A`, and some write a name
in another form. So a path counts as there only if it was listed or made by us, letter for letter, and a new name must
be free. Nothing is ever deleted but our own remains.
"""

from __future__ import annotations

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

from kvstore.cli.common.export_format import (
    NOTES,
    NOTES_NAME,
    OWN_FOLDER,
    PARTIAL,
    Note,
    Stored,
    entries_below,
    lines_of,
    note_of,
    own_place,
    read_notes,
    text_of,
)
from kvstore.cli.common.errors import CommandFailed

OF_THE_DISK = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO})
"""What no other name would help against, and no other key either."""

_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_PLAIN = re.compile(r"\.?[a-z0-9_-]+(\.[a-z0-9_-]+)*")
"""A name that every file system keeps as it is."""
_FILE = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_NEW = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC


def folders_of(paths: Iterable[str]) -> set[str]:
    """Every folder that these paths need."""
    return {path[:at] for path in paths for at, sign in enumerate(path) if sign == "/"}


def is_path(key: str) -> bool:
    """Whether the key can be a path below a folder, and not one of ours."""
    return not any(part in ("", ".", "..") or part.casefold() == OWN_FOLDER for part in key.split("/"))


class TargetFolder:
    """A folder that one export at a time writes to. Use it as a context manager."""

    def __init__(self, folder: Path) -> None:
        self.path = folder
        self._root = -1
        self._lock = RLock()
        self._files: set[str] = set()
        """What is there and is no folder."""
        self._folders: set[str] = set()
        self._untouched: set[str] = set()
        """Files that no key was stored in."""
        self._needed_folders: set[str] = set()
        self._notes: dict[str, Note] = {}
        self._had_notes = False
        self._log = -1
        """The file of notes, open for more; -1 as long as there was nothing new to say."""

    def __enter__(self) -> TargetFolder:
        """Makes the folder and takes it. Raises CommandFailed when it can't."""
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            self._root = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            fcntl.flock(self._root, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise CommandFailed(f"another export is writing to {self.path}") from error
        except OSError as error:
            raise CommandFailed(f"{self.path} can't be written to: {error.strerror}") from error
        noted = read_notes(self.path, may_be_cut=True)
        self._had_notes = noted is not None
        self._notes = noted or {}
        for entry in entries_below(self.path):
            if entry.is_folder:
                self._folders.add(entry.path)
            elif entry.path.startswith(f"{OWN_FOLDER}/{PARTIAL}"):
                with suppress(OSError):
                    (self.path / entry.path).unlink()
            else:
                self._files.add(entry.path)
                if entry.trouble is None:
                    self._untouched.add(entry.path)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            with suppress(OSError):  # the notes are right as they are, only longer than need be
                self._tidy_notes()
        with suppress(OSError):  # there is something in it, or it never was
            (self.path / OWN_FOLDER).rmdir()
        with self._lock:  # after a second Ctrl-C threads may still be at work: they must not meet others' numbers
            if self._log >= 0:
                os.close(self._log)
            os.close(self._root)
            self._root = self._log = -1

    def expect(self, keys: Iterable[str]) -> None:
        """Says what will be stored: a key that others make a folder leaves them its place."""
        self._needed_folders = folders_of(key for key in keys if is_path(key))

    def store(self, key: str, stored: Stored) -> bool:
        """Makes a file hold this value, with what is known of it. False when one already did. Raises OSError.

        Safe to call from several threads, for different keys.
        """
        place = own_place(key)
        if place not in self._files and self._may_have_its_path(key):
            try:
                return self._store_at(key, key, stored)
            except OSError as error:
                if error.errno in OF_THE_DISK:
                    raise
        return self._store_at(place, key, stored)

    def refuses_all(self, error: OSError) -> bool:
        """Whether what one key met here would meet all others."""
        return error.errno in OF_THE_DISK or not os.access(self.path, os.W_OK | os.X_OK)

    def other_keys(self) -> list[str]:
        """The keys of files that were there and got nothing: an import would store them, too."""
        now = datetime.now(UTC)
        keys = []
        for path in sorted(self._untouched):
            note = self._notes.get(path, Note(path))
            key = path if note.key is None else note.key
            if (key != path or is_path(path)) and not note.is_over(now):
                keys.append(key)
        return keys

    def _may_have_its_path(self, key: str) -> bool:
        return is_path(key) and (key not in self._needed_folders or key in self._files)

    def _store_at(self, path: str, key: str, stored: Stored) -> bool:
        *folders, name = path.split("/")
        note = note_of(path, key, stored)
        with self._opened(folders) as folder:
            is_new = path not in self._files
            if not is_new and _holds(folder, name, stored.value):
                is_written = self._say(note)
            else:
                self._write(folder, name, stored.value, note, is_new)
                is_written = True
        self._files.add(path)
        self._untouched.discard(path)
        return is_written

    @contextmanager
    def _opened(self, folders: list[str]) -> Iterator[int]:
        """The folder at the end of these steps; made where it is missing."""
        current = os.dup(self._root)
        try:
            for depth, step in enumerate(folders, 1):
                self._make_folder(current, step, "/".join(folders[:depth]))
                below = os.open(step, _FOLDER, dir_fd=current)
                os.close(current)
                current = below
            yield current
        finally:
            os.close(current)

    def _make_folder(self, above: int, name: str, path: str) -> None:
        with self._lock:
            if path not in self._folders:
                self._require_kept(name)
                os.mkdir(name, dir_fd=above)  # what is there already goes by another name, or is no folder
                self._folders.add(path)

    def _write(self, folder: int, name: str, value: bytes, note: Note, is_new: bool) -> None:
        """Gives the file these bytes, and the note before it. Raises FileExistsError where a new name is taken."""
        if is_new:
            self._require_kept(name)
        with self._set_aside(note.file, value) as (own_folder, aside), self._lock:
            if is_new and _is_taken(folder, name):
                raise FileExistsError(errno.EEXIST, "another file goes by this name, too")
            self._say(note)
            os.replace(aside, name, src_dir_fd=own_folder, dst_dir_fd=folder)

    @contextmanager
    def _set_aside(self, path: str, value: bytes) -> Iterator[tuple[int, str]]:
        """A whole file in our own folder, to be moved to its place; gone afterwards if it was not."""
        name = PARTIAL + hashlib.blake2b(path.encode(), digest_size=8).hexdigest()
        with self._opened([OWN_FOLDER]) as folder:
            try:
                with open(os.open(name, _NEW, 0o666, dir_fd=folder), "wb") as file:
                    file.write(value)
                    if path == NOTES:  # a power cut that emptied it would take the names of keys along
                        file.flush()
                        os.fsync(file.fileno())
                yield folder, name
            except BaseException:
                with suppress(FileNotFoundError):
                    os.unlink(name, dir_fd=folder)
                raise

    def _require_kept(self, name: str) -> None:
        """Raises OSError where the file system would write a new name in another form."""
        if not _PLAIN.fullmatch(name) and not self._keeps_all_names and not self._keeps(name):
            raise OSError(errno.EILSEQ, "the file system changes this name")

    @cached_property
    def _keeps_all_names(self) -> bool:
        return self._keeps("E\u0301\u00c9 A.")

    def _keeps(self, name: str) -> bool:
        tried = PARTIAL + name
        with self._lock, self._opened([OWN_FOLDER]) as folder:
            os.close(os.open(tried, _NEW, 0o666, dir_fd=folder))
            try:
                return tried in os.listdir(folder)
            finally:
                os.unlink(tried, dir_fd=folder)

    def _say(self, note: Note) -> bool:
        """Has the note on disk. False when it was."""
        with self._lock:
            if self._notes.get(note.file, Note(note.file)).agrees_with(note):
                return False
            if self._log < 0:
                self._write_notes(self._notes.values())
                self._log = os.open(self.path / NOTES, os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC)
            line = lines_of([note])
            length = os.fstat(self._log).st_size
            if os.write(self._log, line) < len(line):
                os.ftruncate(self._log, length)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self._notes[note.file] = note
            return True

    def _write_notes(self, said: Iterable[Note]) -> None:
        with self._set_aside(NOTES, text_of(said)) as (folder, aside):
            os.replace(aside, NOTES_NAME, src_dir_fd=folder, dst_dir_fd=folder)

    def _tidy_notes(self) -> None:
        """Leaves the notes of files that are there and have any, in order."""
        path = self.path / NOTES
        said = [note for file, note in sorted(self._notes.items()) if file in self._files and note != Note(file)]
        if said:
            if path.read_bytes() != text_of(said):
                self._write_notes(said)
        elif self._had_notes or self._log >= 0:
            path.unlink()


def _holds(folder: int, name: str, value: bytes) -> bool:
    """Whether the file has these bytes. Raises OSError when something that is no file is in the way."""
    try:
        descriptor = os.open(name, _FILE, dir_fd=folder)
    except (FileNotFoundError, PermissionError):  # one that can't be read may be replaced all the same
        return False
    with open(descriptor, "rb") as file:
        found = os.fstat(descriptor)
        if not stat.S_ISREG(found.st_mode):
            raise FileExistsError(errno.EEXIST, "something that is no regular file is in the way")
        return found.st_size == len(value) and file.read() == value


def _is_taken(folder: int, name: str) -> bool:
    """Whether anything goes by this name."""
    try:
        os.stat(name, dir_fd=folder, follow_symlinks=False)
    except FileNotFoundError:
        return False
    return True
