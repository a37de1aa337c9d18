"""Measures how far the target of `kvstore copy --follow` is behind the source."""

import asyncio
from contextlib import suppress
from time import monotonic

from kvstore.errors import KvstoreError
from kvstore.tools.copy.endpoint import StoreEndpoint

PING_INTERVAL_S = 0.5
"""The pause between two reads that show that a store is reachable. The lag of an idle copy rises to about this much."""


class ReplicationLag:
    """The time since the target was last known to be reachable and to have every change of the source.

    An idle copy sends no requests, so it would not notice an outage. The lag therefore falls only while
    ping_forever() is running.
    """

    def __init__(self, source: StoreEndpoint, target: StoreEndpoint) -> None:
        self.copied_until_s = monotonic()
        """The target has every change that the source reported before this monotonic time."""
        self._reached_s = dict.fromkeys((source, target), self.copied_until_s)

    @property
    def seconds(self) -> float:
        """The current lag. Until the copy has caught up, it is the time since the copy started."""
        return monotonic() - min(self.copied_until_s, *self._reached_s.values())

    async def ping_forever(self) -> None:
        """Keep reading from both stores, and record when each one last responded."""
        await asyncio.gather(*map(self._ping, self._reached_s))

    async def _ping(self, endpoint: StoreEndpoint) -> None:
        while True:
            sent_s = monotonic()
            with suppress(KvstoreError):  # The growing lag reports the failure.
                await endpoint.ping()
                self._reached_s[endpoint] = sent_s
            await asyncio.sleep(PING_INTERVAL_S)
