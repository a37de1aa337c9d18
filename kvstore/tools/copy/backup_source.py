"""Uses a backup as the source or the target of a copy. Everything here can raise BackupError and OSError."""

import asyncio
import secrets
from collections.abc import Iterator, Sequence
from itertools import takewhile
from math import inf
from pathlib import Path
from time import monotonic

from msgspec import msgpack

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.api.rules import validation
from kvstore.backends.file.store import FileStore
from kvstore.cluster.model.history import POLICY_AND_HISTORY_KEYS
from kvstore.cluster.model.keys import AFTER_INTERNAL_KEYS
from kvstore.cluster.model.locks.vote import VOTE_PREFIX, vote_key
from kvstore.cluster.model.policies import POLICIES_KEY, Policy, PolicyTable
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.cluster.runtime.workers import in_batches
from kvstore.errors import BadRequest, NotAllowed
from kvstore.storage.ballot import ballot_of
from kvstore.tools.backup.chain import chain_entries, chain_policies, in_blocks
from kvstore.tools.backup.encryption import EncryptionKey
from kvstore.tools.backup.file import FRAME_BYTES, Backup, BackupHeader, BackupWriter
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.pairs import KeyState, Pages
from kvstore.tools.copy.report import CopyReport
from kvstore.tools.copy.votes import VotePages, local_votes, votes_in


class BackupSource:
    """Lists the keys under a prefix in a full backup and its incremental backups, for copying or comparing."""

    def __init__(self, chain: Sequence[Backup], prefix: str) -> None:
        self.chain = chain
        self.prefix = prefix

    async def pages(self) -> Pages:
        """Yield pages of user keys in key order, without the keys that have expired since the backup was taken."""
        for page in in_batches(self._live_keys(), lambda item: item.size, FRAME_BYTES, LIST_LIMIT_MAX):
            yield page

    def _live_keys(self) -> Iterator[KeyState]:
        prefix = self.prefix.encode()
        offset_s = _monotonic_offset_s()
        for entry in chain_entries(self.chain):
            expires_s = entry.expires_at_ms / 1000 - offset_s if entry.expires_at_ms else inf
            if entry.key.startswith(prefix) and entry.is_user_value and expires_s > monotonic():
                yield KeyState(entry.key.decode(), entry.value or b"", entry.content_type, expires_s)

    async def count(self) -> int:
        """Return the approximate number of keys that pages() yields."""
        if len(self.chain) == 1 and not self.prefix:
            return self.chain[0].trailer.keys
        total = 0
        async for page in self.pages():
            total += len(page)
            await asyncio.sleep(0)
        return total

    async def policies(self) -> PolicyTable:
        return chain_policies(self.chain) or PolicyTable()

    async def replica_count(self) -> int:
        """Return the N of the cluster that the backup was taken from, or 0 if the backup does not record one."""
        return self.chain[-1].header.n

    @property
    def has_policies_or_history(self) -> bool:
        return any(entry.key.startswith(POLICY_AND_HISTORY_KEYS) for entry in self._internal())

    @property
    def has_votes_or_fences(self) -> bool:
        has_fences = any(backup.trailer.fence for backup in self.chain)
        return has_fences or any(entry.key.startswith(VOTE_PREFIX) for entry in self._internal())

    async def votes(self) -> VotePages:
        for block in in_blocks(self._internal()):
            yield votes_in(block, self.prefix)

    def _internal(self) -> Iterator[SnapshotEntry]:
        return takewhile(lambda entry: entry.key < AFTER_INTERNAL_KEYS, chain_entries(self.chain))


CopySource = StoreEndpoint | BackupSource
"""What a copy or a comparison can read keys and policies from."""


