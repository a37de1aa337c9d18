"""Reads the text files that users supply, such as settings, access tokens and certificates.

A file may be UTF-8 or UTF-16, with a byte order mark and any line endings. The message of a ValueError is a clause
about the file, which the caller appends to the file's name.
"""

import codecs
import gzip
import io
import json
import os
import re
import tomllib
import zlib
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Any

from kvstore.api.parsers.text_values import BYTE_ORDER_MARK, SECRET_BYTES_MIN, strip_quotes

TOKEN_CHARACTERS_MAX = 512
"""The maximum length of an access token in a token file."""
TEXT_BYTES_MAX = 1 << 20
"""The maximum size of a file with settings, a token or a key."""
NESTING_MAX = 100
"""The most levels of tables in TOML, and of arrays and objects in a history."""
TOO_DEEP = f"more than {NESTING_MAX} levels are nested in each other"
UNDECODABLE = "\udcff"
"""The character that replaces invalid bytes, so that a reader can report their line. Valid text never contains it."""
MARK_UNDECODABLE = "kvstore-mark-undecodable"
"""The name of the codec error handler that inserts UNDECODABLE."""
GZIP_ERRORS = (gzip.BadGzipFile, EOFError, zlib.error)
_CHUNK_BYTES = 1 << 16
_LONG_DOTTED_KEY = rf"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){{{NESTING_MAX}}}"""
"""Matches a TOML key with too many parts. The memory that tomllib needs grows with the square of their number."""

codecs.register_error(MARK_UNDECODABLE, lambda error: (UNDECODABLE, getattr(error, "end", 0)))


def decode_text(content: bytes, errors: str = "strict") -> str:
    """Decode the content of a file that is UTF-8, UTF-16 or UTF-32, with or without a byte order mark."""
    return content.decode(json.detect_encoding(content), errors)


def read_text(path: Path, bytes_max: int = TEXT_BYTES_MAX, errors: str = MARK_UNDECODABLE) -> str:
    """Return the text of a small file with Unix line endings. Pass `errors="replace"` to accept invalid bytes.

    Raise OSError if the file cannot be read, and ValueError if it is not text or has more than `bytes_max` bytes.
    """
    with path.open("rb") as file:
        content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise ValueError(f"the file is larger than the limit of {bytes_max:,} bytes; check the path")
    return _checked_text(re.sub("\r\n?", "\n", decode_text(content, errors)))


def read_chunks(path: Path, *, allow_gzip: bool = False) -> Iterator[str]:
    """Yield the text of a file of any size in pieces, with Unix line endings. Raise OSError or ValueError.

    An invalid last character is dropped, because a program that crashes can leave a part of one.
    """
    try:
        with (
            path.open("rb") as file,
            open_stream(file, _CHUNK_BYTES, allow_gzip=allow_gzip) as stream,
            io.TextIOWrapper(stream, json.detect_encoding(stream.peek()), MARK_UNDECODABLE) as text,
        ):
            line, previous, chunk = 1, "\n", text.read(_CHUNK_BYTES)
            while chunk:
                following = text.read(_CHUNK_BYTES)
                yield _checked_text(chunk if following else chunk.removesuffix(UNDECODABLE), line, previous)
                line, previous, chunk = line + chunk.count("\n"), chunk[-1], following
    except GZIP_ERRORS as error:
        raise ValueError(f"the file is a corrupt gzip file ({error}); copy it again") from None


def open_stream(file: io.BufferedReader, peek_bytes: int, *, allow_gzip: bool) -> io.BufferedReader:
    """Return the content of a buffered file as a stream whose first peek() shows `peek_bytes`, even from a pipe."""
    stream: io.BufferedReader = io.BufferedReader(file, peek_bytes)
    if allow_gzip and stream.peek().startswith(b"\x1f\x8b"):
        return io.BufferedReader(gzip.GzipFile(fileobj=stream), peek_bytes)
    return stream


def _checked_text(text: str, first_line: int = 1, previous: str = "\n") -> str:
    """Raise ValueError for invalid bytes. Remove the byte order marks that concatenated files have at line starts.

    `previous` is the character before the text.
    """
    if (offset := text.find(UNDECODABLE)) >= 0:
        line = first_line + text.count("\n", 0, offset)
        raise ValueError(f"line {line} has a character that is not UTF-8; save the file as UTF-8, without compression")
    return re.sub(f"\n{BYTE_ORDER_MARK}+", "\n", previous + text)[1:]


def split_lines(chunks: Iterable[str], characters_max: int) -> Iterator[str]:
    """Split text as `str.split("\\n")` does. Raise ValueError for a line of more than `characters_max` characters."""
    pending: list[str] = []
    number, length = 1, 0
    for chunk in chunks:
        first, *others = chunk.split("\n")
        pending.append(first)
        length += len(first)
        if length > characters_max:
            raise ValueError(f"line {number} is longer than the limit of {characters_max:,} characters")
        if others:
            yield "".join(pending)
            yield from others[:-1]
            pending, number, length = others[-1:], number + len(others), len(others[-1])
    yield "".join(pending)


def is_nested_too_deeply(value: list[Any] | dict[str, Any]) -> bool:
    """Return whether a parsed document has more than NESTING_MAX levels of lists and dictionaries."""
    level = [value]
    for _ in range(NESTING_MAX):
        children = chain.from_iterable(each.values() if isinstance(each, dict) else each for each in level)
        if not (level := [child for child in children if isinstance(child, list | dict)]):
            return False
    return True


def read_token(path: Path) -> str:
    """Return the access token in a file. Raise OSError or ValueError, whose message never quotes the file's content."""
    token = strip_quotes(read_text(path))
    if not re.fullmatch(f"[!-~]{{{SECRET_BYTES_MIN},{TOKEN_CHARACTERS_MAX}}}", token):
        raise ValueError(
            f"an access token must be one line of {SECRET_BYTES_MIN} to {TOKEN_CHARACTERS_MAX} ASCII characters "
            "without spaces, such as the output of `openssl rand -hex 32`"
        )
    return token


def redact_path(text: str) -> str:
    """Quote the path of a secret file for an error message, unless the user may have passed the secret itself."""
    is_path = os.path.exists(text) or re.fullmatch(r"(~|\.*)/[a-z.][^+=\n]*|[^\n]*\.[a-z]{1,6}", text)
    return repr(text) if is_path or len(text) < SECRET_BYTES_MIN else "(not shown, because it may be the secret itself)"


def read_toml(path: Path) -> dict[str, Any]:
    """Parse a TOML file. Raise OSError if the file cannot be read, and ValueError if it is not valid TOML."""
    text = read_text(path)
    if re.search(_LONG_DOTTED_KEY, text):
        raise ValueError(TOO_DEEP)
    try:
        table = tomllib.loads(text)
    except RecursionError:
        raise ValueError(TOO_DEEP) from None
    except tomllib.TOMLDecodeError as error:
        number = re.search(r"\(at line (\d+)", str(error))
        line = text.split("\n")[int(number[1]) - 1] if number else text.rstrip().rpartition("\n")[2]
        line = re.sub(r"(?i)((?:token|secret|key)[\w-]*\W+).*", r"\1...", line.strip()[:200])
        raise ValueError(
            f'the file is not valid TOML: {error}, in {line!r}. Strings need quotes, as in name = "n1", and a '
            "boolean is true or false"
        ) from None
    if is_nested_too_deeply(table):
        raise ValueError(TOO_DEEP)
    return table
