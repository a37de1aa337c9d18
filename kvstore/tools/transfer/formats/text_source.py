"""Decodes a file or a pipe piece by piece, whatever its encoding and line endings are, and decompresses gzip."""

import codecs
import io
import json
import os
import stat
from collections.abc import Callable, Iterator
from itertools import count

from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.api.parsers.text_files import GZIP_ERRORS, MARK_UNDECODABLE, UNDECODABLE, open_stream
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
_LONG_READ_MIN = 1 << 22
"""The least that is added to a very long line at once, so that the line is copied only a few times."""
_READ_ERRORS = (*GZIP_ERRORS, OSError, UnicodeError)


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


class TextSource:
    """The text of the file that an import reads. It can be read only once."""

    def __init__(self, file: io.FileIO, encoding: str | None) -> None:
        """Read the start of the file. If `encoding` is None, it is detected."""
        status = os.fstat(file.fileno())
        self.size = status.st_size if stat.S_ISREG(status.st_mode) else None
        """The size of the file in bytes, or None for a pipe."""
        self.warnings = Warnings()
        self.file = file
        self._line = 1
        try:
            buffered = open(file.fileno(), "rb", closefd=False)  # noqa: SIM115 - the caller closes the descriptor
            stream = open_stream(buffered, CHUNK_BYTES, allow_gzip=True)
            start = stream.peek()
            self._encoding = _choose_encoding(start, encoding)
            head = codecs.getincrementaldecoder(self._encoding)(MARK_UNDECODABLE).decode(start)
        except _READ_ERRORS as error:
            raise self._read_error(error) from None
        self._text = io.TextIOWrapper(stream, self._encoding, MARK_UNDECODABLE, newline="")
        self._may_be_misread = not codecs.lookup(self._encoding).name.startswith("utf")
        """Whether the first text outside ASCII has yet to show that the file is not UTF-8."""
        self._reject_misread_utf_8(start)
        self.head = head.lstrip(BYTE_ORDER_MARK)
        """The first chunk of the text."""

    def chunks(self) -> Iterator[str]:
        """Yield the whole text in pieces."""
        while chunk := self._read(self._text.read, CHUNK_BYTES):
            yield chunk

    def lines(self) -> Iterator[str]:
        """Yield each line with its line ending, which is LF, CRLF or CR. Raise InvalidInput for an undecodable line."""
        for number in count(1):
            line = piece = self._read(self._text.readline, RECORD_CHARACTERS_MAX + 1)
            while piece and not piece.endswith(("\n", "\r")):  # Escapes make room for a longer line.
                if (room := room_in_record(len(line), line.count("\\"))) < 0:
                    raise InvalidInput(Position(number), TOO_LONG)
                line += (piece := self._read(self._text.readline, max(room + 1, _LONG_READ_MIN)))
            if not line:
                return
            self.check_decoded(Position(number), line)
            yield line.lstrip(BYTE_ORDER_MARK) if number == 1 else line

    def check_decoded(self, position: Position, text: str) -> None:
        """Raise InvalidInput if a piece of the text had bytes that are not valid in the file's encoding."""
        if UNDECODABLE in text:
            raise InvalidInput(
                position,
                f"the text is not valid {self._encoding.upper().removesuffix('-SIG')}; save the file as UTF-8, or name "
                "its encoding, such as --encoding windows-1252 for a file from Excel in Western Europe or America",
            )

    def _read(self, read: Callable[[int], str], characters_max: int) -> str:
        try:
            text = read(characters_max)
            if self._may_be_misread:  # The bytes that an encoding lacks are mostly continuation bytes of UTF-8.
                content = text.replace(UNDECODABLE, "\udc80").encode(self._encoding, "surrogateescape")
                self._reject_misread_utf_8(content)
        except _READ_ERRORS as error:
            raise self._read_error(error) from None
        self._line += text.count("\n")
        return text

    def _read_error(self, error: Exception) -> InvalidInput:
        if isinstance(error, GZIP_ERRORS):
            return InvalidInput(Position(self._line), f"the gzip data is corrupt ({error})")
        if isinstance(error, OSError):
            return InvalidInput(Position(self._line), f"the file cannot be read: {error.strerror}")
        # The UTF-16 decoder raises UnicodeError for a missing byte order mark.
        return InvalidInput(Position(self._line), f"the text is not {self._encoding}: {error}")

    def _reject_misread_utf_8(self, content: bytes) -> None:
        if self._may_be_misread and not content.isascii():
            self._may_be_misread = False
            as_utf_8 = codecs.getincrementaldecoder("utf-8")(MARK_UNDECODABLE).decode(content)
            if UNDECODABLE not in as_utf_8 and not as_utf_8.isascii():
                cause = f"the file looks like UTF-8, which {self._encoding} would garble; omit --encoding"
                raise InvalidInput(Position(self._line), cause)
