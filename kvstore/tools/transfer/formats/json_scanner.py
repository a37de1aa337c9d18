"""Walks through JSON text that may be larger than memory.

The scanner itself handles only the brackets and commas around the records. The standard library parses each record.
A large array or object stays text, because parsing it takes up to 30 bytes of memory for each character.
"""

import json
import re
from collections.abc import Iterator
from typing import Any

import msgspec

from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.tools.transfer.formats.records import InvalidInput, Position
from kvstore.tools.transfer.formats.text_source import TOO_LONG, TextSource, room_in_record

LOOKAHEAD_CHARACTERS = 16
"""A value or an error this close to the end of the buffer may be the result of a cut number, keyword or escape."""
PARSED_CHARACTERS_MAX = 1 << 19
"""The most text from which an array or an object is parsed."""
TOO_DEEP = "the JSON is nested too deeply"

_NOT_SPACE = re.compile("[^ \t\r\n\ufeff]")
"""Matches the start of a token. Concatenated files can have a byte order mark in the middle."""


_HINTS = {
    "#/": "remove the comment, because JSON has no comments",
    "`": "remove the Markdown code fence",
    "'“”": 'put strings in straight double quotes (")',
    "]}": "look for a trailing comma or a missing value",
}
"""The likely fix for a syntax error, by the characters at which the error is found."""


def _hint(found: str) -> str:
    return next((f"; {hint}" for characters, hint in _HINTS.items() if found and found in characters), "")


def _reject_constant(name: str) -> None:
    raise ValueError(f"{name} is not a JSON value")


_DECODER = json.JSONDecoder(object_pairs_hook=tuple, parse_constant=_reject_constant)
"""Decodes an object as a tuple of pairs, so that a repeated field can be detected."""


