"""The command line of `kvstore import`, and the loop that stores the files."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import click

from kvstore.api.limits import TTL_S_MIN
from kvstore.cli.commands.import_.source_directory import SourceDirectory, SourceFile, read_source_file
from kvstore.cli.common.errors import ExitCode, describe_error, exit_code_of
from kvstore.cli.common.export_format import StoredValue
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.progress import ProgressDisplay
from kvstore.cli.common.transfer import (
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


@click.command("import")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, exists=True, file_okay=False))
@transfer_options
@click.pass_obj
def import_command(options: CliOptions, /, *, directory: Path, **settings: Any) -> int:
    """Store every file under DIR, with its path as the key.

    Files that `kvstore export` wrote get their original keys, content types and expiry times back, and are not stored
    if they have expired. For other files, the extension determines the content type. Keys that already have the right
    value are not written again, so you can rerun the command to resume after an interruption.

    Symbolic links, special files, files whose names are not UTF-8 and files that are too large are skipped. The exit
    code is then 1.
    """
    report = run_transfer("import", options, partial(import_files, directory), **settings)
    return show_transfer_report("import", report, options)


async def import_files(
    directory: Path, client: AsyncClient, prefix: str, concurrency: int, progress: ProgressDisplay
) -> TransferReport:
    """Store every file under a directory, and return the report.

    A problem with a single file goes into the report. A problem that affects all files raises KvstoreError or
    CommandFailed.
    """
    source = await asyncio.to_thread(SourceDirectory, directory, prefix)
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
        pairs = zip(files, cast("list[StoredValue | KvstoreError | None]", stored), strict=True)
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
