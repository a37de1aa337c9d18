"""The `import` command, which stores the records of a file or the files of a directory. `import` is a keyword."""

import io
import os
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click

from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import refuse_inherited_fence
from kvstore.cli.common.keys.value_files import TERMINAL_INPUT_NOTICE
from kvstore.cli.common.signals import run
from kvstore.cli.common.terminal.output import escape_unprintable, note, show_fields
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cli.common.transfer import run_transfer, show_transfer_report, transfer_options
from kvstore.tools.transfer.directory_import import check_files, import_files
from kvstore.tools.transfer.formats.csv_layout import DEFAULT_OPTIONS, CsvOptions, column_name
from kvstore.tools.transfer.formats.detection import FORMATS
from kvstore.tools.transfer.formats.records import InvalidInput
from kvstore.tools.transfer.loader import FileOptions, Loader


def _check_encoding(_: click.Context, __: click.Parameter, name: str | None) -> str | None:
    try:
        "a".encode(name or "utf-8")
    except LookupError, UnicodeError:
        raise click.BadParameter(f"{name!r} is not a known encoding. Examples are utf-8 and windows-1252.") from None
    return name or None


def _check_delimiter(_: click.Context, __: click.Parameter, text: str | None) -> str | None:
    delimiter = "\t" if text in ("tab", r"\t") else text
    if delimiter is not None and (len(delimiter) != 1 or delimiter in "\"'\r\n"):
        raise click.BadParameter(
            f"{text!r} is not a delimiter. Pass one character other than a quote, or the word tab."
        )
    return delimiter


def _check_csv_options(options: CsvOptions, file_format: str | None) -> None:
    key, value = ("1", "2") if options.no_header else ("key", "value")
    key = key if options.key_column is None else column_name(options.key_column)
    value = value if options.value_column is None else column_name(options.value_column)
    if file_format not in (None, "csv"):
        problem = "--key-column, --value-column, --no-header and --delimiter apply only to --format csv"
    elif options.no_header and not all(re.fullmatch("[1-9][0-9]{0,5}", column) for column in (key, value)):
        problem = "With --no-header, --key-column and --value-column take a column number, counted from 1"
    elif not (key and value) or key == value:
        problem = "--key-column and --value-column must name two different columns"
    else:
        return
    raise click.UsageError(f"{problem}. Nothing was written.")


