"""Finds out how large stored values are, without loading or sending them.

A request of a few bytes can name gigabytes of values. The node that receives it uses their sizes to refuse it, or to
decide how much of it may run at once. The sizes are estimates: a concurrent write can change them.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence

from kvstore.cluster.coordination.driver import SLOW_REPLICA_S
from kvstore.cluster.coordination.reading.digest_reads import KEYS_MAX
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.messages.replication import DigestRead, DigestReply, Respond
from kvstore.cluster.replica.filters.large_values import SMALL_VALUE_BYTES_MAX
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.storage.engine import ScanEntry, StorageError

SizeEntries = dict[bytes, ScanEntry]
"""The record of each key without its value, and the size of that value. Keys without a record are left out."""
_Lookup = tuple[Sequence[bytes], "asyncio.Future[SizeEntries]"]


class ValueSizes:
    """Looks up the sizes of stored values in this node's replica, and asks other replicas where that is not enough."""

    def __init__(self, services: NodeServices) -> None:
        self._services = services
        self._cache = services.replica.states.cache
        self._queued: dict[int, list[_Lookup]] = {}
        """The pending lookups of value sizes, grouped by the id of the node to ask. Each group is sent as one batch."""

    def cached_size(self, key: bytes) -> int | None:
        """Return the size of a key's value if this node knows it without reading its disk, or else None."""
        if (entry := self._cache.get(key)) is not None:
            record = entry.state.record
            return 0 if record is None or record.value is None else len(record.value)
        return 0 if self._cache.key_filter.is_new(key) and self._is_healthy_replica_of(key) else None

    def cached_sizes(self, keys: Sequence[bytes]) -> list[int | None]:
        """Return cached_size() of each key. This is several times faster for the new keys of a bulk load."""
        services = self._services
        topology = services.topology()
        has_every_partition = topology.change is None and len(topology.replica_ids[0]) == len(topology.members)
        if services.health.flags or not has_every_partition:
            return list(map(self.cached_size, keys))
        are_new = self._cache.key_filter.are_new(keys)
        return [0 if is_new else self.cached_size(key) for key, is_new in zip(keys, are_new, strict=True)]

    def size_bound(self, key: bytes) -> int | None:
        """Return what cached_size() returns, or else an upper bound if the key's value is known to be small."""
        if (size := self.cached_size(key)) is not None or not self._cache.large_values.is_small(key):
            return size
        return SMALL_VALUE_BYTES_MAX if self._is_healthy_replica_of(key) else None

    def _is_healthy_replica_of(self, key: bytes) -> bool:
        services = self._services
        return not services.health.flags and services.node_id in services.topology().replicas_of(key)

    async def look_up(self, keys: Collection[bytes], timeout_s: float, *, quorum: bool = False) -> SizeEntries:
        """Return the value sizes of keys from one replica each, preferably this node. If that is slow, ask others too.

        With `quorum`, a majority is asked and the newest record counts, so a replica that missed writes does not
        mislead the caller. Keys for which no replica replies in time are left out.
        """
        services = self._services
        topology = services.topology()
        first: defaultdict[int, list[bytes]] = defaultdict(list)
        spare: defaultdict[int, list[bytes]] = defaultdict(list)
        count = topology.majority if quorum else 1
        peer_health = services.context.peer_health
        keys_by_replicas: defaultdict[tuple[int, ...], list[bytes]] = defaultdict(list)
        for key in keys:
            keys_by_replicas[topology.replicas_of(key)].append(key)
        for replicas, group in keys_by_replicas.items():
            node_ids = peer_health.readable(replicas)
            node_ids.sort(key=lambda node_id: (services.remoteness(node_id), node_id != services.node_id))
            for rank, node_id in enumerate(node_ids):
                (first if rank < count else spare)[node_id].extend(group)
        pending = {self._queue(node_id, group, timeout_s): group for node_id, group in first.items()}
        missing = Counter(key for group in first.values() for key in group)
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + timeout_s
        newest: SizeEntries = {}
        while pending and any(count > 0 for count in missing.values()) and (remaining_s := deadline_s - now_s()) > 0:
            wait_s = min(SLOW_REPLICA_S, remaining_s) if spare else remaining_s
            done, _ = await asyncio.wait(pending, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                pending |= {self._queue(node_id, group, timeout_s): group for node_id, group in spare.items()}
                spare.clear()
            for lookup in done:
                found = lookup.result()
                for key in pending.pop(lookup):
                    missing[key] -= 1
                    if key in found and (key not in newest or found[key].record.ballot > newest[key].record.ballot):
                        newest[key] = found[key]
        return newest

    def _queue(self, node_id: int, keys: Sequence[bytes], timeout_s: float) -> asyncio.Future[SizeEntries]:
        """Queue a size lookup. Lookups of the same event loop iteration share their messages and disk queries."""
        if node_id not in self._queued:
            self._queued[node_id] = []
            self._services.tasks.spawn(self._send(node_id, timeout_s), "look up the sizes of values")
        found: asyncio.Future[SizeEntries] = asyncio.get_running_loop().create_future()
        self._queued[node_id].append((keys, found))
        return found

    async def _send(self, node_id: int, timeout_s: float) -> None:
        lookups = self._queued.pop(node_id)
        keys = list(dict.fromkeys(key for group, _ in lookups for key in group))
        found: SizeEntries = {}
        try:
            for start in range(0, len(keys), KEYS_MAX):
                entries = await self._fetch(node_id, keys[start : start + KEYS_MAX], timeout_s)
                found |= {entry.key: entry for entry in entries}
        finally:
            for _, lookup in lookups:
                set_result_once(lookup, found)

    async def _fetch(self, node_id: int, keys: list[bytes], timeout_s: float) -> Sequence[ScanEntry]:
        if node_id == self._services.node_id:
            return await self._own_entries(keys)
        reply = await self._services.send(node_id, DigestRead(keys, wants_sizes=True), timeout_s)
        return reply.entries if isinstance(reply, DigestReply) else ()

    async def _own_entries(self, keys: Sequence[bytes]) -> list[ScanEntry]:
        entries = []
        uncached = []
        for key in keys:
            if (state := self._services.replica.peek(key)) is None:
                uncached.append(key)
            elif state.record is not None:
                entries.append(ScanEntry.from_record(key, state.record, values=False))
        uncached = [key for key in uncached if not self._cache.key_filter.is_new(key)]
        try:
            return entries + await self._services.engine.describe(uncached) if uncached else entries
        except StorageError:
            return entries  # The request hits the same error when it loads the values, and reports it.

    async def handle(self, request: DigestRead, respond: Respond, token: int) -> None:
        """Tell a peer the sizes of the values in this node's replica."""
        respond(token, DigestReply([], tuple(await self._own_entries(request.keys))))
