"""Exports keys as the files of a directory. This module cannot be imported on Windows."""

import asyncio
from contextlib import closing
from threading import Event

from kvstore.client.async_client import AsyncClient
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.tools.errors import ToolFailed
from kvstore.tools.hidden_keys import NAMED_KEYS_MAX
from kvstore.tools.progress import Progress
from kvstore.tools.transfer.export_source import Item, open_source
from kvstore.tools.transfer.report import SkippedFile, TransferReport
from kvstore.tools.transfer.spool import ListedKeys
from kvstore.tools.transfer.target_directory import TargetDirectory

BLOCK_KEYS = 32
"""The number of files that a thread writes at a time. Handing over each file separately costs as much as writing it."""


async def export_keys(
    target: TargetDirectory, client: AsyncClient, progress: Progress, prefix: str, concurrency: int, snapshot: bool
) -> TransferReport:
    """Write each key that starts with `prefix` to a file whose path omits the prefix, and return the report.

    A problem with a single key goes into the report. A problem that affects all keys raises KvstoreError or
    ToolFailed, as does a file that belongs to no key. Without `snapshot`, keys that are created after the first listing
    are not exported.
    """
    report = TransferReport({"written": 0, "unchanged": 0, "gone": 0})
    must_stop = Event()
    total = 0

    def store_block(block: list[Item]) -> tuple[list[bool | SkippedFile], OSError | None]:
        """Return the result for each key until an error affects all keys, and that error if this block met it."""
        results: list[bool | SkippedFile] = []
        for key, stored in block:
            if must_stop.is_set():
                break
            try:
                results.append(target.store(key, stored))
            except OSError as error:
                if target.affects_all_keys(error):
                    must_stop.set()
                    return results, error
                results.append(SkippedFile(prefix + key, f"cannot be written: {error.strerror}"))
        return results, None

    async def export_block(block: list[Item]) -> None:
        results, error = await asyncio.to_thread(store_block, block)
        for result in results:
            if isinstance(result, SkippedFile):
                report.failed.append(result)
            else:
                report.counts["written" if result else "unchanged"] += 1
            progress.advance()
        if error is not None:
            exported = report.counts["written"] + report.counts["unchanged"]  # Other threads may have written more.
            raise ToolFailed(
                f"Cannot write to {target.path}: {error.strerror}. At least {exported} of {progress.total} keys "
                "were exported. Fix the problem, and run the same command again to resume."
            ) from error

    def count_gone(total_gone: int) -> None:
        while report.counts["gone"] < total_gone:
            report.counts["gone"] += 1
            progress.advance()

    unrelated = target.unrelated_files()
    async with open_source(client, progress, prefix, snapshot) as pages:
        with closing(ListedKeys()) as listed:
            # Whether a key can have its own path depends on later keys, so a first listing finds all the directories.
            async for page in pages(False):
                target.reserve_directories(key for key, _ in page)
                listed.append([key for key, _ in page])
                total += len(page)
                for key, _ in page:
                    unrelated.pop(key, None)
            _reject_unrelated_files(target, unrelated, "Nothing was written")
            listed.rewind()
            progress.start(total)
            async for page in pages(True):
                items = [(key, stored) for key, stored in page if listed.take(key)]
                count_gone(listed.skipped)
                blocks = (items[start : start + BLOCK_KEYS] for start in range(0, len(items), BLOCK_KEYS))
                await for_each_concurrently(blocks, export_block, concurrency)
            count_gone(report.counts["gone"] + total - progress.done)  # The other keys were not listed again.
    if not report.failed:  # The old file of a failed key is unmatched too.
        _reject_unrelated_files(target, target.unrelated_files(), "The other files are up to date")
    return report


def _reject_unrelated_files(target: TargetDirectory, path_by_key: dict[str, str], state: str) -> None:
    """Raise ToolFailed if there are such files. They are not deleted, because nothing records who wrote a file."""
    if paths := sorted(path_by_key.values()):
        names = ", ".join(map(repr, paths[:NAMED_KEYS_MAX]))
        more = f" and {len(paths) - NAMED_KEYS_MAX:,} more" if len(paths) > NAMED_KEYS_MAX else ""
        raise ToolFailed(
            f"Directory has other files: an import of {target.path} would store {names}{more}, which belong to no "
            f"exported key. {state}. Remove those files, or export to a new directory."
        )