@click.command("import")
@click.argument("path", metavar="FILE|DIR", type=click.Path(exists=True, allow_dash=True))
@click.option(
    "--format",
    "file_format",
    type=click.Choice(FORMATS, case_sensitive=False),
    help="Format of FILE. [default: detected from its contents and its name]",
)
@click.option(
    "--encoding",
    metavar="NAME",
    callback=_check_encoding,
    help="Encoding of FILE, such as windows-1252. [default: UTF-8 or UTF-16, as detected]",
)
@click.option("--key-column", metavar="NAME", help="CSV column that holds the keys. [default: key]")
@click.option("--value-column", metavar="NAME", help="CSV column that holds the values. [default: value]")
@click.option(
    "--no-header",
    is_flag=True,
    help="Read the first CSV row as data. Columns are then named by number, and the defaults are 1 and 2.",
)
@click.option(
    "--delimiter",
    metavar="CHAR",
    callback=_check_delimiter,
    help="Character between CSV cells, or the word tab. [default: detected from the first row]",
)
@click.option("--dry-run", is_flag=True, help="Check the input without contacting the store.")
@click.option("--skip-invalid", is_flag=True, help="Report the invalid records of FILE and continue, with exit code 1.")
@click.option("--allow-empty", is_flag=True, help="Accept an etcd dump in which no key has a value.")
@click.option("--allow-repeated", is_flag=True, help="Accept several values for a key, and keep the last one.")
@click.option(
    "--ignore-field",
    "ignored_fields",
    metavar="NAME",
    multiple=True,
    help="Leave out this JSON field or CSV column of each record. Can be repeated.",
)
@click.option(
    "--exclude",
    metavar="PATTERN",
    multiple=True,
    help="Leave out the files and directories in DIR that match, such as .git or '*.tmp'. Can be repeated.",
)
@transfer_options
@click.pass_obj
def import_command(
    options: CliOptions,
    /,
    path: str,
    prefix: str,
    concurrency: int,
    dry_run: bool,
    exclude: Sequence[str],
    **flags: Any,
) -> int:
    """Store the keys and values in FILE, or every file under DIR.

    FILE is JSON Lines, a JSON object of names and values, CSV, a Markdown table, a .env or Java .properties file, or
    the output of `etcdctl get -w json`, `consul kv export` or `kvstore list --values`. Use - for standard input.
    Existing keys are overwritten. A record that is invalid, or of which a part would be lost, stops the import with
    exit code 2, after the records before it have been written. If a key has several values, the last one is stored,
    and the exit code is 1, except in .env and .properties files.

    In DIR, each file's path is its key. Files that `kvstore export` wrote get their original keys, content types and
    expiry times back, and are not stored if they have expired. For other files, the extension determines the content
    type. Keys that already have the right value are not written again, so you can rerun the command to resume after an
    interruption. Symbolic links, special files, files whose names are not UTF-8 and files that are too large are
    skipped. The exit code is then 1.
    """
    if not dry_run:
        refuse_inherited_fence("An import")
    csv_options = CsvOptions(*map(flags.pop, ("key_column", "value_column", "no_header", "delimiter")))
    if csv_options != DEFAULT_OPTIONS:
        _check_csv_options(csv_options, flags["file_format"])
        flags["file_format"] = "csv"
    file_options = FileOptions(**flags, csv=csv_options)
    if path == "-" or not os.path.isdir(path):
        if exclude:
            raise click.UsageError("--exclude applies only to a directory. Nothing was written.")
        return _import_file(path, options, file_options, prefix, concurrency, dry_run)
    if file_options != FileOptions():
        raise click.UsageError(
            f"{path!r} is a directory, but --format, --encoding, --skip-invalid, --allow-empty, --allow-repeated, "
            "--ignore-field and the CSV options apply only to a file. Nothing was written."
        )
    if dry_run:
        report = check_files(Path(path), ProgressDisplay(), prefix, exclude)
    else:
        store_files = partial(import_files, Path(path), prefix=prefix, concurrency=concurrency, exclude=exclude)
        report = run_transfer("import", options, store_files)
    return show_transfer_report("import", report, options)


def _import_file(
    path: str, options: CliOptions, file_options: FileOptions, prefix: str, concurrency: int, dry_run: bool
) -> ExitCode:
    """Import a file, or standard input for `-`, and print the result."""
    name = "standard input" if path == "-" else path
    with _open(path) as file:
        try:
            loader = Loader(file, os.path.basename(path), file_options, prefix, 1 if dry_run else concurrency)
        except InvalidInput as error:
            raise _failure(name, error, "Nothing was written.") from None
        try:
            if dry_run:
                with ProgressDisplay() as progress:
                    run(loader.load(None, progress))
            else:
                run_transfer("import", options, loader.load, loader.describe_written)
        except InvalidInput as error:
            written = "Nothing was written, because this is a dry run." if dry_run else loader.describe_written()
            raise _failure(name, error, written) from None
        finally:
            for message in loader.warnings.messages():
                note(escape_unprintable(f"import: warning: {message}"))
    if not (loader.stored or loader.expired or loader.skipped):
        note(escape_unprintable(f"import: warning: {name} has no records"))
    counts = {"valid" if dry_run else "stored": loader.stored, "expired": loader.expired, "skipped": loader.skipped}
    show_fields({"format": loader.file_format, **counts}, options.output)
    if loader.lost:
        note(f"import: repeated keys lose {loader.lost:,} of the values; remove them, or pass --allow-repeated")
    return ExitCode.UNEXPECTED if loader.skipped or loader.lost else ExitCode.DONE


def _open(path: str) -> io.FileIO:
    if path == "-" and os.isatty(0):
        note(TERMINAL_INPUT_NOTICE)
    try:
        return io.FileIO(0, closefd=False) if path == "-" else io.FileIO(path)
    except OSError as error:
        raise CommandFailed(f"Cannot read {path!r}: {error.strerror}. Nothing was written.", ExitCode.USAGE) from error


def _failure(name: str, error: InvalidInput, written: str) -> CommandFailed:
    message = f"Cannot import {name}, {error.position}: {error}. {written}"
    return CommandFailed(escape_unprintable(message), ExitCode.USAGE)
