"""Files that an export writes: every key comes back, whole or not at all, never outside, never through a link."""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from kvstore.cli.commands.export.target_directory import TargetDirectory
from kvstore.cli.commands.import_.source_directory import SourceFile, find_source_files, read_source_file
from kvstore.cli.common.errors import CommandFailed
from kvstore.cli.common.export_format import (
    MANIFEST_PATH,
    METADATA_DIRECTORY,
    StoredValue,
)
from kvstore.cli.common.transfer import SkippedFile

PLAIN = "application/octet-stream"
SOON = datetime.now(UTC).replace(microsecond=0) + timedelta(hours=1)
KEYS = [
    *("a", "a/b", "a/b/c", "a/b/", "z", "/absolute", "/", "//", "a//b", ".", "..", "../up", "a/../../up", "./dot"),
    *("Readme", "README", "readme", "Docs/x", "docs/y", "docs/Y", "Stra\u00dfe", "STRASSE"),
    *("\u00e9", "e\u0301", "\u00e9/in", "e\u0301/in", "k", "\u212a", "\U0001f986"),
    *("con", "nul.txt", "a:b", "dot.", "blank ", " ", "back\\slash", "line\nbreak", "\x01\x7f\u2028", "-o", "~"),
    *("...", "%2F", "x*?", "trailing/"),
    *("x" * 255, "x" * 256, "y" * 1024, "deep/" * 200 + "end", "\u00e9" * 512, "x" * 300 + "/in"),
    *(METADATA_DIRECTORY, MANIFEST_PATH, f"{METADATA_DIRECTORY}/partial-1", f"sub/{MANIFEST_PATH}"),
    *(".Kvstore-Export/x", "notes.txt"),
]  # fmt: skip


