"""Finds out how large stored values are, without loading or sending them.

A request of a few bytes can name gigabytes of values. The node that receives it uses their sizes to refuse it, or to
decide how much of it may run at once. The sizes are estimates: a concurrent write can change them.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence

from kvstore.cluster.coordination.driver import SLOW_REPLICA_S
from kvstore.cluster.coordination.reading.digest_reads import KEYS_MAX
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import send_request
from kvstore.cluster.protocol.messages import DigestRead, DigestReply, Respond
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.storage.engine import ScanEntry, StorageError

SizeEntries = dict[bytes, ScanEntry]
"""The record of each key without its value, and the size of that value. Keys without a record are left out."""
_Lookup = tuple[Sequence[bytes], "asyncio.Future[SizeEntries]"]


class ValueSizes:
    """Looks up sizes in this node's replica, and asks other replicas where that is not enough."""

    def __init__(self, parts: NodeServices) -> None:
        self._parts = parts
        self._cache = parts.replica.states.cache
        self._queued: dict[int, list[_Lookup]] = {}
        """The lookups of this turn of the event loop, by the slot of the replica that they ask."""

    def cached_size(self, key: bytes) -> int | None:
        """Return the size if this node knows it without reading its disk or asking a peer, and None otherwise."""
        if (entry := self._cache.get(key)) is not None:
            record = entry.state.record
            return 0 if record is None or record.value is None else len(record.value)
        parts = self._parts
        if not self._cache.key_filter.is_new(key) or parts.health.flags:
            return None
        return 0 if parts.node_id in parts.topology().replicas_of(key) else None

    async def look_up(self, keys: Collection[bytes], timeout_s: float, *, quorum: bool = False) -> SizeEntries:
        """Ask one replica of each key, this node if possible. Other replicas are asked if it is slow.

        With `quorum`, a majority is asked and the newest record counts, so a replica that missed writes does not
        mislead the caller. Keys for which no replica responds in time are left out.
        """
        parts = self._parts
        topology = self._parts.topology()
        first: defaultdict[int, list[bytes]] = defaultdict(list)
        spare: defaultdict[int, list[bytes]] = defaultdict(list)
        count = topology.majority if quorum else 1
        for key in keys:
            node_ids = sorted(
                parts.context.peer_health.readable(topology.replicas_of(key)), key=lambda one: one != parts.node_id
            )
            for rank, node_id in enumerate(node_ids):
                (first if rank < count else spare)[node_id].append(key)
        asked = {self._queue(node_id, some, timeout_s): some for node_id, some in first.items()}
        missing = Counter(key for some in first.values() for key in some)
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + timeout_s
        newest: SizeEntries = {}
        while asked and any(count > 0 for count in missing.values()) and (left_s := deadline_s - now_s()) > 0:
            patience_s = min(SLOW_REPLICA_S, left_s) if spare else left_s
            done, _ = await asyncio.wait(asked, timeout=patience_s, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                asked |= {self._queue(node_id, some, timeout_s): some for node_id, some in spare.items()}
                spare.clear()
            for lookup in done:
                found = lookup.result()
                for key in asked.pop(lookup):
                    missing[key] -= 1
                    if key in found and (key not in newest or found[key].record.ballot > newest[key].record.ballot):
                        newest[key] = found[key]
        return newest

    def _queue(self, node_id: int, keys: Sequence[bytes], timeout_s: float) -> asyncio.Future[SizeEntries]:
        """Lookups that begin in the same turn of the event loop share their messages and disk queries."""
        if node_id not in self._queued:
            self._queued[node_id] = []
            self._parts.tasks.spawn(self._send(node_id, timeout_s), "look up the sizes of values")
        found: asyncio.Future[SizeEntries] = asyncio.get_running_loop().create_future()
        self._queued[node_id].append((keys, found))
        return found

    async def _send(self, node_id: int, timeout_s: float) -> None:
        lookups = self._queued.pop(node_id)
        keys = list(dict.fromkeys(key for some, _ in lookups for key in some))
        found: SizeEntries = {}
        try:
            for start in range(0, len(keys), KEYS_MAX):
                found |= {one.key: one for one in await self._ask(node_id, keys[start : start + KEYS_MAX], timeout_s)}
        finally:
            for _, lookup in lookups:
                set_result_once(lookup, found)

    async def _ask(self, node_id: int, keys: list[bytes], timeout_s: float) -> Sequence[ScanEntry]:
        if node_id == self._parts.node_id:
            return await self._own_entries(keys)
        reply = await send_request(
            self._parts.context.transport, node_id, DigestRead(keys, wants_sizes=True), timeout_s
        )
        return reply.entries if isinstance(reply, DigestReply) else ()

    async def _own_entries(self, keys: Sequence[bytes]) -> list[ScanEntry]:
        entries = []
        cold = []
        for key in keys:
            if (state := self._parts.replica.peek(key)) is None:
                cold.append(key)
            elif state.record is not None:
                entries.append(ScanEntry.from_record(key, state.record, values=False))
        cold = [key for key in cold if not self._cache.key_filter.is_new(key)]
        try:
            return entries + await self._parts.engine.describe(cold) if cold else entries
        except StorageError:
            return entries  # the request meets the same error when it loads the values, and reports it

    async def handle(self, request: DigestRead, respond: Respond, token: int) -> None:
        """Tell a peer the sizes of the values in this node's replica."""
        respond(token, DigestReply([], tuple(await self._own_entries(request.keys))))
