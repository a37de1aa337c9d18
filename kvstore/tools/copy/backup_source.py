"""Uses a backup as the source or the target of a copy. Everything here can raise BackupError and OSError."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterator, Sequence
from math import inf
from pathlib import Path
from time import monotonic

from kvstore.api import validation
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.errors import BadRequest
from kvstore.storage.ballot import ballot_of
from kvstore.tools.backup.chain import chain_blocks, chain_entries
from kvstore.tools.backup.encryption import EncryptionKey
from kvstore.tools.backup.file import (
    FRAME_BYTES,
    Backup,
    BackupHeader,
    BackupWriter,
    entries_under,
    entry_size,
    omitted_by_prefix,
)
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.pairs import KeyState, Pages
from kvstore.tools.copy.report import CopyReport


class BackupSource:
    """Lists the keys under a prefix in a full backup and its incremental backups, for copying or comparing."""

    def __init__(self, chain: Sequence[Backup], prefix: str) -> None:
        self.chain = chain
        self.prefix = prefix

    async def pages(self) -> Pages:
        """Yield pages of user keys in key order, without the keys that have expired since the backup was taken."""
        page = []
        size = 0
        offset_s = _monotonic_offset_s()
        for entry in self.entries():
            expires_s = entry.expires_at_ms / 1000 - offset_s if entry.expires_at_ms else inf
            if entry.is_user_value and expires_s > monotonic():
                page.append(KeyState(entry.key.decode(), entry.value or b"", entry.content_type, expires_s))
                size += entry_size(entry)
            if size > FRAME_BYTES:
                yield page
                page = []
                size = 0
        if page:
            yield page

    async def count(self) -> int:
        """Return the approximate number of keys that pages() yields."""
        if len(self.chain) == 1 and not self.prefix:
            return self.chain[0].trailer.keys
        total = 0
        async for page in self.pages():
            total += len(page)
            await asyncio.sleep(0)
        return total

    def entries(self) -> Iterator[SnapshotEntry]:
        """Return the backup's entries under the prefix.

        With an empty prefix, they include internal data such as access tokens.
        """
        prefix = self.prefix.encode()
        return (entry for entry in chain_entries(self.chain) if entry.key.startswith(prefix))


def merge(source: BackupSource, path: Path, key: EncryptionKey | None = None) -> Backup:
    """Merge a full backup and its incremental backups into one full backup at `path`, encrypted with `key` if given.

    Backup.check() must have been called on each backup.
    """
    last = source.chain[-1]
    with BackupWriter(
        path, BackupHeader(secrets.token_hex(16), last.header.moment_ms, last.header.cluster_id), key
    ) as writer:
        for block in chain_blocks(source.chain):
            writer.add_block(entries_under(source.prefix, block))
        writer.trailer.omitted = (*last.trailer.omitted, *omitted_by_prefix(source.prefix))
        return writer.finish()


async def save(source: StoreEndpoint, path: Path, report: CopyReport, key: EncryptionKey | None = None) -> Backup:
    """Write a backup of a store that does not support snapshots, encrypted with `key` if given.

    Each page is read at a different time, so the backup is not consistent across keys if the store is being written.
    """
    now_ms = SystemClock().wall_ms()
    offset_s = _monotonic_offset_s()
    version = ballot_of(now_ms, 0, 0)
    with BackupWriter(path, BackupHeader(secrets.token_hex(16), now_ms), key) as writer:
        async for page in source.pages():
            block = []
            for item in page:
                expires_at_ms = 0 if item.expires_s == inf else int((offset_s + item.expires_s) * 1000)
                try:
                    block.append(
                        SnapshotEntry(
                            validation.key(item.key.encode()), version, item.value, item.content_type, expires_at_ms
                        )
                    )
                except BadRequest as error:
                    report.record_refusal(item.key, error)
            writer.add_block(block)
            report.written = writer.trailer.keys
            report.advance("copying", report.written)
        writer.trailer.omitted = omitted_by_prefix(source.prefix)
        return writer.finish()


def _monotonic_offset_s() -> float:
    """Return the Unix time minus the monotonic time, for converting expiry times between the two clocks."""
    return SystemClock().wall_ms() / 1000 - monotonic()
