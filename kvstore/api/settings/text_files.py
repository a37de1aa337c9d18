"""Reads the text files that users supply, such as settings, access tokens and certificates.

The functions tolerate what editors, Windows and crashed programs leave behind: byte order marks, UTF-16, CRLF line
endings and a truncated last character. The message of a ValueError is a clause about the file, which the caller appends
to the file's name.
"""

from __future__ import annotations

import codecs
import gzip
import json
import os
import re
import tomllib
import zlib
from pathlib import Path
from typing import Any

from kvstore.api.settings.text_values import BYTE_ORDER_MARK, SECRET_BYTES_MIN, strip_quotes

_GZIP = b"\x1f\x8b"
TOKEN_CHARACTERS_MAX = 512
"""The maximum length of an access token in a token file."""


def read_text(path: Path) -> str:
    """Return the text of a file, with Unix line endings and without byte order marks. A gzip file is decompressed.

    A truncated last character is dropped. Raise OSError if the file cannot be read, and ValueError if it is not text.
    """
    content = path.read_bytes()
    if content.startswith(_GZIP):
        try:
            content = gzip.decompress(content)
        except (OSError, EOFError, zlib.error) as error:
            raise ValueError(f"the file is a corrupt gzip file ({error}); copy it again") from None
    decoder = codecs.getincrementaldecoder(json.detect_encoding(content))()
    try:
        text = decoder.decode(content)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} has a character that is not UTF-8; save the file as UTF-8") from None
    # Concatenated files can have a byte order mark in the middle.
    return text.replace("\r\n", "\n").replace("\r", "\n").replace(f"\n{BYTE_ORDER_MARK}", "\n").lstrip(BYTE_ORDER_MARK)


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
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        number = re.search(r"\(at line (\d+)", str(error))
        line = text.split("\n")[int(number[1]) - 1] if number else text.rstrip().rpartition("\n")[2]
        line = re.sub(r"(?i)((?:token|secret|key)[\w-]*\W+).*", r"\1...", line)
        raise ValueError(
            f'the file is not valid TOML: {error}, in {line.strip()!r}. Strings need quotes, as in name = "n1", and a '
            "boolean is true or false"
        ) from None
