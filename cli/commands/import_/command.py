"""The command line of `kvstore import`, and the loop that stores the files of a directory."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.api import validation
from kvstore.api.limits import TTL_S_MIN, VALUE_BYTES_MAX
from kvstore.cli.commands.import_.formats.csv_layout import DEFAULT_OPTIONS, CsvOptions, column_name
from kvstore.cli.commands.import_.formats.detection import READERS
from kvstore.cli.commands.import_.single_file import import_single_file
from kvstore.cli.commands.import_.source_directory import SourceDirectory, SourceFile, read_source_file
from kvstore.cli.common.errors import ExitCode, describe_error, exit_code_of
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.terminal.output import escape_unprintable
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cli.common.transfer.export_format import StoredValue
from kvstore.cli.common.transfer.run import (
    SkippedFile,
    TransferReport,
    run_transfer,
    show_transfer_report,
    stored_value,
    transfer_options,
)
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import BadRequest, KvstoreError, NotAllowed, ReadFailed
from kvstore.values import Get, Value

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient

BLOCK_FILES = 256
"""The number of files that an import handles at a time. It is several times the highest `--concurrency`."""


def _check_encoding(_: click.Context, __: click.Parameter, name: str | None) -> str | None:
    try:
        "a".encode(name or "utf-8")
    except (LookupError, UnicodeError):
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
    type=click.Choice([*READERS], case_sensitive=False),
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
@click.option(
    "--exclude",
    metavar="PATTERN",
    multiple=True,
    help="Leave out the files and directories in DIR that match, such as .git or '*.tmp'. Can be repeated.",
)
@transfer_options
@click.pass_obj
def import_command(
    options: CliOptions, /, *, path: str, dry_run: bool, exclude: tuple[str, ...], **settings: Any
) -> int:
    """Store the keys and values in FILE, or every file under DIR.

    FILE is JSON Lines, a JSON object of names and values, CSV, a Markdown table, a .env or Java .properties file, or
    the output of `etcdctl get -w json`, `consul kv export` or `kvstore list --values`. Use - for standard input.
    Existing keys are overwritten, and the last record of a repeated key wins. An invalid record stops the import with
    exit code 2, after the records before it have been written.

    In DIR, each file's path is its key. Files that `kvstore export` wrote get their original keys, content types and
    expiry times back, and are not stored if they have expired. For other files, the extension determines the content
    type. Keys that already have the right value are not written again, so you can rerun the command to resume after an
    interruption. Symbolic links, special files, files whose names are not UTF-8 and files that are too large are
    skipped. The exit code is then 1.
    """
    file_settings = {name: settings.pop(name) for name in ("file_format", "encoding", "skip_invalid", "allow_empty")}
    csv_options = CsvOptions(*map(settings.pop, ("key_column", "value_column", "no_header", "delimiter")))
    if csv_options != DEFAULT_OPTIONS:
        _check_csv_options(csv_options, file_settings["file_format"])
        file_settings["file_format"] = "csv"
    if path == "-" or not os.path.isdir(path):
        if exclude:
            raise click.UsageError("--exclude applies only to a directory. Nothing was written.")
        return import_single_file(path, options, settings, dry_run=dry_run, csv_options=csv_options, **file_settings)
    if any(file_settings.values()):
        raise click.UsageError(
            f"{path!r} is a directory, but --format, --encoding, --skip-invalid, --allow-empty and the CSV options "
            "apply only to a file. Nothing was written."
        )
    if dry_run:
        report = _check_files(Path(path), settings["prefix"], exclude)
    else:
        report = run_transfer("import", options, partial(import_files, Path(path), exclude=exclude), **settings)
    return show_transfer_report("import", report, options)


def _check_files(directory: Path, prefix: str, exclude: Sequence[str]) -> TransferReport:
    """Read every file under a directory, and report those that a store with the default limits would reject."""
    source = SourceDirectory(directory, prefix, exclude)
    report = TransferReport({"valid": 0}, "expired")
    _warn_of_git_directory(source, ProgressDisplay())
    for file in source.files():
        if isinstance(file, SkippedFile):
            report.failed.append(file)
        elif isinstance(contents := read_source_file(directory, file), SkippedFile):
            report.failed.append(contents)
        elif file.expires_at is not None and file.expires_at <= datetime.now(UTC):
            report.warning_keys.append(file.key)
        else:
            try:
                validation.key(file.key.encode())
                validation.value_size(len(contents.value), VALUE_BYTES_MAX)
                report.counts["valid"] += 1
            except BadRequest as error:
                report.failed.append(SkippedFile(file.path, error.detail))
    return report


def _warn_of_git_directory(source: SourceDirectory, progress: ProgressDisplay) -> None:
    if source.git_directory is not None:
        path = escape_unprintable(source.git_directory)
        progress.print_line(f"import: warning: the Git repository {path} is included; to omit it, pass --exclude .git")


async def import_files(
    directory: Path,
    client: AsyncClient,
    prefix: str,
    concurrency: int,
    progress: ProgressDisplay,
    exclude: Sequence[str] = (),
) -> TransferReport:
    """Store every file under a directory, and return the report.

    A problem with a single file goes into the report. A problem that affects all files raises KvstoreError or
    CommandFailed.
    """
    source = await asyncio.to_thread(SourceDirectory, directory, prefix, exclude)
    _warn_of_git_directory(source, progress)
    report = TransferReport({"stored": 0, "unchanged": 0}, "expired")
    has_keys = await _has_readable_keys(client, prefix)

    async def import_file(file: SourceFile, found: StoredValue | KvstoreError | None) -> None:
        contents = await asyncio.to_thread(read_source_file, directory, file)
        try:
            if isinstance(contents, SkippedFile):
                report.failed.append(contents)
            elif contents.matches(await _read_again(client, file.key) if isinstance(found, KvstoreError) else found):
                report.counts["unchanged"] += 1
            elif await _put_unless_expired(client, file.key, contents):
                report.counts["stored"] += 1
            else:
                report.warning_keys.append(file.key)
        except BadRequest as error:
            if exit_code_of(error) is not ExitCode.USAGE:
                raise
            report.failed.append(SkippedFile(file.path, describe_error(error)))  # The other files may still be valid.
        progress.advance()

    progress.start(source.file_count)
    remaining = source.files()
    while block := await asyncio.to_thread(lambda: [*islice(remaining, BLOCK_FILES)]):
        report.failed += [skipped for skipped in block if isinstance(skipped, SkippedFile)]
        files = [file for file in block if isinstance(file, SourceFile)]
        results = await client.batch([Get(file.key) for file in files]) if has_keys else [None] * len(files)
        stored = [stored_value(result) if isinstance(result, Value) else result for result in results]
        pairs = zip(files, stored, strict=True)
        await for_each_concurrently(pairs, lambda pair: import_file(*pair), concurrency)
    return report


async def _has_readable_keys(client: AsyncClient, prefix: str) -> bool:
    """Return True if the store has a key with this prefix that the client may read."""
    try:
        return bool([entry async for entry in client.list(prefix, limit=1)])
    except NotAllowed as error:
        if "needs" not in error.fields:
            raise
        return False  # A token without read permission may still have write permission.


async def _read_again(client: AsyncClient, key: str) -> StoredValue | None:
    """Read a key whose read failed in a batch, for example because the values did not fit into the response.

    Return None if the key does not exist, if its record is corrupt, or if the store rejects the read. The write then
    replaces the value or reports the problem.
    """
    try:
        found = await client.get(key)
    except (BadRequest, NotAllowed):
        return None
    except ReadFailed as error:
        if error.code != "damaged":
            raise
        return None
    return None if found is None else stored_value(found)


async def _put_unless_expired(client: AsyncClient, key: str, stored: StoredValue) -> bool:
    """Write a value with its original expiry time. Return False without writing if that time has (almost) passed."""
    ttl_s = None if stored.expires_at is None else (stored.expires_at - datetime.now(UTC)).total_seconds()
    if ttl_s is not None and ttl_s < TTL_S_MIN:
        return False
    await client.put(key, stored.value, ttl=ttl_s, content_type=stored.content_type)
    return True