def merge(source: BackupSource, path: Path, key: EncryptionKey | None = None) -> Backup:
    """Merge a full backup and its incremental backups into one full backup at `path`, encrypted with `key` if given.

    Backup.check() must have been called on each backup.
    """
    last = source.chain[-1]
    header = BackupHeader(secrets.token_hex(16), last.header.moment_ms, last.header.cluster_id, n=last.header.n)
    with BackupWriter(path, header, key, source.prefix) as writer:
        for block in in_blocks(chain_entries(source.chain)):
            writer.add_block(block)
        writer.trailer.omitted = last.trailer.omitted
        return writer.finish()


async def restore_into_file(
    source: BackupSource, target: FileStore, timeout_s: float, *, with_votes: bool
) -> int | None:
    """Restore a whole backup into an empty file, and return the number of keys.

    Return None if the file is not empty. Backup.check() must have been called on each backup.
    """

    def entries() -> Iterator[SnapshotEntry]:
        return (entry for entry in chain_entries(source.chain) if with_votes or not entry.key.startswith(VOTE_PREFIX))

    highest_version = max(backup.trailer.version for backup in source.chain)
    highest_fence = max(backup.trailer.fence for backup in source.chain)
    return await target.backups(timeout_s).restore(entries, highest_version, highest_fence)


async def save_file(
    source: FileStore, prefix: str, timeout_s: float, path: Path, report: CopyReport, key: EncryptionKey | None
) -> Backup:
    """Write a backup of an embedded file at one moment, with its votes, fencing tokens, policies and history."""
    async with source.backups(timeout_s).snapshot() as snapshot:
        with BackupWriter(path, BackupHeader(secrets.token_hex(16), snapshot.moment_ms), key, prefix) as writer:
            for block in in_blocks(snapshot.entries(prefix)):
                writer.add_block(block)
                report.advance("copying", writer.trailer.keys)
                await asyncio.sleep(0)  # The event loop must handle Ctrl-C.
            if count := snapshot.corrupt_records:
                writer.trailer.omitted = (
                    f"{count:,} records of policies, history, votes or locks, which are corrupt in the file",
                )
            return writer.finish()


async def save(
    source: StoreEndpoint,
    path: Path,
    report: CopyReport,
    key: EncryptionKey | None = None,
) -> Backup:
    """Write a backup of a store that does not support snapshots, encrypted with `key` if given.

    Each page is read at a different time, so the backup is not consistent across keys if the store is being written.
    """
    now_ms = SystemClock().wall_ms()
    offset_s = _monotonic_offset_s()
    version = ballot_of(now_ms, 0, 0)
    with BackupWriter(path, BackupHeader(secrets.token_hex(16), now_ms), key, source.prefix) as writer:
        if policies := await _readable_policies(source, report):
            writer.add_block([SnapshotEntry(POLICIES_KEY, version, PolicyTable.starting_at(now_ms, policies).encode())])
        async for votes in local_votes(source, report.print_line):
            writer.add_block(
                [
                    SnapshotEntry(vote_key(name), version, msgpack.encode(vote), expires_at_ms=vote.expires_at_ms)
                    for name, vote in votes.items()
                ]
            )
        async for page in source.pages():
            block = []
            for item in page:
                expires_at_ms = 0 if item.expires_s == inf else int((offset_s + item.expires_s) * 1000)
                try:
                    item_key = validation.key(item.key.encode())
                    block.append(SnapshotEntry(item_key, version, item.value, item.content_type, expires_at_ms))
                except BadRequest as error:
                    report.record_refusal(item.key, error)
            writer.add_block(block)
            report.written = writer.trailer.keys
            report.advance("copying", report.written)
        return writer.finish()


async def _readable_policies(source: StoreEndpoint, report: CopyReport) -> dict[bytes, Policy]:
    try:
        return (await source.policies()).by_prefix
    except NotAllowed:
        report.print_line("policies are not copied, because the user of FROM may not read them")
        return {}


def _monotonic_offset_s() -> float:
    """Return the Unix time minus the monotonic time, for converting expiry times between the two clocks."""
    return SystemClock().wall_ms() / 1000 - monotonic()