class JsonScanner:
    """A cursor in JSON text. Its methods raise InvalidInput if the text is not valid JSON."""

    def __init__(self, source: TextSource, chunks: Iterator[str] | None = None) -> None:
        """Start at the beginning of `chunks`, which is the whole text of the source by default."""
        self._source = source
        self._chunks = source.chunks() if chunks is None else chunks
        self._buffer = ""
        self._offset = 0
        self._line = 1
        self._entry: int | None = None

    @property
    def position(self) -> Position:
        return Position(self._line, self._entry)

    def peek(self) -> str:
        """Skip whitespace, and return the next character without consuming it. Return "" at the end of the text."""
        while (found := _NOT_SPACE.search(self._buffer, self._offset)) is None:
            self._advance(len(self._buffer))
            if not self._read_more():
                return ""
        self._advance(found.start())
        return found[0]

    def value(self) -> tuple[Any, str]:
        """Consume the next value, and return it together with its text. See small_value() for its type.

        An array or an object that may be large is returned as msgspec.Raw.
        """
        return self.small_value() or self._unparsed_value()

    def small_value(self) -> tuple[Any, str] | None:
        """Consume the next value, unless it is an array or an object that may be large. An object becomes pairs."""
        is_nested = self.peek() in ("[", "{")
        while not is_nested or len(self._buffer) - self._offset <= PARSED_CHARACTERS_MAX:
            try:
                value, end = _DECODER.raw_decode(self._buffer, self._offset)
            except json.JSONDecodeError as error:
                is_cut = self._is_near_end(error.pos) or error.msg.startswith("Unterminated string")
                if is_cut and self._read_more():
                    continue
                raise self._syntax_error(error) from None
            except RecursionError:
                raise InvalidInput(self.position, TOO_DEEP) from None
            except ValueError as error:
                raise InvalidInput(self.position, f"the JSON cannot be read: {error}") from None
            if not (self._is_near_end(end) and self._read_more()):
                return value, self._consume(end)
        return None

    def _unparsed_value(self) -> tuple[msgspec.Raw, str]:
        """Consume an array or an object. msgspec checks it without building it, and tells where other text follows."""
        size = 4 * LOOKAHEAD_CHARACTERS
        while True:
            while len(self._buffer) - self._offset < size and self._read_more():
                pass
            is_all = len(self._buffer) - self._offset < size
            data = self._buffer[self._offset : self._offset + size].encode(errors="replace")
            try:
                raw = msgspec.json.decode(data, type=msgspec.Raw)
            except RecursionError:
                raise InvalidInput(self.position, TOO_DEEP) from None
            except msgspec.DecodeError as error:
                found = re.search(r"\(byte (\d+)\)", str(error))
                end = int(found[1]) if found else len(data)
                if "trailing characters" in str(error):
                    raw = msgspec.json.decode(data[: end - 1], type=msgspec.Raw)
                elif is_all or end + LOOKAHEAD_CHARACTERS < len(data):
                    cause = str(error).removeprefix("JSON is malformed: ").lower()
                    raise InvalidInput(self.position, f"invalid JSON in the value that starts here: {cause}") from None
                elif size > VALUE_BYTES_CEILING:
                    raise InvalidInput(self.position, TOO_LONG) from None
                else:
                    size = min(4 * size, VALUE_BYTES_CEILING + 1)
                    continue
            return raw, self._consume(self._offset + len(str(raw, "utf-8")))

    def _consume(self, end: int) -> str:
        text = self._buffer[self._offset : end]
        self._source.check_decoded(self.position, text)
        self._advance(end)
        return text

    def elements(self) -> Iterator[Position]:
        """Consume an array, and yield the position of each element. The caller must consume the element."""
        self._expect("[")
        count = 0
        while self.peek() != "]":
            if count:
                self._expect(",", "]")
                self.peek()
            self._entry = count = count + 1
            yield self.position
        self._entry = None
        self._expect("]")

    def members(self) -> Iterator[str]:
        """Consume an object, and yield the name of each field. The caller must consume the field's value."""
        self._expect("{")
        is_first = True
        while self.peek() != "}":
            if not is_first:
                self._expect(",", "}")
            is_first = False
            if self.peek() != '"':
                self._expect('"')
            name = self.value()[0]
            self._expect(":")
            yield name
        self._expect("}")

    def _expect(self, character: str, *alternatives: str) -> None:
        if (found := self.peek()) != character:
            self._source.check_decoded(self.position, found)
            expected = " or ".join(map(repr, (character, *alternatives)))
            problem = f"found {found!r}" if found else "the file ends here, so it is incomplete"
            raise InvalidInput(self.position, f"invalid JSON: expected {expected}, but {problem}{_hint(found)}")
        self._offset += 1

    def _syntax_error(self, error: json.JSONDecodeError) -> InvalidInput:
        self._source.check_decoded(self.position, self._buffer[self._offset : error.pos + 1])
        if error.pos >= len(self._buffer):
            return InvalidInput(self.position, "invalid JSON: the file ends in this record, so it is incomplete")
        line = self._line + self._buffer.count("\n", self._offset, error.pos)
        cause = error.msg.removesuffix(" at").removesuffix(" starting")
        hint = _hint(self._buffer[error.pos]) if cause.startswith("Expecting") else ""
        where = "" if line == self._line else f" (noticed in line {line})"
        return InvalidInput(self.position, f"invalid JSON: {cause[0].lower()}{cause[1:]}{where}{hint}")

    def _is_near_end(self, offset: int) -> bool:
        return offset + LOOKAHEAD_CHARACTERS >= len(self._buffer)

    def _advance(self, offset: int) -> None:
        self._line += self._buffer.count("\n", self._offset, offset)
        self._offset = offset

    def _read_more(self) -> bool:
        """Double the unread part of the buffer, so that a long record is parsed only a few times.

        Return False and leave the buffer unchanged at the end of the text.
        """
        unread = len(self._buffer) - self._offset
        if (room := room_in_record(unread, self._buffer.count("\\", self._offset))) < 0:
            raise InvalidInput(self.position, TOO_LONG)
        pieces = []
        added = 0
        for chunk in self._chunks:
            pieces.append(chunk)
            added += len(chunk)
            if added > min(unread, room):
                break
        if added:
            self._buffer = "".join([self._buffer[self._offset :], *pieces])
            self._offset = 0
        return added > 0
