"""Reads a snapshot from a cluster, and restores one into a cluster. Every request may be repeated, at any node."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from kvstore.api.paths import ACCEPT_PARTIAL, RESTORE, SNAPSHOTS
from kvstore.api.snapshot_pages import SnapshotIntentResolver, SnapshotPage
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.older_nodes import ask_past_older
from kvstore.backends.cluster.responses import read
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.cluster.snapshots.restore import ENTRIES_MAX, RestorePart
from kvstore.cluster.snapshots.service import Snapshot
from kvstore.errors import KvstoreError
from kvstore.tools.backup.chain import entries_of
from kvstore.tools.backup.file import FRAME_BYTES, Backup, OnProgress, size_of

BEGIN_S = 10.0
STEP_S = 60.0
DROP_S = 2.0
"""How long a request is tried. What has begun is worth waiting for a restart."""
PARTS_AT_ONCE = 3
T = TypeVar("T")


class Reading:
    """One snapshot; an async context manager. Raises KvstoreError: `snapshot-gone` where it must be taken anew."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self.lacks: set[str] = set()
        self.is_saved = False
        """For the nodes' metrics: set it once a backup is on disk."""

    async def __aenter__(self) -> Reading:
        self.snapshot = await _post(self._nodes, SNAPSHOTS, {}, Snapshot, BEGIN_S)
        self._path = f"{SNAPSHOTS}/{self.snapshot.name}"
        return self

    async def __aexit__(self, *_: object) -> None:
        query = {"saved": "true"} if self.is_saved else {}
        with suppress(KvstoreError):
            await self._nodes.ask(Request("DELETE", self._path, query, may_repeat=True, is_timed=False), DROP_S)

    async def entries(self, on_progress: OnProgress) -> AsyncIterator[SnapshotEntry]:
        """In the order of their keys. The share is an estimate."""
        settling = SnapshotIntentResolver(self.snapshot.moment_ms)
        passed = 0
        after: bytes | None = b""
        while after is not None:
            page = await _post(self._nodes, self._path, {"after": after}, SnapshotPage, STEP_S)
            for entry in settling.resolve(page.entries):
                yield entry
            self.lacks.update(page.lacks)
            after = page.next
            passed = passed + page.values
            on_progress(1 if after is None else min(0.99, passed / max(self.snapshot.values, 1)))


async def restore(nodes: Nodes, chain: Sequence[Backup], on_written: Callable[[Sequence[SnapshotEntry]], None]) -> None:
    """Of a chain that was checked. on_written is first told of nothing, once the cluster has agreed.

    Raises KvstoreError, BackupError, OSError.
    """
    tails = [(one.tail.version, one.tail.fence, one.tail.value_bytes) for one in chain]
    version, fence, value_bytes = map(max, zip(*tails, strict=True))
    part = RestorePart(chain[-1].head.name, version, fence, value_bytes)

    async def send(entries: tuple[SnapshotEntry, ...], timeout_s: float = STEP_S) -> None:
        await _post(nodes, RESTORE, replace(part, entries=entries), dict, timeout_s)
        on_written(entries)

    await send((), BEGIN_S)
    await for_each_concurrently(_parts(entries_of(chain)), send, PARTS_AT_ONCE)
    await _post(nodes, RESTORE, replace(part, is_last=True), dict, STEP_S)


async def accept_partial(nodes: Nodes) -> bool:
    """End an unfinished restore and keep what it wrote. Return False if there was none. Raises KvstoreError."""
    return (await _post(nodes, ACCEPT_PARTIAL, {}, dict[str, bool], BEGIN_S))["accepted"]


def _parts(entries: Iterable[SnapshotEntry]) -> Iterator[tuple[SnapshotEntry, ...]]:
    some = []
    size = 0
    for entry in entries:
        some.append(entry)
        size += size_of(entry)
        if size > FRAME_BYTES or len(some) == ENTRIES_MAX:
            yield tuple(some)
            some = []
            size = 0
    yield tuple(some)


async def _post(nodes: Nodes, path: str, body: object, kind: type[T], timeout_s: float) -> T:
    headers = {"Content-Type": "application/json"}
    request = Request("POST", path, {}, headers, msgspec.json.encode(body), may_repeat=True, is_timed=False)
    answer = await ask_past_older(nodes, request, timeout_s)
    return read(answer, lambda said: msgspec.json.decode(said.body, type=kind), is_read=not path.startswith(RESTORE))
