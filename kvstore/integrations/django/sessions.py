"""The session engine."""

from typing import Any

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends.cache import SessionStore as CacheSessionStore

import kvstore
from kvstore.integrations.django.cache import KvstoreCache
from kvstore.integrations.django.session_entries import saved_session


class SessionStore(CacheSessionStore):  # type: ignore[misc]
    """Django's cache session engine, changed so that an outage logs nobody out and a logout cannot be undone.

    Django's engine treats a failed read as a missing session, and the session middleware then deletes the user's
    cookie. This engine raises the `KvstoreError`, so the request fails and the cookie stays valid.
    """

    _session_key: str | None
    _cache: Any

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        if isinstance(self._cache, KvstoreCache):
            self._cache = self._cache._without_breaker()  # noqa: SLF001

    def load(self) -> Any:
        """Return the session's data, or start an empty session if the data is missing or cannot be unpickled."""
        try:
            data = self._cache.get(self.cache_key)
        except kvstore.KvstoreError:
            raise
        except Exception:
            data = None
        if data is None:
            self._session_key = None
            return {}
        return data

    async def aload(self) -> Any:
        """Run `load()` without blocking the event loop."""
        return await sync_to_async(self.load)()

    def save(self, must_create: bool = False) -> None:
        """Store the session. Raise UpdateError if another request has deleted it, even during this call."""
        token = saved_session.set(None if self.session_key is None else self.cache_key)
        try:
            super().save(must_create)
        finally:
            saved_session.reset(token)

    async def asave(self, must_create: bool = False) -> None:
        """Run `save()` without blocking the event loop."""
        await sync_to_async(SessionStore.save)(self, must_create)
