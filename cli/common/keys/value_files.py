"""Reads the value for a write from an argument, a file or stdin, and saves the value of a read to a file."""

import os
import shlex
import sys
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import BinaryIO

import click

from kvstore.cli.common.errors import CommandFailed
from kvstore.cli.common.signals import run
from kvstore.cli.common.terminal.output import note
from kvstore.errors import TooLarge
from kvstore.output_files import NotSynced, replacing, write_in_place
from kvstore.tools.files import read_limited

TERMINAL_INPUT_NOTICE = "kvstore: reading from the terminal; to finish, press Ctrl-D at the start of a line"
_EMBEDDED_STORE_ADVICE = "To use the file as an embedded store, put --file before the command: kvstore --file PATH ..."
"""Advice for a user who may have confused two options that are both called `--file`.

After `put` or `get`, the option names a file with the value. Before the command name, it selects an embedded store.
"""


def _read_document(source: BinaryIO, bytes_max: int) -> bytes:
    if len(document := source.read(bytes_max + 1)) > bytes_max:
        raise TooLarge(f"the JSON input is larger than {bytes_max:,} bytes, which is more than any node accepts")
    return document


def read_value(argument: str | None, file: str | None) -> bytes:
    """Return the bytes that a command should write, given its VALUE argument and its `--file` option.

    As VALUE, `-` means stdin and `@FILE` means the contents of a file. Any other VALUE is used literally.

    Raises:
        UsageError: Both or neither of VALUE and `--file` are given, or the file is unreadable or too large.
    """
    if argument is None and file is None:
        raise click.UsageError("Missing value. Nothing was written. Give a VALUE, or --file to read it from a file.")
    if argument is not None and file is not None:
        raise click.UsageError(f"Give either VALUE or --file, not both. Nothing was written. {_EMBEDDED_STORE_ADVICE}")
    if argument is None:
        return read_file(file or "")
    if argument == "-":
        return read_file("-")
    if not argument.startswith("@"):
        return os.fsencode(argument)
    try:
        return read_file(argument[1:])
    except click.UsageError as error:
        hint = f"To store text that starts with @, run: printf %s {shlex.quote(argument)} | kvstore put KEY -"
        raise click.UsageError(f"{error.message} {hint}") from error


def read_file(path: str, json_bytes_max: int | None = None) -> bytes:
    """Return the contents of a file, or of stdin for `-`. Raises UsageError if the input is unreadable or too large.

    `json_bytes_max` is the limit if the file is a JSON document that contains values, and not a single value.
    """
    source_name = "standard input" if path == "-" else repr(path)
    try:
        if path == "-" and sys.stdin.isatty():
            note(TERMINAL_INPUT_NOTICE)
        with nullcontext(sys.stdin.buffer) if path == "-" else Path(path).open("rb") as file:
            return read_limited(file) if json_bytes_max is None else _read_document(file, json_bytes_max)
    except OSError as error:
        raise click.UsageError(f"Cannot read {source_name}: {error.strerror}. Nothing was written.") from error
    except TooLarge as error:
        raise click.UsageError(f"Too large: in {source_name}, {error}. Nothing was written.") from error


def refuse_to_overwrite_store(path: Path) -> None:
    """Raise UsageError if the output file of `get --file` is an embedded store, which the user surely wants to keep."""
    from kvstore.storage.shared_file.schema import is_shared_file  # noqa: PLC0415 - only needed with --file

    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                if is_shared_file(file.read(100)):
                    raise click.UsageError(
                        f"Refusing to overwrite {str(path)!r} with the value, because the file is an embedded store. "
                        f"{_EMBEDDED_STORE_ADVICE}"
                    )


def write_file(path: Path, value: bytes) -> None:
    """Save a value to a file. Raises CommandFailed if the file cannot be written.

    A regular file is replaced atomically, so it is unchanged after a failure. A pipe or a device is written directly.
    """
    try:
        if path.exists() and not path.is_file():
            write_in_place(path, value)
        else:
            run(_replace_atomically(path, value))
    except NotSynced:
        raise
    except OSError as error:
        raise CommandFailed(f"Cannot write {str(path)!r}: {error.strerror}. The file was not changed.") from error


async def _replace_atomically(path: Path, value: bytes) -> None:
    """Replace a file with the value.

    This function is a coroutine only so that Ctrl-C cannot leave the temporary file behind. Under `signals.run()`, a
    signal takes effect only at an `await`, and this function has none.
    """
    with replacing(path) as file:
        file.write(value)
