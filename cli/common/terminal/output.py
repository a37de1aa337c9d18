"""Prints the output of commands. Data goes to stdout, and all other messages go to stderr.

Data is printed as a table if stdout is a terminal and as JSON otherwise, unless `-o` selects the format.
"""

import codecs
import errno
import io
import json
import os
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, TextIO

from kvstore.cli.common.terminal.interruptible_output import InterruptibleOutput
from kvstore.output_files import sync_file

_BOLD = "\x1b[1m"
_PLAIN = "\x1b[0m"

Row = Mapping[str, Any]


def note(text: str) -> None:
    """Print a message for the user on stderr."""
    print(text, file=sys.stderr, flush=True)


def wants_json(output: str | None) -> bool:
    """Return whether to print JSON: either `-o json` was given, or no format was given and stdout is not a terminal."""
    return output == "json" or (output is None and not sys.stdout.isatty())


def escape_unprintable(text: str) -> str:
    """Escape newlines and other control characters, so that an untrusted key or value cannot control the terminal."""
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode() for character in text
    )


def show_fields(fields: Row, output: str | None) -> None:
    """Print one object, as JSON or as a table with one row for each field that is not None."""
    if wants_json(output):
        print(json_text(fields))
    else:
        rows = [{"field": name, "value": value} for name, value in fields.items() if value is not None]
        print_table(rows, ["field", "value"], header=False)


def show_rows(name: str, rows: Sequence[Row], columns: Sequence[str], output: str | None, **extra_fields: Any) -> None:
    """Print a list of objects, as JSON or as a table.

    Args:
        name: The JSON field that holds the list.
        rows: The objects to print. The JSON output includes all their fields.
        columns: The fields that the table shows.
        output: The value of `-o`.
        **extra_fields: More top-level fields for the JSON output.
    """
    if wants_json(output):
        print(json_text({**extra_fields, name: rows}))
    else:
        print_table(rows, columns)


class RowStream:
    """Prints a list that may not fit in memory, page by page, as one JSON document or as one table per page."""

    def __init__(self, name: str, columns: Sequence[str], output: str | None, fields: Row | None = None) -> None:
        """`fields` come before the list in the JSON document, and are left out of a table."""
        before = "".join(f"{json.dumps(field)}: {json_text(value)}, " for field, value in (fields or {}).items())
        self._json_prefix = f"{{{before}{json.dumps(name)}: ["
        self._columns = columns
        self._json = wants_json(output)
        self._row_count = 0

    def __enter__(self) -> RowStream:
        return self

    def add(self, rows: Sequence[Row]) -> None:
        """Print one page of rows immediately."""
        if not self._json:
            print_table(rows, self._columns)
            return
        for row in rows:
            sys.stdout.write((",\n" if self._row_count else f"{self._json_prefix}\n") + json_text(row))
            self._row_count += 1
        sys.stdout.flush()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        # After an error the JSON document is left unclosed, so that a partial list cannot be mistaken for a complete
        # one.
        if self._json and error_type is None:
            sys.stdout.write("\n]}\n" if self._row_count else f"{self._json_prefix}\n]}}\n")


def write_bytes(value: bytes) -> None:
    """Write a value's raw bytes to stdout."""
    sys.stdout.buffer.write(value)
    sys.stdout.buffer.flush()


def json_text(value: Any) -> str:
    """Return the value as JSON that stays valid when it is printed to stdout.

    Characters outside ASCII become JSON escapes, unless stdout is UTF-8 and can encode all of them. Control
    characters always do.
    """
    if codecs.lookup(sys.stdout.encoding or "ascii").name == "utf-8":
        with suppress(UnicodeEncodeError):  # a file name that is not UTF-8 holds lone surrogates
            text = json.dumps(value, ensure_ascii=False)
            text.encode()
            return re.sub("[\x7f-\x9f]", lambda control: f"\\u{ord(control[0]):04x}", text)
    return json.dumps(value)


def print_table(rows: Sequence[Row], columns: Sequence[str], header: bool = True) -> None:
    """Print a table that fits the terminal's width, or 80 columns without a terminal.

    If the table is too wide, columns that are empty in every row are dropped.
    """
    import shutil  # noqa: PLC0415 - it loads three compression libraries

    from kvstore.cli.common.terminal.table import table_lines, table_width  # noqa: PLC0415 - rich is slow to import

    width = shutil.get_terminal_size().columns
    titles = [[column.replace("_", " ") for column in columns]] if header else []
    cells = titles + [[_format_cell(row.get(column)) for column in columns] for row in rows]
    if rows and table_width(cells) > width:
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
    """Raised when a write to stdout fails, for example because the pipe is closed or the disk is full."""

    def __init__(self, reason: OSError) -> None:
        super().__init__(f"Cannot write to standard output: {reason.strerror}")
        is_closed_windows_pipe = sys.platform == "win32" and reason.errno == errno.EINVAL
        self.reader_is_gone = isinstance(reason, BrokenPipeError) or is_closed_windows_pipe


class _Stdout(InterruptibleOutput):
    """The raw stdout stream, which raises OutputFailed on the first write error and then discards all output.

    Without the discarding, Python would fail again when it flushes stdout at exit.
    """

    needs_sync = False

    def write(self, data: bytes) -> int | None:  # type: ignore[override]
        """Write to stdout. Raises OutputFailed if the write fails."""
        self.needs_sync = True
        try:
            return super().write(data)
        except OSError as error:
            self.discard_output()
            raise OutputFailed(error) from error


class _Stderr(InterruptibleOutput):
    """The raw stderr stream, which ignores write errors so that a command continues even if nobody can see its
    messages.
    """

    def write(self, data: bytes) -> int | None:  # type: ignore[override]
        """Write to stderr, and drop the data if the write fails."""
        try:
            return super().write(data)
        except OSError:
            return len(data)

    def abandon(self) -> None:
        """Give up on the reader. Lost messages do not change the command's exit code."""
        self.discard_output()


def sync_stdout() -> None:
    """Flush stdout, and sync it if it is a file to which the command has written. Raises OutputFailed."""
    sys.stdout.flush()
    raw = getattr(getattr(sys.stdout, "buffer", None), "raw", None)
    if isinstance(raw, _Stdout) and raw.needs_sync:
        raw.needs_sync = False
        try:
            sync_file(raw, Path("/proc/self/fd/1"))  # Only Linux has this link to the file's name.
        except OSError as error:
            raise OutputFailed(error) from error


def prepare_streams() -> None:
    """Make sure that stdin, stdout and stderr exist, and install the error handling for stdout and stderr.

    A closed standard descriptor is reopened write-only on the null device, so writes are discarded and reads fail.
    Otherwise the next file that the process opens would get that descriptor, and printed text would end up in the file.
    Child processes inherit the reopened descriptors.
    """
    while (descriptor := os.open(os.devnull, os.O_WRONLY)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    sys.stdin = sys.stdin or os.fdopen(0)
    sys.stdout = _wrap_as_text(_Stdout(1), sys.stdout)
    sys.stderr = _wrap_as_text(_Stderr(2), sys.stderr)


def _wrap_as_text(raw: io.FileIO, original: TextIO | None) -> TextIO:
    """Wrap a raw stream with the settings of the original text stream. Unencodable characters are escaped."""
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
