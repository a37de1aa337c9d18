"""Sends a write or a read as a choice prescribes. Each names its level, R and W, so no policy's default applies."""

from kvstore.client.async_client import AsyncClient
from kvstore.loadtest.levels.choices import Choice
from kvstore.values import Value, Written


class Requests:
    """A sequence of requests with one choice. If the choice has a session, it follows the requests between nodes."""

    def __init__(self, choice: Choice) -> None:
        self._choice = choice
        self._session_header: str | None = None

    async def put(self, client: AsyncClient, key: str, value: bytes) -> Written:
        choice = self._choice
        if not choice.in_session:
            return await client.put(key, value, consistency=choice.level, w=choice.requested_w)
        session = client.session(self._session_header)
        written = await session.put(key, value, consistency=choice.level, w=choice.requested_w)
        self._session_header = session.header
        return written

    async def get(self, client: AsyncClient, key: str) -> Value | None:
        choice = self._choice
        if choice.bound_s is not None:
            return await client.get(key, max_staleness=choice.bound_s)
        reader = client.session(self._session_header) if choice.in_session else client
        return await reader.get(key, consistency=choice.level, r=choice.requested_r)
