"""The requests that a node makes on behalf of its watch subscribers: messages to members, and strong reads of keys."""

import asyncio
from collections.abc import Iterable, Sequence

from kvstore.cluster.coordination.reading.replicating_read import ReadFunction
from kvstore.cluster.coordination.reading.sizes import ValueSizes
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, ReadRequest
from kvstore.cluster.runtime.byte_pool import BytePool
from kvstore.cluster.runtime.workers import in_batches
from kvstore.cluster.watching.events import WatchUnavailable
from kvstore.storage.record import Record

READS_AT_ONCE = 64
"""The maximum number of concurrent key reads by the event feed, and separately by the expiry scheduler."""
READ_BYTES_MAX = 8 << 20
"""The total size of the values that a node reads for its watches at the same time. A larger value is read alone."""
READ_TIMEOUT_S = 2.0
"""The timeout for one read of a watched key, and for one page of a change log when a watch resumes."""
RETRY_DELAY_S = 0.1
"""The delay before a failed read or request on behalf of a watch is retried."""
UNAVAILABLE_AFTER_S = 5.0
"""A node ends its watches after it has been unable to observe changes for this long, so that clients move to another
node. The failure of a single peer is detected and bypassed sooner than this.
"""


class WatchRequester:
    """Chooses the members to ask and reads keys on behalf of this node's watches, within a memory limit."""

    def __init__(self, services: NodeServices, read: ReadFunction, sizes: ValueSizes) -> None:
        self.services = services
        self._read = read
        self._sizes = sizes
        self._read_budget = BytePool(READ_BYTES_MAX)
        self.now_s = services.context.clock.monotonic_s
        self.now_ms = services.context.ballots.cluster_time_ms

    def reachable(self, node_ids: Iterable[int]) -> list[int]:
        """Return the nodes in `node_ids` that seem alive."""
        return list(filter(self.services.context.transport.is_alive, node_ids))

    async def first_that_fit(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Return as many of the first keys as fit in the memory limit with their values, and at least one key."""
        sizes = await self._sizes_of(keys)
        return next(in_batches(keys, sizes.__getitem__, READ_BYTES_MAX // 4))

    async def _sizes_of(self, keys: Sequence[bytes]) -> dict[bytes, int]:
        known = {key: self._sizes.cached_size(key) for key in keys}
        found = await self._sizes.look_up([key for key in keys if known[key] is None], READ_TIMEOUT_S)
        return {key: found[key].size if key in found else known[key] or 0 for key in keys}

    async def read(self, key: bytes) -> Record | None:
        """Read a key at the strong level. The read also removes an expired value or an abandoned transaction's lock.

        Raises WatchUnavailable if the read keeps failing for UNAVAILABLE_AFTER_S.
        """
        reservation = await self._read_budget.reserve((await self._sizes_of([key]))[key])
        deadline_s = self.now_s() + UNAVAILABLE_AFTER_S
        try:
            while self.now_s() < deadline_s:
                request = ReadRequest(key, Level.STRONG, self.services.topology().majority, READ_TIMEOUT_S)
                if isinstance(outcome := await self._read(request), ReadOk):
                    return outcome.record
                await asyncio.sleep(RETRY_DELAY_S)
        finally:
            reservation.release()
        raise WatchUnavailable("a watched key cannot be read from a majority of its replicas")
