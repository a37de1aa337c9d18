"""The files that users supply are read as editors save them, and a file that is not text is refused with its cause."""

import gzip
from pathlib import Path

import pytest

from kvstore.api.parsers.text_files import read_chunks, read_text

TEXT = "# für n1\nzone = 'a'\n"


def read_stream(path: Path) -> str:
    return "".join(read_chunks(path))


@pytest.mark.parametrize("read", [read_text, read_stream])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
def test_concatenated_files_are_read_in_every_encoding(tmp_path: Path, read, encoding: str, ending: str) -> None:
    (path := tmp_path / "file").write_bytes(TEXT.replace("\n", ending).encode(encoding) * 2)
    assert read(path) == TEXT * 2


@pytest.mark.parametrize("read", [read_text, read_stream])
@pytest.mark.parametrize(
    ("content", "cause"),
    [(b"a\n" * 50_000 + b"f\xfcr\n", "line 50001 .* not UTF-8"), (gzip.compress(b"a"), "without compression")],
    ids=["latin-1", "gzip"],
)
def test_file_that_is_not_text_is_refused(tmp_path: Path, read, content: bytes, cause: str) -> None:
    (path := tmp_path / "file").write_bytes(content)
    with pytest.raises(ValueError, match=cause):
        read(path)


def test_stream_drops_a_truncated_last_character(tmp_path: Path) -> None:
    (path := tmp_path / "file").write_bytes("a\nü".encode()[:-1])
    assert read_stream(path) == "a\n"
