"""The folder that an import reads: which files it has, what keys they become, and their bytes.

Nothing is followed and nothing is written: a symbolic link may lead out of the folder or in circles, and opening
a pipe would wait for ever, so both are told instead of read.

What an export noted (Note) holds wherever its folder stands: below the one that is imported, or above it.

What the files of an exported folder can't say by themselves, and where it stands.

    .kvstore-export/notes.txt            one line a file: its key, content type and expiry, where neither path nor
                                         ending tell them
    .kvstore-export/<digest>-<name>      the value of a key that can't be a file under its own name here
    .kvstore-export/partial-<digest>     half a file, left by an export that was killed

A folder whose files say it all has none of this, and a folder that nobody exported is just its files. People look at
the notes and edit them: whatever an editor makes of a line is understood, or refused with its number.
"""

from __future__ import annotations

import hashlib
import mimetypes
import os
import re
import stat
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path, PurePosixPath
from typing import Annotated

import msgspec

from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.text_files import read_text
from kvstore.cli.common.errors import CommandFailed
from kvstore.cli.common.value_files import read_limited
from kvstore.errors import TooLarge

OWN_FOLDER = ".kvstore-export"
NOTES_NAME = "notes.txt"
NOTES = f"{OWN_FOLDER}/{NOTES_NAME}"
PARTIAL = "partial-"
HEAD = (
    "# Written by `kvstore export`: what the files beside this folder don't say by their names and bytes.\n"
    "# One line a file. `key` is given where the path is not the key; `expires_at` is when the value expires.\n"
)

SAME_MOMENT_S = 1.0
"""Nodes tell the time that is left in tenths of a second, and the answer takes a while."""

_TYPES = mimetypes.MimeTypes()  # the built-in table alone: the same type for a name on every machine
_DIGEST_BYTES = 16
_NAME_CHARACTERS_MAX = 80


@dataclass(frozen=True, slots=True)
class Stored:
    """What a key has."""

    value: bytes
    content_type: str
    expires_at: datetime | None
    """None is for ever."""

    def is_same(self, other: Stored | None) -> bool:
        """Whether the other is equal, as far as times can be compared."""
        return (
            other is not None
            and (other.value, other.content_type) == (self.value, self.content_type)
            and is_same_moment(other.expires_at, self.expires_at)
        )


def is_same_moment(one: datetime | None, other: datetime | None) -> bool:
    """Whether two values expire together, as far as that can be told."""
    if one is None or other is None:
        return one is other
    return abs((one - other).total_seconds()) <= SAME_MOMENT_S


