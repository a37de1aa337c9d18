"""How a node with watchers asks the members, and reads keys."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence

from kvstore.cluster.coordination.reading.sizes import ValueSizes
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import send_request
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, ReadOutcome, ReadRequest
from kvstore.cluster.protocol.messages import PeerRequest, PeerResult
from kvstore.cluster.protocol.versions import TRANSACTION_PROTOCOL
from kvstore.cluster.runtime.byte_pool import BytePool, in_chunks
from kvstore.cluster.watching.events import WatchUnavailable
from kvstore.storage.record import Record

READS_AT_ONCE = 64
READ_BYTES_MAX = 8 << 20
"""The bytes of values that a node reads for its watchers at the same time. A larger value is read alone."""
READ_TIMEOUT_S = 2.0
RETRY_DELAY_S = 0.1
UNAVAILABLE_AFTER_S = 5.0
"""So long watchers are left without news; then they had better ask elsewhere. A lost node is routed around sooner."""


class WatchRequester:
    """One node's."""

    def __init__(
        self, services: NodeServices, read: Callable[[ReadRequest], Awaitable[ReadOutcome]], sizes: ValueSizes
    ) -> None:
        self.services = services
        self._read = read
        self._sizes = sizes
        self._read_budget = BytePool(READ_BYTES_MAX)
        self.now_s = services.context.clock.monotonic_s
        self.now_ms = services.context.ballots.now_ms

    def reachable(self, node_ids: Iterable[int]) -> list[int]:
        """Those of them that seem alive, and keep a log."""
        protocols = self.services.context.peer_health.protocols
        is_alive = self.services.context.transport.is_alive
        return [
            node_id for node_id in node_ids if protocols.get(node_id, 0) >= TRANSACTION_PROTOCOL and is_alive(node_id)
        ]

    async def send(self, node_id: int, request: PeerRequest, timeout_s: float = READ_TIMEOUT_S) -> PeerResult:
        """What that member answers."""
        return await send_request(self.services.context.transport, node_id, request, timeout_s)

    async def first_that_fit(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Return the leading keys whose values may be held in memory together, one key at least."""
        return next(in_chunks(keys, await self._sizes_of(keys), READ_BYTES_MAX // 4))

    async def _sizes_of(self, keys: Sequence[bytes]) -> dict[bytes, int]:
        known = {key: self._sizes.cached_size(key) for key in keys}
        found = await self._sizes.look_up([key for key in keys if known[key] is None], READ_TIMEOUT_S)
        return {key: found[key].size if key in found else known[key] or 0 for key in keys}

    async def read(self, key: bytes) -> Record | None:
        """By a strong read, which also ends an intent that was left, and a value that has expired. Raises Blind."""
        reservation = await self._read_budget.reserve((await self._sizes_of([key]))[key])
        try:
            return await self._read_with_retries(key)
        finally:
            reservation.release()

    async def _read_with_retries(self, key: bytes) -> Record | None:
        deadline_s = self.now_s() + UNAVAILABLE_AFTER_S
        while self.now_s() < deadline_s:
            outcome = await self._read(
                ReadRequest(key, Level.STRONG, self.services.topology().majority, READ_TIMEOUT_S)
            )
            if isinstance(outcome, ReadOk):
                return outcome.record
            await asyncio.sleep(RETRY_DELAY_S)
        raise WatchUnavailable("a key that may have changed can't be read from a majority of its replicas")
