"""Decodes a file or a pipe piece by piece, whatever its encoding and line endings are, and decompresses gzip."""

from __future__ import annotations

import codecs
import gzip
import io
import json
import os
import stat
import zlib
from collections.abc import Iterator

from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.api.parsers.text_values import BYTE_ORDER_MARK
from kvstore.tools.transfer.formats.records import InvalidInput, Position, Warnings

CHUNK_BYTES = 1 << 16
"""The size of one read. The format is detected from the first chunk, so it must have room for a title and a header."""
RECORD_CHARACTERS_MAX = 3 * VALUE_BYTES_CEILING // 2
"""The longest line or JSON record, without its escapes. It has room for the largest value in base64."""
ESCAPE_CHARACTERS_MAX = 5
"""What an escape such as \\u0000 adds to the length of a character."""
RECORD_LINES_MAX = 500_000
"""The most lines of one record. It limits the time for an unclosed quote."""
TOO_LONG = f"the record is too large: no node accepts a value of more than {VALUE_BYTES_CEILING:,} bytes"
UNDECODABLE = "\udcff"
"""The character that replaces invalid bytes, so that a reader can report their line. Valid text never contains it."""

_ERROR_HANDLER = "kvstore-import"
codecs.register_error(_ERROR_HANDLER, lambda error: (UNDECODABLE, getattr(error, "end", 0)))


def room_in_record(characters: int, backslashes: int) -> int:
    """Return how many characters a record of this size may still grow by. The result is negative if it is too long."""
    return RECORD_CHARACTERS_MAX + ESCAPE_CHARACTERS_MAX * min(backslashes, VALUE_BYTES_CEILING) - characters


def _choose_encoding(start: bytes, requested: str | None) -> str:
    """Return the encoding of a file that begins with `start`. A byte order mark takes precedence over `requested`."""
    detected: str = json.detect_encoding(start)
    if detected in ("utf-8-sig", "utf-16", "utf-32"):
        return detected
    # Without a byte order mark, json recognizes UTF-16 only by a Latin first character, so also check a line break.
    if detected == "utf-8" and (newline := start.find(b"\n")) >= 0:
        unit = start[newline - newline % 2 :][:2]
        detected = {b"\n\0": "utf-16-le", b"\0\n": "utf-16-be"}.get(unit, detected)
    if requested is None or detected.startswith(f"{codecs.lookup(requested).name}-"):  # "utf-16" needs a byte order.
        return detected
    return requested


def _is_utf_8(start: bytes) -> bool:
    """Return whether a piece of a file is valid UTF-8 and not just ASCII."""
    text = codecs.getincrementaldecoder("utf-8")(_ERROR_HANDLER).decode(start)
    return UNDECODABLE not in text and not text.isascii()


class _CountingReader:
    """A binary stream that counts its bytes, and can show its first bytes in advance even if it is a pipe."""

    def __init__(self, file: io.FileIO) -> None:
        self._file = file
        self.bytes_read = 0
        self.start = b""
        self.start = self.read(2)

    def read(self, size: int) -> bytes:
        """Read `size` bytes, or fewer at the end of the stream."""
        data, self.start = self.start[:size], self.start[size:]
        while len(data) < size and (more := self._file.read(size - len(data))):
            data += more
            self.bytes_read += len(more)
        return data


class TextSource:
    """The text of the file that an import reads. It can be read only once."""

    def __init__(self, file: io.FileIO, encoding: str | None) -> None:
        """Read the start of the file. If `encoding` is None, it is detected."""
        status = os.fstat(file.fileno())
        self.size = status.st_size if stat.S_ISREG(status.st_mode) else None
        """The size of the file in bytes, or None for a pipe."""
        self.warnings = Warnings()
        self.raw = _CountingReader(file)
        is_compressed = self.raw.start == b"\x1f\x8b"
        self._stream = gzip.GzipFile(fileobj=self.raw, mode="rb") if is_compressed else self.raw  # type: ignore[call-overload]
        self._newlines = 0
        start = self._read_bytes()
        self._encoding = _choose_encoding(start, encoding)
        self._decoder = codecs.getincrementaldecoder(self._encoding)(_ERROR_HANDLER)
        self._may_be_misread = not codecs.lookup(self._encoding).name.startswith("utf")
        """Whether the first text outside ASCII has yet to show that the file is not UTF-8."""
        self.head = self._decode(start).lstrip(BYTE_ORDER_MARK)
        """The first chunk of the text."""

    def chunks(self) -> Iterator[str]:
        """Yield the whole text in pieces."""
        yield self.head
        while data := self._read_bytes():
            yield self._decode(data)
        yield self._decode(b"")

    def lines(self) -> Iterator[str]:
        """Yield each line with its line ending, which is LF, CRLF or CR. Raise InvalidInput for an undecodable line."""
        for number, line in enumerate(self._split_lines(), 1):
            self.check_decoded(Position(number), line)
            yield line

    def check_decoded(self, position: Position, text: str) -> None:
        """Raise InvalidInput if a piece of the text had bytes that are not valid in the file's encoding."""
        if UNDECODABLE in text:
            raise InvalidInput(
                position,
                f"the text is not valid {self._encoding.upper().removesuffix('-SIG')}; save the file as UTF-8, or name "
                "its encoding, such as --encoding windows-1252 for a file from Excel in Western Europe or America",
            )

    def _split_lines(self) -> Iterator[str]:
        pending: list[str] = []
        count = characters = backslashes = 0
        held = ""
        for chunk in self.chunks():
            lines = io.StringIO(held + chunk, newline="").readlines()
            last = lines.pop() if lines and not lines[-1].endswith("\n") else ""
            if lines:
                lines[0] = "".join([*pending, lines[0]])
                pending, count, characters, backslashes = [], count + len(lines), 0, 0
                yield from lines
            held = "\r" if last.endswith("\r") else ""  # The next chunk may start with its LF.
            pending.append(last.removesuffix("\r"))
            characters, backslashes = characters + len(last), backslashes + last.count("\\")
            if room_in_record(characters, backslashes) < 0:
                raise InvalidInput(Position(count + 1), TOO_LONG)
        if last := "".join([*pending, held]):
            yield last

    def _decode(self, data: bytes) -> str:
        if self._may_be_misread and not data.isascii():
            self._may_be_misread = False
            if _is_utf_8(data):
                cause = f"the file looks like UTF-8, which {self._encoding} would garble; omit --encoding"
                raise InvalidInput(Position(self._newlines + 1), cause)
        try:
            text = self._decoder.decode(data, final=not data)
        except UnicodeError as error:  # The UTF-16 decoder raises this for a missing byte order mark.
            raise InvalidInput(Position(self._newlines + 1), f"the text is not {self._encoding}: {error}") from None
        self._newlines += text.count("\n")
        return text

    def _read_bytes(self) -> bytes:
        try:
            data: bytes = self._stream.read(CHUNK_BYTES)
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            raise InvalidInput(Position(self._newlines + 1), f"the gzip data is corrupt ({error})") from None
        except OSError as error:
            raise InvalidInput(Position(self._newlines + 1), f"the file cannot be read: {error.strerror}") from None
        return data
