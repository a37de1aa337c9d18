"""What a person or a pipe sees: data on stdout, everything else on stderr.

A table at a terminal, JSON when stdout goes anywhere else, unless -o says which.
"""

from __future__ import annotations

import codecs
import errno
import io
import json
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, TextIO

_BOLD = "\x1b[1m"
_PLAIN = "\x1b[0m"

Row = Mapping[str, Any]


def note(text: str) -> None:
    """One line for the person, on stderr."""
    print(text, file=sys.stderr, flush=True)


def wants_json(output: str | None) -> bool:
    """Whether to show JSON: as chosen with -o, else whenever stdout is no terminal."""
    return output == "json" or (output is None and not sys.stdout.isatty())


def escape_unprintable(text: str) -> str:
    """The text on one line, with control characters spelled out: a stranger's key must not steer the terminal."""
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode() for character in text
    )


def show_fields(fields: Row, output: str | None) -> None:
    """One thing and what is known of it."""
    if wants_json(output):
        print(json_text(fields))
    else:
        rows = [{"field": name, "value": value} for name, value in fields.items() if value is not None]
        print_table(rows, ["field", "value"], header=False)


def show_rows(name: str, rows: Sequence[Row], columns: Sequence[str], output: str | None, **extra_fields: Any) -> None:
    """A list of things: a table of `columns`, or a JSON object with all of it under `name` beside `around`."""
    if wants_json(output):
        print(json_text({**extra_fields, name: rows}))
    else:
        print_table(rows, columns)


class RowStream:
    """The same for more rows than memory should hold: page by page, as one JSON document or as tables."""

    def __init__(self, name: str, columns: Sequence[str], output: str | None) -> None:
        self._json_prefix = f"{{{json.dumps(name)}: ["
        self._columns = columns
        self._json = wants_json(output)
        self._row_count = 0

    def __enter__(self) -> RowStream:
        return self

    def add(self, rows: Sequence[Row]) -> None:
        """Shows these rows now."""
        if not self._json:
            print_table(rows, self._columns)
            return
        for row in rows:
            sys.stdout.write((",\n" if self._row_count else f"{self._json_prefix}\n") + json_text(row))
            self._row_count += 1
        sys.stdout.flush()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        # Cut short by an error, the document stays open: nobody shall take half a listing for all of it.
        if self._json and error_type is None:
            sys.stdout.write("\n]}\n" if self._row_count else f"{self._json_prefix}\n]}}\n")


def write_bytes(value: bytes) -> None:
    """A value's bytes as they are, on stdout."""
    sys.stdout.buffer.write(value)
    sys.stdout.buffer.flush()


def json_text(value: Any) -> str:
    """Return the value as JSON that stays valid when it is printed to stdout.

    Characters outside ASCII become JSON escapes, unless stdout is UTF-8 and can encode all of them.
    """
    if codecs.lookup(sys.stdout.encoding or "ascii").name == "utf-8":
        with suppress(UnicodeEncodeError):  # a file name that is not UTF-8 holds lone surrogates
            text = json.dumps(value, ensure_ascii=False)
            text.encode()
            return text
    return json.dumps(value)


def print_table(rows: Sequence[Row], columns: Sequence[str], header: bool = True) -> None:
    """A table as wide as the terminal, or 80 columns elsewhere. It goes without empty columns where it must."""
    import shutil  # noqa: PLC0415 - it loads three compression libraries

    from kvstore.cli.common.table import table_lines, table_width  # noqa: PLC0415 - only who sees a table pays for it

    width = shutil.get_terminal_size().columns
    titles = [[column.replace("_", " ") for column in columns]] if header else []
    cells = titles + [[_format_cell(row.get(column)) for column in columns] for row in rows]
    if table_width(cells) > width:
        nonempty = [
            index for index, column in enumerate(columns) if any(row.get(column) not in (None, "") for row in rows)
        ]
        cells = [[row[index] for index in nonempty] for row in cells]
    for number, line in enumerate(table_lines(cells, width)):
        is_title = header and number == 0 and sys.stdout.isatty()
        print(f"{_BOLD}{line}{_PLAIN}" if is_title else line)


def _format_cell(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return escape_unprintable(value) if isinstance(value, str) else json_text(value)


class OutputFailed(Exception):
    """Standard output took not all of what was printed."""

    def __init__(self, reason: OSError) -> None:
        super().__init__(f"the answer can't be written to standard output: {reason.strerror}")
        is_closed_windows_pipe = sys.platform == "win32" and reason.errno == errno.EINVAL
        self.reader_is_gone = isinstance(reason, BrokenPipeError) or is_closed_windows_pipe


class _Stdout(io.FileIO):
    """Says once that it takes nothing any more. What follows leads nowhere: Python would try again at its end."""

    def write(self, data: bytes) -> int | None:  # type: ignore[override]
        """As ever, or raises OutputFailed."""
        try:
            return super().write(data)
        except OSError as error:
            os.dup2(os.open(os.devnull, os.O_WRONLY), self.fileno())
            raise OutputFailed(error) from error


class _Stderr(io.FileIO):
    """Where nobody can read what we say, the work goes on all the same."""

    def write(self, data: bytes) -> int | None:  # type: ignore[override]
        """As ever, or nothing is written."""
        try:
            return super().write(data)
        except OSError:
            return len(data)


def prepare_streams() -> None:
    """Makes standard streams of all three, whatever our caller did to them.

    One that is closed leads nowhere, and reading from it fails: the next file that anybody opens would take its place
    else, and what is printed would end in that. A command that we start finds them so, too.
    """
    while (descriptor := os.open(os.devnull, os.O_WRONLY)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    sys.stdin = sys.stdin or os.fdopen(0)
    sys.stdout = _wrap_as_text(_Stdout(1, "w", closefd=False), sys.stdout)
    sys.stderr = _wrap_as_text(_Stderr(2, "w", closefd=False), sys.stderr)


def _wrap_as_text(raw: io.FileIO, original: TextIO | None) -> TextIO:
    """The stream with the settings that it had. What its encoding lacks is spelled out."""
    if sys.platform == "win32" and original is not None and original.isatty():
        return original  # a Windows console needs Python's own stream to show Unicode
    buffered = io.BufferedWriter(raw)
    if not isinstance(original, io.TextIOWrapper):
        return io.TextIOWrapper(buffered)
    return io.TextIOWrapper(
        buffered,
        original.encoding,
        "backslashreplace" if original.errors == "strict" or original.encoding == "ascii" else original.errors,
        line_buffering=original.line_buffering,
        write_through=original.write_through,
    )
