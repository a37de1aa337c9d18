"""Tests of the directory that `kvstore export` writes and `kvstore import` reads.

Every key must survive the round trip, every file must be written atomically, and nothing may be written outside the
directory or through a symbolic link.
"""

import os
import unicodedata
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from kvstore.tools.errors import ToolFailed
from kvstore.tools.transfer.export_format import (
    MANIFEST_PATH,
    METADATA_DIRECTORY,
    StoredValue,
)
from kvstore.tools.transfer.report import SkippedFile
from kvstore.tools.transfer.source_directory import SourceDirectory, SourceFile, read_source_file
from kvstore.tools.transfer.target_directory import TargetDirectory

OCTET_STREAM = "application/octet-stream"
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


def _make_case_insensitive(
    name: str, normalize_new_name: Callable[[str], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Patch the `os` function `name` to imitate a file system that ignores case and Unicode normalization."""
    original = getattr(os, name)

    def resolve(path: str, directory: int) -> str:
        matches = [entry for entry in os.listdir(directory) if _folded(entry) == _folded(path)]
        return matches[0] if matches else normalize_new_name(path)

    def call(path: Any, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("dir_fd") is not None:
            path = resolve(path, kwargs["dir_fd"])
        elif kwargs.get("dst_dir_fd") is not None:
            args = (resolve(args[0], kwargs["dst_dir_fd"]), *args[1:])
        return original(path, *args, **kwargs)

    monkeypatch.setattr(os, name, call)


def _folded(name: str) -> str:
    return unicodedata.normalize("NFD", unicodedata.normalize("NFD", name).casefold()).rstrip(". ") or name


@pytest.fixture(params=["plain", "no O_TMPFILE", "case-insensitive", "normalizes names"])
def directory(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a target directory on each of several imitated kinds of file system."""
    if request.param != "plain":
        monkeypatch.delattr(os, "O_TMPFILE", raising=False)
    if request.param in ("case-insensitive", "normalizes names"):
        normalizes = request.param == "normalizes names"
        for name in ("open", "mkdir", "unlink", "stat", "replace"):
            _make_case_insensitive(name, _normalize_name if normalizes else str, monkeypatch)
    return tmp_path / "target"


def _normalize_name(name: str) -> str:
    return unicodedata.normalize("NFD", name).rstrip(". ") or name


def file_names(directory: Path) -> set[str]:
    return {path.relative_to(directory).as_posix() for path in directory.rglob("*") if not path.is_dir()}


def binary_value(value: bytes) -> StoredValue:
    return StoredValue(value, OCTET_STREAM, None)


def export(directory: Path, values: dict[str, StoredValue]) -> int:
    """Export the values and return the number of files written."""
    with TargetDirectory(directory) as target:
        target.reserve_directories(values)
        return sum(target.store(key, stored) for key, stored in values.items())


def read_export(directory: Path) -> dict[str, StoredValue]:
    """Return the keys and values that an import reads from the directory."""
    imported = {}
    for file in SourceDirectory(directory, "").files():
        assert isinstance(file, SourceFile), file
        stored = read_source_file(directory, file)
        assert isinstance(stored, StoredValue), stored
        assert file.key not in imported
        imported[file.key] = stored
    return imported


@pytest.mark.quick_on("plain")
def test_every_key_round_trips_with_its_content_type_and_expiry(directory: Path) -> None:
    values = {
        key: StoredValue(key.encode(), (OCTET_STREAM, "text/plain")[index % 2], (None, None, SOON)[index % 3])
        for index, key in enumerate(KEYS)
    }
    assert export(directory, values) == len(KEYS)
    assert read_export(directory) == values
    assert export(directory, values) == 0
    assert read_export(directory) == values
    changed = {key: StoredValue(stored.value + b"!", "text/css", stored.expires_at) for key, stored in values.items()}
    assert export(directory, dict(reversed(changed.items()))) == len(KEYS)
    assert read_export(directory) == changed


def test_no_manifest_is_written_when_file_names_describe_every_value(directory: Path) -> None:
    values = {
        "a/b.txt": StoredValue(b"1", "text/plain", None),
        "a/c": binary_value(b""),
        "one more": binary_value(b"2"),
    }
    export(directory, values)
    assert export(directory, {**values, "a/c": binary_value(b"changed")}) == 1
    assert file_names(directory) == set(values)
    assert sorted(path.name for path in directory.iterdir()) == ["a", "one more"]


def test_import_sees_changed_added_and_deleted_files(directory: Path) -> None:
    values = {key: StoredValue(b"1", "text/css", SOON) for key in ("a", "a/b", "a/c", "d", "..")}
    export(directory, values)
    (directory / "a/b").write_bytes(b"changed")
    (directory / "a/new.html").write_bytes(b"added")
    (directory / "a/c").unlink()
    renamed_file = next(path for path in (directory / METADATA_DIRECTORY).iterdir() if path.read_bytes() == b"1")
    renamed_file.write_bytes(b"changed, too")
    imported = read_export(directory)
    assert imported.pop("a/new.html") == StoredValue(b"added", "text/html", None)
    assert {(stored.content_type, stored.expires_at) for stored in imported.values()} == {("text/css", SOON)}
    assert sorted(stored.value for stored in imported.values()) == [b"1", b"1", b"changed", b"changed, too"]
    assert imported.keys() == values.keys() - {"a/c"}


def test_manifest_applies_when_importing_a_subdirectory_or_a_parent_directory(tmp_path: Path) -> None:
    values = {"docs/a": StoredValue(b"1", "text/css", SOON), "docs/a/b": StoredValue(b"2", "text/css", SOON)}
    export(tmp_path / "whole", values)
    assert read_export(tmp_path / "whole/docs") == {"a/b": values["docs/a/b"]}
    export(tmp_path / "parts/docs", {key.removeprefix("docs/"): stored for key, stored in values.items()})
    assert read_export(tmp_path / "parts") == values


def test_files_of_unrelated_keys_are_kept_and_reported(directory: Path) -> None:
    expired = StoredValue(b"old", OCTET_STREAM, datetime.now(UTC) - timedelta(seconds=1))
    export(
        directory,
        {"a": binary_value(b"1"), "b": binary_value(b"2"), "..": StoredValue(b"3", "text/css", None), "over": expired},
    )
    with TargetDirectory(directory) as target:
        target.store("a", binary_value(b"1"))
        assert target.unrelated_files().keys() == {"..", "b"}
    assert read_export(directory) == {
        **{"a": binary_value(b"1"), "b": binary_value(b"2"), "..": StoredValue(b"3", "text/css", None)},
        "over": expired,
    }


@pytest.mark.parametrize(
    "edit",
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
def test_manifest_is_readable_after_an_editor_changed_its_encoding_or_whitespace(
    tmp_path: Path, edit: Callable[[bytes], bytes]
) -> None:
    values = {"..": StoredValue(b"1", "text/css", SOON), "\u00e9": StoredValue(b"2", "text/css", None)}
    export(tmp_path, values)
    (tmp_path / MANIFEST_PATH).write_bytes(edit((tmp_path / MANIFEST_PATH).read_bytes()))
    assert read_export(tmp_path) == values
    assert export(tmp_path, values) == 0


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        (lambda text: text.replace(b"text/css", b"\xe9"), "line 3 .*save the file as UTF-8"),
        (lambda text: text.replace(b'"key"', b'"kye"'), "line 3 cannot be parsed: .*kye"),
        (lambda text: text.replace(b'Z"', b'"'), "line 3 cannot be parsed: .*timezone"),
        (lambda text: text.replace(b"text/css", b"text/css\\n"), "line 3 cannot be parsed: .*content_type"),
        (lambda text: text.replace(b"}\n", b"\n"), "line 3"),
        (lambda text: text[:-5], "line 3"),
        (lambda text: b"", "empty"),
    ],
)
def test_invalid_manifest_fails_the_import_with_its_line_number(
    tmp_path: Path, edit: Callable[[bytes], bytes], message: str
) -> None:
    export(tmp_path, {"..": StoredValue(b"1", "text/css", SOON)})
    (tmp_path / MANIFEST_PATH).write_bytes(edit((tmp_path / MANIFEST_PATH).read_bytes()))
    with pytest.raises(ToolFailed, match=message):
        read_export(tmp_path)


def test_renamed_file_without_a_manifest_entry_is_skipped(tmp_path: Path) -> None:
    export(tmp_path, {"..": binary_value(b"1")})
    (tmp_path / MANIFEST_PATH).unlink()
    assert [type(file) for file in SourceDirectory(tmp_path, "").files()] == [SkippedFile]


@pytest.mark.parametrize("failing_call", ["write", "replace"])
def test_killed_export_keeps_the_old_value_and_the_next_export_cleans_up(
    directory: Path, monkeypatch: pytest.MonkeyPatch, failing_call: str
) -> None:
    old = {"file": StoredValue(b"old", "text/css", SOON)}
    new = {"file": StoredValue(b"new", "text/html", None)}

    def crash(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    export(directory, old)
    with monkeypatch.context() as patch:
        patch.setattr(os, failing_call, crash)
        patch.setattr(os, "unlink", crash)  # as after SIGKILL, nothing is cleaned up
        with pytest.raises(KeyboardInterrupt):
            export(directory, new)
    assert len(file_names(directory)) > 2
    assert read_export(directory) == old
    export(directory, new)
    assert read_export(directory) == new
    assert file_names(directory) == {"file", MANIFEST_PATH}


def test_truncated_manifest_entry_is_rewritten(tmp_path: Path) -> None:
    values = {"a": StoredValue(b"1", "text/css", SOON), "b": StoredValue(b"2", "text/css", SOON)}
    export(tmp_path, values)
    (tmp_path / MANIFEST_PATH).write_bytes((tmp_path / MANIFEST_PATH).read_bytes()[:-9])
    assert export(tmp_path, values) == 1
    assert read_export(tmp_path) == values


def test_symbolic_links_and_special_files_are_neither_followed_nor_replaced(directory: Path, tmp_path: Path) -> None:
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/file").write_bytes(b"precious")
    directory.mkdir()
    (directory / "way").symlink_to(tmp_path / "outside")
    (directory / "file").symlink_to(tmp_path / "outside/file")
    os.mkfifo(directory / "pipe")
    values = {path: binary_value(b"overwritten") for path in ("way", "way/file", "way/new", "file", "pipe")}
    export(directory, values)
    imported = {file.key for file in SourceDirectory(directory, "").files() if isinstance(file, SourceFile)}
    assert imported == values.keys()
    assert file_names(tmp_path / "outside") == {"file"}
    assert (tmp_path / "outside/file").read_bytes() == b"precious"


def test_concurrent_export_to_the_same_directory_is_rejected(directory: Path) -> None:
    with TargetDirectory(directory), pytest.raises(ToolFailed, match="another export"), TargetDirectory(directory):
        pass
