"""x"""

from __future__ import annotations

from kvstore.api.sessions import NEW, SessionVersions
from kvstore.backends.arguments import (
    optional,
    to_text,
)
from kvstore.backends.store import Store, StoreOpener
from kvstore.client.keys import AsyncKeys
from kvstore.errors import BadRequest
from kvstore.values import (
    Consistency,
)


class AsyncSession(AsyncKeys):
    """Calls whose reads never show less than they have written or seen. It lasts as long as its client."""

    def __init__(self, open_store: StoreOpener, consistency: Consistency | None, header: str | None) -> None:
        try:
            versions = SessionVersions(optional(to_text, "header", header) or NEW)
        except ValueError as error:
            raise BadRequest(f"header: {error}.", code="bad-parameter", parameter="header") from None
        super().__init__(consistency, versions)
        self._open_client_store = open_store

    @property
    def header(self) -> str:
        """The session as it stands, for a cookie, for session() of any client, or for the header KV-Session."""
        return str(self._session)

    async def _open_store(self) -> Store:
        return await self._open_client_store()
