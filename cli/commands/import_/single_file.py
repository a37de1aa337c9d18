"""Runs the import of one file or of standard input, and reports the result."""

from __future__ import annotations

import io
import os
from typing import TYPE_CHECKING, Any

from kvstore.cli.commands.import_.formats.csv_layout import CsvOptions
from kvstore.cli.commands.import_.formats.detection import detect_format, read_records
from kvstore.cli.commands.import_.formats.records import InvalidInput
from kvstore.cli.commands.import_.formats.text_source import TextSource
from kvstore.cli.commands.import_.loader import Loader
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.signals import run
from kvstore.cli.common.terminal.output import escape_unprintable, note, show_fields
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cli.common.transfer.run import run_transfer

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient


def import_single_file(
    path: str,
    options: CliOptions,
    settings: dict[str, Any],
    *,
    file_format: str | None,
    encoding: str | None,
    dry_run: bool,
    skip_invalid: bool,
    allow_empty: bool,
    csv_options: CsvOptions,
) -> ExitCode:
    """Import a file, or standard input for `-`, and return the exit code. `settings` are those of `run_transfer()`."""
    name = "standard input" if path == "-" else path
    with _open(path) as file:
        try:
            source = TextSource(file, encoding)
            file_format = file_format or detect_format(source, os.path.basename(path))
        except InvalidInput as error:
            raise _failure(name, error, "Nothing was written.") from None
        records = read_records(source, file_format, allow_empty=allow_empty, csv_options=csv_options)
        loader = Loader(source, records, settings["prefix"], skip_invalid=skip_invalid)
        try:
            _run(loader, options, settings, dry_run=dry_run)
        except InvalidInput as error:
            written = "Nothing was written, because this is a dry run." if dry_run else loader.describe_written()
            raise _failure(name, error, written) from None
        finally:
            for message in source.warnings.messages():
                note(escape_unprintable(f"import: warning: {message}"))
    if not (loader.stored or loader.expired or loader.skipped):
        note(escape_unprintable(f"import: warning: {name} has no records"))
    counts = {"valid" if dry_run else "stored": loader.stored, "expired": loader.expired, "skipped": loader.skipped}
    show_fields({"format": file_format, **counts}, options.output)
    return ExitCode.UNEXPECTED if loader.skipped else ExitCode.DONE


def _open(path: str) -> io.FileIO:
    if path == "-" and os.isatty(0):
        note("kvstore: reading from the terminal; to finish, press Ctrl-D at the start of a line")
    try:
        return io.FileIO(0, closefd=False) if path == "-" else io.FileIO(path)
    except OSError as error:
        raise CommandFailed(f"Cannot read {path!r}: {error.strerror}. Nothing was written.", ExitCode.USAGE) from error


def _run(loader: Loader, options: CliOptions, settings: dict[str, Any], *, dry_run: bool) -> None:
    async def load(client: AsyncClient, _: str, concurrency: int, progress: ProgressDisplay) -> None:
        await loader.load(client, concurrency, progress)

    if dry_run:
        with ProgressDisplay() as progress:
            run(loader.load(None, 1, progress))
    else:
        run_transfer("import", options, load, describe_state=loader.describe_written, **settings)


def _failure(name: str, error: InvalidInput, written: str) -> CommandFailed:
    message = f"Cannot import {name}, {error.position}: {error}. {written}"
    return CommandFailed(escape_unprintable(message), ExitCode.USAGE)
