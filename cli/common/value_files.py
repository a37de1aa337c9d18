"""Values as commands are given them, and the files that they are written into."""

from __future__ import annotations

import os
import shlex
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import click

from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.cli.common.errors import CommandFailed
from kvstore.cli.common.output import note
from kvstore.cli.common.signals import run
from kvstore.errors import TooLarge

_IF_A_STORE = "to work on a file in place of nodes, name it before the command: kvstore --file PATH ..."


def read_limited(source: BinaryIO, json_bytes_max: int | None = None) -> bytes:
    """Read all of it, but raise TooLarge instead of reading more than any node accepts.

    json_bytes_max is the limit if the source is a JSON document that contains values, and not itself a value.
    """
    if json_bytes_max is not None:
        if len(document := source.read(json_bytes_max + 1)) > json_bytes_max:
            raise TooLarge(f"larger than {json_bytes_max:,} bytes, which is more JSON than any node accepts")
        return document
    value = source.read(VALUE_BYTES_CEILING + 1)
    if len(value) > VALUE_BYTES_CEILING:
        raise TooLarge(
            f"larger than {VALUE_BYTES_CEILING:,} bytes, which is more than any node takes; "
            "a node takes 1 MiB, if its --value-bytes-max does not say otherwise"
        )
    return value


def value_of(argument: str | None, file: str | None) -> bytes:
    """The bytes to write: those of the file, or of VALUE: `-` is stdin, `@FILE` a file, all else is itself.

    Raises UsageError.
    """
    if argument is None and file is None:
        raise click.UsageError("nothing was written: give a VALUE, or the file that has it with --file")
    if argument is not None and file is not None:
        raise click.UsageError(f"nothing was written: give a VALUE or --file, not both; {_IF_A_STORE}")
    if argument is None:
        return read_file(file or "")
    if argument == "-":
        return read_file("-")
    if not argument.startswith("@"):
        return os.fsencode(argument)
    try:
        return read_file(argument[1:])
    except click.UsageError as error:
        hint = f"to write the text itself: printf %s {shlex.quote(argument)} | kvstore put KEY -"
        raise click.UsageError(f"{error.message}; {hint}") from error


def read_file(path: str, json_bytes_max: int | None = None) -> bytes:
    """All of it; `-` is stdin. Raises UsageError."""
    named = "standard input" if path == "-" else repr(path)
    try:
        if path != "-":
            with Path(path).open("rb") as file:
                return read_limited(file, json_bytes_max)
        if sys.stdin.isatty():
            note("kvstore: what you type now is read; Ctrl-D at the beginning of a line ends it")
        return read_limited(sys.stdin.buffer, json_bytes_max)
    except OSError as error:
        raise click.UsageError(f"{named} can't be read, so nothing was written: {error.strerror}") from error
    except TooLarge as error:
        raise click.UsageError(f"nothing was written: {named} is {error}") from error


def refuse_store(path: Path) -> None:
    """Raises UsageError for a file that is a store: who names it to `get` hardly means it to be written over."""
    from kvstore.storage.shared_file.schema import is_shared_file  # noqa: PLC0415 - only who names a file pays for it

    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                if is_shared_file(file.read(100)):
                    raise click.UsageError(f"{str(path)!r} is a store, and the value would replace it; {_IF_A_STORE}")


def write_file(path: Path, value: bytes) -> None:
    """Lets the file have this value, or leaves it as it was; a pipe or a device gets it as it comes.

    Raises CommandFailed.
    """
    try:
        before = path.stat() if path.exists() else None
        if before is None or stat.S_ISREG(before.st_mode):
            run(_replace(path.resolve(), value, before))  # a symbolic link stays one
        else:
            path.write_bytes(value)
    except OSError as error:
        raise CommandFailed(f"{str(path)!r} can't be written and is as it was: {error.strerror}") from error


async def _replace(path: Path, value: bytes, before: os.stat_result | None) -> None:
    """It never waits for anything, so that no signal ends it before its time."""
    beside = path.with_name(f".kvstore-{os.getpid()}")
    try:
        with beside.open("wb") as file:
            if before is not None:
                beside.chmod(stat.S_IMODE(before.st_mode))
            file.write(value)
            file.flush()
            os.fsync(file.fileno())
        beside.replace(path)
    except OSError:
        beside.unlink(missing_ok=True)
        raise