class Note(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A file, and what its path and ending don't say."""

    file: str
    """Its path below the exported folder."""
    key: str | None = None
    content_type: Annotated[str, msgspec.Meta(pattern=r"^[ -~]*\Z")] | None = None
    expires_at: Annotated[datetime, msgspec.Meta(tz=True)] | None = None

    def agrees_with(self, other: Note) -> bool:
        """Whether both say the same of one file."""
        return (self.key, self.content_type) == (other.key, other.content_type) and is_same_moment(
            self.expires_at, other.expires_at
        )

    def is_over(self, now: datetime) -> bool:
        """Whether the value has expired."""
        return self.expires_at is not None and self.expires_at <= now


def type_by_ending(path: str) -> str:
    """The content type that a file's name tells; compressed files are just bytes."""
    kind, encoding = _TYPES.guess_type("name" + PurePosixPath(path).suffix)
    return kind if kind is not None and encoding is None else DEFAULT_CONTENT_TYPE


def note_of(path: str, key: str, stored: Stored) -> Note:
    """What the file at this path does not say of the key."""
    content_type = None if stored.content_type == type_by_ending(path) else stored.content_type
    return Note(path, None if key == path else key, content_type, stored.expires_at)


def own_place(key: str) -> str:
    """The path of a key that can't have its own: no two keys share one, and people can guess whose it is."""
    readable = re.sub(r"[^A-Za-z0-9_.-]+", "_", key)[-_NAME_CHARACTERS_MAX:].rstrip(".")
    return f"{OWN_FOLDER}/{hashlib.blake2b(key.encode(), digest_size=_DIGEST_BYTES).hexdigest()}-{readable}"


def name_among_ours(path: str) -> str | None:
    """The name of a file that stands in a folder of ours; None for others."""
    above, _, name = path.rpartition("/")
    return name if above.rpartition("/")[2] == OWN_FOLDER else None


def is_no_key(path: str) -> bool:
    """Whether the file is the notes, what an editor left of them, or half a file."""
    name = name_among_ours(path)
    return name is not None and name.lstrip(".#").startswith((NOTES_NAME, PARTIAL))


lines_of = msgspec.json.Encoder().encode_lines
"""Notes as lines of the file."""


def text_of(said: Iterable[Note]) -> bytes:
    """The whole file."""
    return HEAD.encode() + lines_of(said)


def parse_notes(text: str, *, may_be_cut: bool = False) -> dict[str, Note]:
    """The notes by their files; the last line about a file counts. Raises ValueError.

    may_be_cut: whether to pass over a last line that a power cut left unfinished.
    """
    if not text and not may_be_cut:
        raise ValueError("it is empty")
    lines = text.split("\n")
    notes = {}
    for number, line in enumerate(lines, 1):
        if not line.strip() or line.startswith("#"):
            continue
        try:
            note = msgspec.json.decode(line, type=Note)
        except (msgspec.MsgspecError, UnicodeError) as error:
            if may_be_cut and number == len(lines):
                break
            raise ValueError(f"line {number}: {error}") from None
        notes[note.file] = note
    return notes


def below(folder: str, notes: Iterable[Note]) -> dict[str, Note]:
    """The notes of a folder as those of one above it; `folder` ends in a slash."""
    return {
        folder + note.file: msgspec.structs.replace(
            note, file=folder + note.file, key=None if note.key is None else folder + note.key
        )
        for note in notes
    }


@dataclass(frozen=True, slots=True)
class SourceFile:
    """A file, by the key it becomes."""

    key: str
    path: str
    content_type: str
    expires_at: datetime | None


@dataclass(frozen=True, slots=True)
class Trouble:
    """Something that was left out, and why."""

    path: str
    reason: str


@dataclass(frozen=True, slots=True)
class FoundPath:
    """Something that stands in a folder."""

    path: str
    is_folder: bool
    trouble: str | None = None
    """Why it can't be read."""


def printable(path: str) -> str:
    """A path as people can read it, even when it is not UTF-8."""
    return os.fsencode(path).decode(errors="backslashreplace")


def entries_below(folder: Path) -> Iterator[FoundPath]:
    """All that stands below the folder, in order. A folder that can't be read comes twice, the second time with why."""
    waiting = [""]
    while waiting:
        inside = waiting.pop()
        try:
            with os.scandir(folder / inside) as listing:
                found = sorted(listing, key=lambda entry: entry.name)
        except OSError as error:
            yield FoundPath(inside or ".", True, f"can't be read: {error.strerror}")
            continue
        entries = [_entry(one, f"{inside}/{one.name}" if inside else one.name) for one in found]
        yield from entries
        waiting.extend(entry.path for entry in reversed(entries) if entry.is_folder)


def _entry(found: os.DirEntry[str], path: str) -> FoundPath:
    if found.is_symlink():
        return FoundPath(path, False, "a symbolic link: not followed")
    if found.is_dir(follow_symlinks=False):
        return FoundPath(path, True)
    return FoundPath(path, False, None if found.is_file(follow_symlinks=False) else "no regular file")


def read_notes(folder: Path, *, may_be_cut: bool = False) -> dict[str, Note] | None:
    """What an export noted in this folder, by file; None where there is nothing of the kind. Raises CommandFailed."""
    path = folder / NOTES
    try:
        return parse_notes(read_text(path), may_be_cut=may_be_cut) if path.is_file() else None
    except OSError as error:
        why = f"{path} can't be read: {error.strerror}"
        remedy = "Make it readable"
    except ValueError as error:
        why = f"{path}, {error}"
        remedy = "Correct that, or delete what is wrong to do without it"
    raise CommandFailed(
        f"{why}. It holds what the files there can't say: keys, content types, times of expiry. "
        f"So nothing was done. {remedy}"
    )


def files_below(folder: Path, prefix: str) -> Iterator[SourceFile | Trouble]:
    """Every file below the folder, in order, and every entry that can't become a key. Raises CommandFailed."""
    entries = list(entries_below(folder))
    noted = _noted_above(folder)
    for entry in entries:
        if entry.path.endswith(NOTES) and is_no_key(entry.path):
            exported = entry.path.removesuffix(NOTES)
            noted |= below(exported, (read_notes(folder / exported) or {}).values())
    there = {entry.path for entry in entries}
    places = {note.key: file for file, note in noted.items() if note.key is not None and file in there}
    for entry in entries:
        if entry.trouble is not None:
            yield Trouble(printable(entry.path), entry.trouble)
        elif not entry.is_folder and not is_no_key(entry.path):
            yield _judged(entry.path, prefix, noted.get(entry.path, Note(entry.path)), places)


def _noted_above(folder: Path) -> dict[str, Note]:
    """For a part of an exported folder, what its whole says of it."""
    part = folder.resolve()
    for whole in part.parents:
        found = read_notes(whole)
        if found is not None:
            inside = f"{part.relative_to(whole).as_posix()}/"
            return {file.removeprefix(inside): note for file, note in found.items() if file.startswith(inside)}
    return {}


def _judged(path: str, prefix: str, note: Note, places: Mapping[str, str]) -> SourceFile | Trouble:
    """places: the files of keys that could not be files by their own names."""
    try:
        path.encode()
    except UnicodeEncodeError:
        return Trouble(printable(path), "its name is not UTF-8, and keys are")
    if note.key is None and name_among_ours(path) is not None:
        return Trouble(path, f"no line of {NOTES_NAME} says which key it is")
    key = path if note.key is None else note.key
    if places.get(key, path) != path:
        return Trouble(path, f"{places[key]} has this key's value")
    return SourceFile(prefix + key, path, note.content_type or type_by_ending(path), note.expires_at)


def read_file(folder: Path, file: SourceFile) -> Stored | Trouble:
    """What the file has for its key, or why nothing."""
    try:
        # NOFOLLOW and NONBLOCK: it may have become a link or a pipe since it was listed.
        extra = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)  # Windows has neither
        with open(folder / file.path, "rb", opener=lambda path, flags: os.open(path, flags | extra)) as source:
            if not stat.S_ISREG(os.fstat(source.fileno()).st_mode):
                return Trouble(file.path, "no regular file")
            return Stored(read_limited(source), file.content_type, file.expires_at)
    except OSError as error:
        return Trouble(file.path, f"can't be read: {error.strerror}")
    except TooLarge as error:
        return Trouble(file.path, str(error))
