"""Releases the keys of sessions that have ended, also if nobody reads those keys.

Every gateway runs a sweeper. Sweepers need no coordination, because each release is a conditional write.
"""

from __future__ import annotations

import asyncio
import logging

from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError, NotAllowed
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.store.sessions import Sessions
from kvstore.tools.consul.store.state_keys import StateKeys
from kvstore.tools.consul.store.writer import Writer
from kvstore.values import Delete

FULL_SWEEP_PERIOD_S = 60.0
"""How often all holders are checked. A watch can miss a session that both began and ended during an outage."""
RETRY_S = 1.0
RECORDS_PER_PAGE = 500
log = logging.getLogger("kvstore.consul")


class Sweeper:
    """Watches the sessions, and releases the keys of each session that ends."""

    def __init__(self, client: AsyncClient, keys: StateKeys, sessions: Sessions, writer: Writer) -> None:
        self._client = client
        self._keys = keys
        self._sessions = sessions
        self._writer = writer
        self._is_failing = False

    async def run(self) -> None:
        """Sweep until the task is cancelled."""
        while True:
            try:
                await self._follow_sessions()
            except (KvstoreError, GatewayError, ValueError) as error:
                if not self._is_failing:
                    log.warning("cannot release the keys of ended sessions, and will keep trying: %s", error)
                self._is_failing = True
                await asyncio.sleep(FULL_SWEEP_PERIOD_S if isinstance(error, NotAllowed) else RETRY_S)

    async def sweep(self, session_id: str) -> None:
        """Release all keys of a session that has ended."""
        prefix = f"{self._keys.held}{session_id}/"
        while records := [entry async for entry in self._client.list(prefix, values=True, limit=RECORDS_PER_PAGE)]:
            await self._writer.release_ended([record.text for record in records])
            # A record remains if its key was overwritten through kvstore's own API, or removed by a recursive delete.
            remaining = await self._client.get_many(record.key for record in records)
            for result in await self._client.batch([Delete(key) for key in remaining]) if remaining else ():
                if isinstance(result, KvstoreError):
                    raise result

    async def _follow_sessions(self) -> None:
        now = asyncio.get_running_loop().time
        async with self._client.watch(self._keys.sessions, max_outage=RETRY_S) as watch:
            while True:
                await self._sweep_all()
                next_full_sweep = now() + FULL_SWEEP_PERIOD_S
                while now() < next_full_sweep and (event := await watch.next(max(0, next_full_sweep - now()))):
                    if event.kind != "put":
                        await self.sweep(event.key.removeprefix(self._keys.sessions))

    async def _sweep_all(self) -> None:
        folders = self._client.list(self._keys.held, delimiter="/")
        holders = [folder.key.removeprefix(self._keys.held).removesuffix("/") async for folder in folders]
        for session_id in await self._sessions.ended(holders):
            await self.sweep(session_id)
        if self._is_failing:
            log.warning("the keys of ended sessions are being released again")
        self._is_failing = False
