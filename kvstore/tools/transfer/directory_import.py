"""Stores the files of a directory as keys.

The stored values are read in batches and compared byte for byte with their files, unless the prefix has no keys yet.
"""

import asyncio
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.api.limits import TTL_S_MIN, VALUE_BYTES_MAX
from kvstore.api.rules import validation
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import BadRequest, KvstoreError, NotAllowed, ReadFailed
from kvstore.tools.errors import describe_error, is_invalid_request, without_outcome
from kvstore.tools.progress import Progress
from kvstore.tools.transfer.export_format import StoredValue, stored_value
from kvstore.tools.transfer.report import SkippedFile, TransferReport
from kvstore.tools.transfer.source_directory import SourceDirectory, SourceFile, read_source_file
from kvstore.values import Get, Value

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient

BLOCK_FILES = 256
"""The number of files that an import handles at a time. It is several times the highest `--concurrency`."""


def check_files(directory: Path, progress: Progress, prefix: str, exclude: Sequence[str]) -> TransferReport:
    """Read every file under a directory, and report those that a store with the default limits would reject."""
    source = SourceDirectory(directory, prefix, exclude)
    report = TransferReport({"valid": 0}, "expired")
    _warn_of_git_directory(source, progress)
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


def _warn_of_git_directory(source: SourceDirectory, progress: Progress) -> None:
    if (path := source.git_directory) is not None:
        progress.warn(f"import: warning: the Git repository {path} is included; to omit it, pass --exclude .git")


async def import_files(
    directory: Path, client: AsyncClient, progress: Progress, prefix: str, concurrency: int, exclude: Sequence[str] = ()
) -> TransferReport:
    """Store every file under a directory, and return the report.

    A problem with a single file goes into the report. A problem that affects all files raises KvstoreError or
    ToolFailed.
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
            if not is_invalid_request(error):
                raise
            # The other files may still be valid.
            report.failed.append(SkippedFile(file.path, without_outcome(describe_error(error))))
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
    except BadRequest, NotAllowed:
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
