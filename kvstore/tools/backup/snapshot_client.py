"""Downloads a snapshot from a cluster, and restores a backup into one. Each request can be retried at any node."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from kvstore.api.bodies.snapshot_pages import PACKED_SNAPSHOT_TYPE, SnapshotIntentResolver, SnapshotPage
from kvstore.api.paths import ACCEPT_PARTIAL, RESTORE, SNAPSHOTS
from kvstore.backends.cluster.encoding.responses import decode_response
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.cluster.model.locks.forgetting import RETENTION_MS
from kvstore.cluster.model.snapshot_bodies import USUAL_LEAD_MS_MAX, RestorePart, Snapshot
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import KvstoreError
from kvstore.storage.ballot import EPOCH_MS, ballot_of
from kvstore.tools.backup.chain import chain_entries, in_blocks
from kvstore.tools.backup.file import Backup, OnProgress

BEGIN_TIMEOUT_S = 10.0
"""How long to retry the request that starts a snapshot or a restore."""
STEP_TIMEOUT_S = 60.0
"""How long to retry a request in the middle of a snapshot download or a restore.

This is long enough for a node to restart, so that progress is not lost.
"""
DELETE_TIMEOUT_S = 2.0
"""How long to retry the request that deletes a snapshot. A failure of that request is ignored."""
CONCURRENT_PARTS = 4
"""The number of restore requests in flight. The replicas then have work while they wait for a disk commit."""


class SnapshotDownload:
    """An async context manager that creates a snapshot in the cluster, reads its entries, and deletes it on exit.

    Its methods raise KvstoreError. The code `snapshot-gone` means that the caller must start again with a new snapshot.
    """

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._next_page: asyncio.Task[SnapshotPage] | None = None
        self.omitted: set[str] = set()
        self.is_saved = False
        """The caller sets this when the backup is on disk, so that the nodes update their last-backup metric."""

    async def __aenter__(self) -> SnapshotDownload:
        self.snapshot = await _post(self._nodes, SNAPSHOTS, {}, Snapshot, BEGIN_TIMEOUT_S)
        self._path = f"{SNAPSHOTS}/{self.snapshot.name}"
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._next_page:
            self._next_page.cancel()
            await asyncio.gather(self._next_page, return_exceptions=True)
        query = {"saved": "true"} if self.is_saved else {}
        request = Request("DELETE", self._path, query, may_repeat=True, is_timed=False)
        with suppress(KvstoreError):
            await self._nodes.send(request, DELETE_TIMEOUT_S)

    async def blocks(self, on_progress: OnProgress) -> AsyncIterator[list[SnapshotEntry]]:
        """Yield the snapshot's entries in key order, page by page, and report the estimated progress after each page.

        The nodes prepare the next page while the caller works on the current one.
        """
        resolver = SnapshotIntentResolver(self.snapshot.moment_ms)
        values_read = 0
        self._next_page = asyncio.ensure_future(self._fetch_page(b""))
        while self._next_page:
            page = await self._next_page
            self._next_page = None if page.next is None else asyncio.ensure_future(self._fetch_page(page.next))
            await asyncio.sleep(0)  # The task must send its request before the caller's work blocks the event loop.
            yield resolver.resolve(page.entries)
            self.omitted.update(page.lacks)
            values_read += page.values
            on_progress(1 if page.next is None else min(0.99, values_read / max(self.snapshot.values, 1)))

    async def _fetch_page(self, after: bytes) -> SnapshotPage:
        accept = f"{PACKED_SNAPSHOT_TYPE}, application/json"
        return await _post(self._nodes, self._path, {"after": after}, SnapshotPage, STEP_TIMEOUT_S, Accept=accept)


async def restore(
    nodes: Nodes,
    chain: Sequence[Backup],
    on_written: Callable[[Sequence[SnapshotEntry]], None],
    *,
    keep_tokens: bool = False,
) -> None:
    """Write the keys of a full backup and its incremental backups into a cluster.

    Backup.check() must have been called on each backup. `on_written` is called once with an empty list when the cluster
    has accepted the restore, and then with each batch of entries that was written. Raises KvstoreError, BackupError or
    OSError.
    """
    maxima = [(backup.trailer.version, backup.trailer.fence, backup.trailer.value_bytes) for backup in chain]
    version, fence, value_bytes = map(max, zip(*maxima, strict=True))
    moment_ms = chain[-1].header.moment_ms
    # The backup lacks the locks that were forgotten. Their tokens are older than this, and new ones exceed `version`.
    forgotten_ms = max(moment_ms - RETENTION_MS, EPOCH_MS) + 1
    version, fence = max(version, ballot_of(forgotten_ms, 0, 0)), max(fence, forgotten_ms)
    part = RestorePart(chain[-1].header.name, version, fence, value_bytes, keep_tokens=keep_tokens)
    if (lead_ms := part.lead_ms(moment_ms)) > USUAL_LEAD_MS_MAX:
        part = part.with_margin(moment_ms, age_ms=SystemClock().wall_ms() - moment_ms)
    else:
        await asyncio.sleep(lead_ms / 1000)  # The old cluster may have kept this lead until it stopped.

    async def send(entries: Sequence[SnapshotEntry], timeout_s: float = STEP_TIMEOUT_S) -> None:
        await _post(nodes, RESTORE, replace(part, entries=tuple(entries)), dict, timeout_s)
        on_written(entries)

    await send((), BEGIN_TIMEOUT_S)
    await for_each_concurrently(in_blocks(chain_entries(chain)), send, CONCURRENT_PARTS)
    await _post(nodes, RESTORE, replace(part, is_last=True), dict, STEP_TIMEOUT_S)


async def accept_partial(nodes: Nodes) -> bool:
    """End an unfinished restore and keep what it wrote. Return False if there was none. Raises KvstoreError."""
    return (await _post(nodes, ACCEPT_PARTIAL, {}, dict[str, bool], BEGIN_TIMEOUT_S))["accepted"]


async def _post[T](nodes: Nodes, path: str, body: object, kind: type[T], timeout_s: float, **headers: str) -> T:
    def decode(response: NodeResponse) -> T:
        """Decode JSON, or the MessagePack in which nodes send the pages of a snapshot."""
        if response.headers.get("Content-Type") == PACKED_SNAPSHOT_TYPE:
            return msgspec.msgpack.decode(response.body, type=kind)
        return msgspec.json.decode(response.body, type=kind)

    headers = {"Content-Type": "application/json", **headers}
    request = Request("POST", path, {}, headers, msgspec.json.encode(body), may_repeat=True, is_timed=False)
    response = await nodes.send(request, timeout_s)
    return decode_response(response, decode, is_read=not path.startswith(RESTORE))
