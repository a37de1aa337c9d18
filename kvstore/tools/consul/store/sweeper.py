"""Releases the keys of sessions that have ended, also if nobody reads those keys.

Every gateway runs a sweeper. Sweepers need no coordination, because each release is a conditional write.
"""

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable
from itertools import islice

from kvstore.client.async_client import AsyncClient
from kvstore.errors import BadRequest, KvstoreError, NotAllowed, QuotaExceeded
from kvstore.process.redaction import redact_message
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.store.entries import SESSION_ID
from kvstore.tools.consul.store.sessions import Sessions
from kvstore.tools.consul.store.state_keys import StateKeys
from kvstore.tools.consul.store.writer import KEYS_PER_RELEASE, Writer
from kvstore.values import Delete

FULL_SWEEP_PERIOD_S = 60.0
"""How often all holders are checked. A watch can miss a session that both began and ended during an outage."""
RETRY_S = 1.0
RECORDS_PER_PAGE = 500
_REJECTIONS = (NotAllowed, BadRequest, QuotaExceeded)
"""The errors that may concern only some keys. The next full sweep tries those keys again."""
log = logging.getLogger("kvstore.consul")


class Sweeper:
    """Watches the sessions, and releases the keys of each session that ends."""

    def __init__(self, client: AsyncClient, keys: StateKeys, sessions: Sessions, writer: Writer) -> None:
        self._client = client
        self._keys = keys
        self._sessions = sessions
        self._writer = writer
        self._ended: dict[str, None] = {}
        """The ids of the sessions to sweep. The newest go first, so that a backlog does not delay a failover."""
        self._has_work = asyncio.Event()
        self._last_warning = -FULL_SWEEP_PERIOD_S

    async def run(self) -> None:
        await asyncio.gather(self._repeat(self._follow_sessions), self._repeat(self._sweep_ended))

    async def sweep(self, *session_ids: str) -> None:
        """Release all keys of sessions that have ended."""
        while True:
            pages = await asyncio.gather(*map(self._record_names, session_ids))
            records = await self._client.get_many(name for page in pages for name in page)
            await self._writer.release_ended([*filter(None, map(self._keys.key_of_record, records.values()))])
            # A record remains if its key was overwritten through kvstore's own API, or removed by a recursive delete.
            remaining = [Delete(name) for name in await self._client.get_many(records)]
            for start in range(0, len(remaining), RECORDS_PER_PAGE):
                for result in await self._client.batch(remaining[start : start + RECORDS_PER_PAGE]):
                    if isinstance(result, KvstoreError):
                        raise result
            if all(len(page) < RECORDS_PER_PAGE for page in pages):
                return

    async def _record_names(self, session_id: str) -> list[str]:
        listing = self._client.list(f"{self._keys.held}{session_id}/", limit=RECORDS_PER_PAGE)
        return [entry.key async for entry in listing]

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                await work()
            except (KvstoreError, GatewayError) as error:
                self._warn(error)
                await asyncio.sleep(FULL_SWEEP_PERIOD_S if isinstance(error, NotAllowed) else RETRY_S)

    async def _follow_sessions(self) -> None:
        """Note each session that ends, and check all holders at the start and from time to time."""
        async with self._client.watch(self._keys.sessions, max_outage=RETRY_S) as watch:
            now = asyncio.get_running_loop().time
            while True:
                folders = self._client.list(self._keys.held, delimiter="/")
                names = [folder.key.removeprefix(self._keys.held).removesuffix("/") async for folder in folders]
                for session_id in await self._sessions.ended(name for name in names if re.fullmatch(SESSION_ID, name)):
                    self._note_ended(session_id)
                next_full_sweep = now() + FULL_SWEEP_PERIOD_S
                while now() < next_full_sweep and (event := await watch.next(max(0, next_full_sweep - now()))):
                    if event.kind != "put":
                        self._note_ended(event.key.removeprefix(self._keys.sessions))

    def _note_ended(self, session_id: str) -> None:
        self._ended[session_id] = None
        self._has_work.set()

    async def _sweep_ended(self) -> None:
        """Sweep the next group of ended sessions. If kvstore is unavailable, the group stays in the backlog."""
        while not self._ended:
            self._has_work.clear()
            await self._has_work.wait()
        group = [*islice(reversed(self._ended), KEYS_PER_RELEASE)]
        ended = await self._sessions.ended(group)  # A restore from a backup can bring a session back.
        try:
            await self.sweep(*ended)
        except _REJECTIONS:  # One session that cannot be swept must not hold up the others.
            for session_id in ended:
                try:
                    await self.sweep(session_id)
                except _REJECTIONS as error:
                    self._warn(error)
        for session_id in group:
            del self._ended[session_id]

    def _warn(self, error: Exception) -> None:
        if (now := asyncio.get_running_loop().time()) - self._last_warning >= FULL_SWEEP_PERIOD_S:
            self._last_warning = now
            log.warning(
                "cannot release the keys of ended sessions below %s, and will keep trying: %s",
                self._keys.prefix,
                redact_message(error),
            )
