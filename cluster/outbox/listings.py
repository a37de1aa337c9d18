"""Makes the listings and counts of clients follow the weak changes that this node has taken.

A key in the outbox gets a read of its own. A weak read returns its estimate, and a strong one waits for its delivery.
A key with a minimum version gets such a read too, because the replica that is listed may lack it.
"""

import heapq
from collections.abc import Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from kvstore.cluster.coordination.reading.listing import KeyLister, Overlay
from kvstore.cluster.coordination.reading.page_builder import range_of
from kvstore.cluster.coordination.reading.replicating_read import ReadFunction
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ListOutcome, ListRequest, ReadOutcome, ReadRequest, ReplicasUnavailable
from kvstore.cluster.outbox.service import Outbox
from kvstore.storage.ballot import NONE
from kvstore.storage.ranges import KeyRange


class OutboxListings:
    def __init__(self, outbox: Outbox, lister: KeyLister, read: ReadFunction) -> None:
        """`read` adds the waiting changes to weak reads."""
        self._store = outbox.store
        self._progress = outbox.progress
        self._lister = lister
        self._read = read

    async def page(self, request: ListRequest) -> ListOutcome:
        """Return one page of keys or their number. A snapshot must have been taken after wait_for_ranges()."""
        if request.at_least:
            versions = dict(request.at_least)
            keys_in, read = partial(self._estimated_keys_and, versions), partial(self._read_at_least, versions)
            return await self._lister.page(request, Overlay(keys_in, read))
        if request.snapshot is not None or not self._store.by_key:
            return await self._lister.page(request)
        if request.level is not Level.STRONG:
            return await self._lister.page(request, Overlay(self._estimated_keys, self._read))
        if request.limit:  # A page waits only for the keys that it reaches.
            up_to = self._store.last_number
            overlay = Overlay(partial(self._waiting_keys, up_to), partial(self._read_delivered, up_to))
            return await self._lister.page(request, overlay)
        keys = range_of(request)
        left_s = await self.wait_for_ranges([keys.after(request.after) if request.after else keys], request.timeout_s)
        if isinstance(left_s, ReplicasUnavailable):
            return left_s
        return await self._lister.page(replace(request, timeout_s=left_s))

    async def wait_for_ranges(self, ranges: Sequence[KeyRange], timeout_s: float) -> float | ReplicasUnavailable:
        """Wait until the present changes in these ranges are delivered, and return what is left of the timeout."""
        waiting = (key for keys in ranges for key, _ in self._store.in_range(keys))
        return await self._progress.wait_for_keys(waiting, timeout_s)

    def _estimated_keys(self, keys: KeyRange) -> Iterator[tuple[bytes, int]]:
        return ((key, outbox.value_bytes) for key, outbox in self._store.in_range(keys))

    def _estimated_keys_and(self, versions: dict[bytes, int], keys: KeyRange) -> Iterator[tuple[bytes, int]]:
        others = [(key, 0) for key in versions if key in keys and key not in self._store.by_key]
        yield from heapq.merge(
            self._estimated_keys(keys), others[::-1] if keys.reverse else others, reverse=keys.reverse
        )

    async def _read_at_least(self, versions: dict[bytes, int], request: ReadRequest) -> ReadOutcome:
        return await self._read(replace(request, at_least=versions.get(request.key, NONE)))

    def _waiting_keys(self, up_to: int, keys: KeyRange) -> Iterator[tuple[bytes, int]]:
        return ((key, outbox.value_bytes) for key, outbox in self._store.in_range(keys) if outbox.waits_up_to(up_to))

    async def _read_delivered(self, up_to: int, request: ReadRequest) -> ReadOutcome:
        left_s = await self._progress.wait_for_keys([request.key], request.timeout_s, up_to)
        if isinstance(left_s, ReplicasUnavailable):
            return left_s
        return await self._read(replace(request, timeout_s=left_s))
