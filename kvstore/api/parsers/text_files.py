"""Reads the text files that users supply, such as settings, access tokens and certificates.

The functions tolerate what editors, Windows and crashed programs leave behind: byte order marks, UTF-16, CRLF line
endings and a truncated last character. The message of a ValueError is a clause about the file, which the caller appends
to the file's name.
"""

from __future__ import annotations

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

_GZIP = b"\x1f\x8b"
TOKEN_CHARACTERS_MAX = 512
"""The maximum length of an access token in a token file."""
TEXT_BYTES_MAX = 1 << 20
"""The maximum size of a file with settings, a token or a key, after decompression."""
NESTING_MAX = 100
"""The most levels of tables in TOML, and of arrays and objects in a history."""
TOO_DEEP = f"more than {NESTING_MAX} levels are nested in each other"
_CHUNK_BYTES = 1 << 16
_LONG_DOTTED_KEY = rf"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){{{NESTING_MAX}}}"""
"""Matches a TOML key with too many parts. The memory that tomllib needs grows with the square of their number."""


class NotText(ValueError):
    """The file has bytes that are invalid in its encoding."""


def read_text(path: Path, bytes_max: int = TEXT_BYTES_MAX) -> str:
    """Return the whole text of a file. See read_chunks()."""
    return "".join(read_chunks(path, bytes_max))


def read_chunks(path: Path, bytes_max: int | None = None) -> Iterator[str]:
    """Yield the text of a file in pieces, with Unix line endings and without byte order marks.

    A gzip file is decompressed, and a truncated last character is dropped. Raise OSError if the file cannot be read,
    and ValueError if it is not text or has more than `bytes_max` bytes.
    """
    contents = read_binary_chunks(path, bytes_max)
    start = next(contents, b"")
    decoder = codecs.getincrementaldecoder(json.detect_encoding(start))()
    newlines = io.IncrementalNewlineDecoder(None, translate=True)
    line, previous = 1, "\n"
    for content in chain([start], contents, [b""]):
        try:
            text = newlines.decode(decoder.decode(content), final=not content)
        except UnicodeDecodeError as error:
            line += content.count(b"\n", 0, error.start)
            raise NotText(f"line {line} has a character that is not UTF-8; save the file as UTF-8") from None
        # Concatenated files can have a byte order mark in the middle.
        if text := re.sub(f"\n{BYTE_ORDER_MARK}+", "\n", previous + text)[1:]:
            line, previous = line + text.count("\n"), text[-1]
            yield text


def read_binary_chunks(path: Path, bytes_max: int | None) -> Iterator[bytes]:
    """Yield the decompressed content of a file in pieces. Raise OSError or ValueError."""
    with path.open("rb") as file:
        stream = gzip.GzipFile(fileobj=file) if file.peek(len(_GZIP)).startswith(_GZIP) else file
        size = 0
        try:
            while content := stream.read(_CHUNK_BYTES):
                size += len(content)
                if bytes_max is not None and size > bytes_max:
                    raise ValueError(f"the file is larger than the limit of {bytes_max:,} bytes; check the path")
                yield content
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            raise ValueError(f"the file is a corrupt gzip file ({error}); copy it again") from None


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
