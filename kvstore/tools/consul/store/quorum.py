"""Tracks whether the gateway can reach a majority, so that `stale` reads do not wait for one during an outage."""

import asyncio
from contextlib import suppress

from kvstore.api.failures.outages import OUTAGES
from kvstore.api.headers.rate_limits import is_rate_limited
from kvstore.client.async_client import AsyncClient
from kvstore.client.gateway_calls import exists_without_waiting
from kvstore.errors import KvstoreError
from kvstore.tools.consul.store.state_keys import StateKeys
from kvstore.tools.consul.store.write_queue import is_outage

QUORUM_CHECK_S = 0.25
"""How long a majority has to respond. This allows a round trip between continents, and a weak read within 0.5 s."""
CHECK_AFTER_S = 0.05
"""The pause before each check. Most reads finish sooner, and so need none."""
RETRY_S = 0.2
RATE_LIMITED_PAUSE_S = 2.0
"""The pause after a check has met a rate limit. It leaves the token's next requests to the callers."""


class Quorum:
    def __init__(self, client: AsyncClient, keys: StateKeys) -> None:
        self._client = client
        self._default_key = keys.sessions
        self._now = asyncio.get_running_loop().time
        self._last_contact = self._now()
        self._lost = asyncio.Event()
        self._failed_key = ""

    @property
    def is_lost(self) -> bool:
        """True if a strong read has found no majority, and none has succeeded since."""
        return self._lost.is_set()

    @property
    def last_contact_s(self) -> float:
        """The seconds since a strong read last succeeded, or else since the gateway started."""
        return self._now() - self._last_contact

    def note_contact(self) -> None:
        self._last_contact = self._now()
        self._lost.clear()

    def note_loss(self, key: str) -> None:
        self._failed_key = key
        self._lost.set()

    async def wait_for_loss(self, key: str) -> None:
        """Return once no majority of a key's replicas responds in time. A node needs longer to notice hung peers."""
        with suppress(TimeoutError, *OUTAGES):
            rejection = None
            while not self.is_lost:
                await asyncio.sleep(RATE_LIMITED_PAUSE_S if is_rate_limited(rejection) else CHECK_AFTER_S)
                async with asyncio.timeout(QUORUM_CHECK_S):
                    rejection = await self._check(key)
        self.note_loss(key)

    async def follow(self) -> None:
        """Detect the end of each outage until the task is cancelled."""
        while await self._lost.wait():
            try:
                await self._check(self._failed_key)
            except OUTAGES:
                await asyncio.sleep(RETRY_S)
            else:
                self._lost.clear()

    async def _check(self, key: str) -> KvstoreError | None:
        """Send a strong read. Raise its error if that shows an outage, and return any other error."""
        try:
            # A wait for a rate limit would look like a majority that does not respond.
            await exists_without_waiting(self._client, key or self._default_key)
        except KvstoreError as error:
            if is_outage(error):
                raise
            return error  # A rejected request says nothing about the majority.
        self._last_contact = self._now()
        return None
