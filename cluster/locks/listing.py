"""Finds the locks that may be held, at a cost that does not depend on the number of free ones.

A held lock is stored on a majority of its replicas, so the indexes of any majority name it (replica/held_locks.py),
unless its release has already reached one of them. Each lock that they name then gets a strong read.
"""

import asyncio
from collections.abc import Mapping

from kvstore.cluster.coordination.internal_keys import InternalKeys
from kvstore.cluster.coordination.reading.range_comparison import votes_below_quorum
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.protocol.messages.locks import HeldLockKeys, ListHeldLocks
from kvstore.cluster.protocol.messages.replication import PeerResult, Unhealthy
from kvstore.storage.ranges import END_OF_KEYS, KeyRange

PAGE_KEYS = 500
"""The most locks that are read at once. Their states and waiters then fit into one message to a lock manager."""


class LockLister:
    def __init__(self, services: NodeServices, keys: InternalKeys) -> None:
        self._services = services
        self._keys = keys
        self._now_s = services.context.clock.monotonic_s

    def handle(self, request: ListHeldLocks) -> HeldLockKeys | Unhealthy:
        index = self._services.replica.states.held_locks
        is_complete = index.is_complete and not self._services.replica.trust.unconfirmed
        if (reason := self._services.health.read_rejection(False)) is not None or not is_complete:
            return Unhealthy(reason or "this node has not read its locks yet")
        return HeldLockKeys(index.first_in(request.keys, request.limit))

    async def page(
        self, prefix: bytes, after: bytes | None, timeout_s: float
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Return the keys and stored states of the next locks, and `after` for the next page. Raises NotChanged.

        Without a majority of indexes, as just after a restart, the page comes from a listing of all locks.
        """
        deadline_s = self._now_s() + timeout_s
        keys = await self._ask_indexes(KeyRange(prefix, prefix + END_OF_KEYS).after(after or b""), timeout_s / 2)
        left_s = deadline_s - self._now_s()
        if keys is None:
            listed = await self._keys.page(prefix, after, left_s, limit=PAGE_KEYS)
            return [(entry.key, entry.value or b"") for entry in listed.entries], listed.next_after
        records = await asyncio.gather(*(self._keys.read(key, left_s) for key in keys))
        states = [(key, record.value) for key, record in zip(keys, records, strict=True) if record and record.value]
        return states, keys[-1] if len(keys) == PAGE_KEYS else None

    async def _ask_indexes(self, keys: KeyRange, timeout_s: float) -> list[bytes] | None:
        context = self._services.context
        topology = self._services.topology()

        def is_enough(replies: Mapping[int, PeerResult]) -> bool:
            replied = (node_id for node_id, reply in replies.items() if isinstance(reply, HeldLockKeys))
            return votes_below_quorum(topology, replied, topology.majority) is None

        requests = dict.fromkeys(context.peer_health.readable(topology.by_node_id), ListHeldLocks(keys, PAGE_KEYS))
        replies = await broadcast(context.transport, requests, timeout_s, is_enough=is_enough)
        if not is_enough(replies) or self._services.topology() is not topology:
            return None
        named = {key for reply in replies.values() if isinstance(reply, HeldLockKeys) for key in reply.keys}
        return sorted(named)[:PAGE_KEYS]