def _wrapped(name: str, written_as: Callable[[str], str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Has os.name() find what is there under any name that is alike, and write new names its own way."""
    plain = getattr(os, name)

    def at(path: str, folder: int) -> str:
        alike = [one for one in os.listdir(folder) if _folded(one) == _folded(path)]
        return alike[0] if alike else written_as(path)

    def call(path: Any, *more: Any, **named: Any) -> Any:
        if named.get("dir_fd") is not None:
            path = at(path, named["dir_fd"])
        elif named.get("dst_dir_fd") is not None:
            more = (at(more[0], named["dst_dir_fd"]), *more[1:])
        return plain(path, *more, **named)

    monkeypatch.setattr(os, name, call)


def _folded(name: str) -> str:
    return unicodedata.normalize("NFD", unicodedata.normalize("NFD", name).casefold()).rstrip(". ") or name


@pytest.fixture(params=["plain", "no nameless files", "takes names for alike", "writes names its own way"])
def folder(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder on several kinds of file systems."""
    if request.param != "plain":
        monkeypatch.delattr(os, "O_TMPFILE", raising=False)
    if request.param in ("takes names for alike", "writes names its own way"):
        changes = request.param == "writes names its own way"
        for name in ("open", "mkdir", "unlink", "stat", "replace"):
            _wrapped(name, _as_a_mac_does if changes else str, monkeypatch)
    return tmp_path / "target"


def _as_a_mac_does(name: str) -> str:
    return unicodedata.normalize("NFD", name).rstrip(". ") or name


def names(folder: Path) -> set[str]:
    return {path.relative_to(folder).as_posix() for path in folder.rglob("*") if not path.is_dir()}


def plain(value: bytes) -> StoredValue:
    return StoredValue(value, PLAIN, None)


def exported(folder: Path, values: dict[str, StoredValue]) -> int:
    """How many files were written."""
    with TargetDirectory(folder) as target:
        target.reserve_directories(values)
        return sum(target.store(key, stored) for key, stored in values.items())


def found(folder: Path) -> dict[str, StoredValue]:
    """What an import finds there."""
    there = {}
    for file in find_source_files(folder, ""):
        assert isinstance(file, SourceFile), file
        stored = read_source_file(folder, file)
        assert isinstance(stored, StoredValue), stored
        assert file.key not in there
        there[file.key] = stored
    return there


def test_every_key_comes_back_with_its_type_and_expiry(folder: Path) -> None:
    values = {
        key: StoredValue(key.encode(), (PLAIN, "text/plain")[at % 2], (None, None, SOON)[at % 3])
        for at, key in enumerate(KEYS)
    }
    assert exported(folder, values) == len(KEYS)
    assert found(folder) == values
    assert exported(folder, values) == 0
    assert found(folder) == values
    changed = {key: StoredValue(stored.value + b"!", "text/css", stored.expires_at) for key, stored in values.items()}
    assert exported(folder, dict(reversed(changed.items()))) == len(KEYS)
    assert found(folder) == changed


def test_what_files_can_say_needs_nothing_else(folder: Path) -> None:
    values = {"a/b.txt": StoredValue(b"1", "text/plain", None), "a/c": plain(b""), "one more": plain(b"2")}
    exported(folder, values)
    assert exported(folder, {**values, "a/c": plain(b"changed")}) == 1
    assert names(folder) == set(values)
    assert sorted(path.name for path in folder.iterdir()) == ["a", "one more"]


def test_a_changed_an_added_and_a_deleted_file_are_taken(folder: Path) -> None:
    values = {key: StoredValue(b"1", "text/css", SOON) for key in ("a", "a/b", "a/c", "d", "..")}
    exported(folder, values)
    (folder / "a/b").write_bytes(b"changed")
    (folder / "a/new.html").write_bytes(b"added")
    (folder / "a/c").unlink()
    odd = next(path for path in (folder / METADATA_DIRECTORY).iterdir() if path.read_bytes() == b"1")
    odd.write_bytes(b"changed, too")
    there = found(folder)
    assert there.pop("a/new.html") == StoredValue(b"added", "text/html", None)
    assert {(stored.content_type, stored.expires_at) for stored in there.values()} == {("text/css", SOON)}
    assert sorted(stored.value for stored in there.values()) == [b"1", b"1", b"changed", b"changed, too"]
    assert there.keys() == values.keys() - {"a/c"}


def test_a_part_and_a_whole_of_exported_folders_keep_what_was_noted(tmp_path: Path) -> None:
    values = {"docs/a": StoredValue(b"1", "text/css", SOON), "docs/a/b": StoredValue(b"2", "text/css", SOON)}
    exported(tmp_path / "whole", values)
    assert found(tmp_path / "whole/docs") == {"a/b": values["docs/a/b"]}
    exported(tmp_path / "parts/docs", {key.removeprefix("docs/"): stored for key, stored in values.items()})
    assert found(tmp_path / "parts") == values


def test_files_of_other_keys_stay_and_are_told(folder: Path) -> None:
    gone = StoredValue(b"old", PLAIN, datetime.now(UTC) - timedelta(seconds=1))
    exported(folder, {"a": plain(b"1"), "b": plain(b"2"), "..": StoredValue(b"3", "text/css", None), "over": gone})
    with TargetDirectory(folder) as target:
        target.store("a", plain(b"1"))
        assert target.unrelated_keys() == ["..", "b"]
    assert found(folder) == {
        **{"a": plain(b"1"), "b": plain(b"2"), "..": StoredValue(b"3", "text/css", None)},
        "over": gone,
    }


@pytest.mark.parametrize(
    "edited",
    [
        lambda text: b"\xef\xbb\xbf" + text,
        lambda text: text.replace(b"\n", b"\r\n"),
        lambda text: text.replace(b"\n", b"\r"),
        lambda text: text.decode().encode("utf-16"),
        lambda text: text.rstrip(b"\n"),
        lambda text: b"".join(text.splitlines(True)[2:]) + b"\n  \n",
        lambda text: text.replace(b'":', b'" : '),
    ],
)
def test_notes_are_understood_as_people_save_them(tmp_path: Path, edited: Callable[[bytes], bytes]) -> None:
    values = {"..": StoredValue(b"1", "text/css", SOON), "\u00e9": StoredValue(b"2", "text/css", None)}
    exported(tmp_path, values)
    (tmp_path / MANIFEST_PATH).write_bytes(edited((tmp_path / MANIFEST_PATH).read_bytes()))
    assert found(tmp_path) == values
    assert exported(tmp_path, values) == 0


@pytest.mark.parametrize(
    ("edited", "told"),
    [
        (lambda text: text.replace(b"text/css", b"\xe9"), "line 3 .*save the file as UTF-8"),
        (lambda text: text.replace(b'"key"', b'"kye"'), "line 3: .*kye"),
        (lambda text: text.replace(b'Z"', b'"'), "line 3: .*timezone"),
        (lambda text: text.replace(b"text/css", b"text/css\\n"), "line 3: .*content_type"),
        (lambda text: text.replace(b"}\n", b"\n"), "line 3"),
        (lambda text: text[:-5], "line 3"),
        (lambda text: b"", "empty"),
    ],
)
def test_notes_that_can_not_be_understood_stop_all(tmp_path: Path, edited: Callable[[bytes], bytes], told: str) -> None:
    exported(tmp_path, {"..": StoredValue(b"1", "text/css", SOON)})
    (tmp_path / MANIFEST_PATH).write_bytes(edited((tmp_path / MANIFEST_PATH).read_bytes()))
    with pytest.raises(CommandFailed, match=told):
        found(tmp_path)


def test_without_its_note_nobody_knows_a_key(tmp_path: Path) -> None:
    exported(tmp_path, {"..": plain(b"1")})
    (tmp_path / MANIFEST_PATH).unlink()
    assert [type(file) for file in find_source_files(tmp_path, "")] == [SkippedFile]


@pytest.mark.parametrize("deadly", ["write", "replace"])
def test_what_a_killed_export_left_is_whole_and_used_up_by_the_next(
    folder: Path, monkeypatch: pytest.MonkeyPatch, deadly: str
) -> None:
    old = {"file": StoredValue(b"old", "text/css", SOON)}
    new = {"file": StoredValue(b"new", "text/html", None)}

    def dies(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    exported(folder, old)
    with monkeypatch.context() as patch:
        patch.setattr(os, deadly, dies)
        patch.setattr(os, "unlink", dies)  # as SIGKILL would have it: nothing is cleaned up
        with pytest.raises(KeyboardInterrupt):
            exported(folder, new)
    assert len(names(folder)) > 2
    assert found(folder) == old
    exported(folder, new)
    assert found(folder) == new
    assert names(folder) == {"file", MANIFEST_PATH}


def test_a_note_that_a_power_cut_left_unfinished_is_written_anew(tmp_path: Path) -> None:
    values = {"a": StoredValue(b"1", "text/css", SOON), "b": StoredValue(b"2", "text/css", SOON)}
    exported(tmp_path, values)
    (tmp_path / MANIFEST_PATH).write_bytes((tmp_path / MANIFEST_PATH).read_bytes()[:-9])
    assert exported(tmp_path, values) == 1
    assert found(tmp_path) == values


def test_links_are_neither_followed_nor_replaced(folder: Path, tmp_path: Path) -> None:
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/file").write_bytes(b"precious")
    folder.mkdir()
    (folder / "way").symlink_to(tmp_path / "outside")
    (folder / "file").symlink_to(tmp_path / "outside/file")
    os.mkfifo(folder / "pipe")
    values = {path: plain(b"overwritten") for path in ("way", "way/file", "way/new", "file", "pipe")}
    exported(folder, values)
    there = {file.key for file in find_source_files(folder, "") if isinstance(file, SourceFile)}
    assert there == values.keys()
    assert names(tmp_path / "outside") == {"file"}
    assert (tmp_path / "outside/file").read_bytes() == b"precious"


def test_one_export_at_a_time(folder: Path) -> None:
    with TargetDirectory(folder), pytest.raises(CommandFailed, match="another export"), TargetDirectory(folder):
        pass
