"""Text files as editors, Windows and crashed programs leave them: the one place that makes text of a file's bytes."""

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

from kvstore.api.text_values import BYTE_ORDER_MARK, SECRET_BYTES_MIN, strip_quotes

_GZIP = b"\x1f\x8b"
TOKEN_CHARACTERS_MAX = 512


def read_text(path: Path) -> str:
    """The file's text, with lines that end in \\n and without byte order marks; unpacked if it was packed by gzip.

    A last character that was cut off is left out. Raises OSError, and ValueError with a text that says what is wrong
    with the file, and what to do.
    """
    content = path.read_bytes()
    if content.startswith(_GZIP):
        try:
            content = gzip.decompress(content)
        except (OSError, EOFError, zlib.error) as error:
            raise ValueError(f"it was packed by gzip and is damaged ({error}): copy it once more") from None
    decoder = codecs.getincrementaldecoder(json.detect_encoding(content))()
    try:
        text = decoder.decode(content)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} has a character that is not UTF-8: save the file as UTF-8") from None
    # Files that were joined have a mark in the middle.
    return text.replace("\r\n", "\n").replace("\r", "\n").replace(f"\n{BYTE_ORDER_MARK}", "\n").lstrip(BYTE_ORDER_MARK)


def read_token(path: Path) -> str:
    """The token that the file holds. Raises as read_text does, without a word of what it holds."""
    token = strip_quotes(read_text(path))
    if not re.fullmatch(f"[!-~]{{{SECRET_BYTES_MIN},{TOKEN_CHARACTERS_MAX}}}", token):
        raise ValueError(
            f"a token is one line of {SECRET_BYTES_MIN} to {TOKEN_CHARACTERS_MAX} ASCII characters without blanks, "
            "such as `openssl rand -hex 32` prints"
        )
    return token


def redact_path(text: str) -> str:
    """For errors: what was given as the file of a secret, unless it may be the secret itself."""
    is_path = os.path.exists(text) or re.fullmatch(r"(~|\.*)/[a-z.][^+=\n]*|[^\n]*\.[a-z]{1,6}", text)
    return repr(text) if is_path or len(text) < SECRET_BYTES_MIN else "a text that may be the secret itself"


def read_toml(path: Path) -> dict[str, Any]:
    """What the TOML file says. Raises as read_text does."""
    text = read_text(path)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        number = re.search(r"\(at line (\d+)", str(error))
        line = text.split("\n")[int(number[1]) - 1] if number else text.rstrip().rpartition("\n")[2]
        line = re.sub(r"(?i)((?:token|secret|key)[\w-]*\W+).*", r"\1...", line)
        raise ValueError(
            f'it is not TOML: {error}, in {line.strip()!r}. Texts stand in quotes, as in name = "n1"; a switch is true '
            "or false"
        ) from None
