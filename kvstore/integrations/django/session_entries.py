"""Recognises the cache entries that hold sessions, for which a failure must never pass as a miss."""

import re
import sys
from collections.abc import Callable, MutableMapping
from contextvars import ContextVar
from typing import Any

from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore as CacheSessionStore

import kvstore

DJANGO_SESSION_KEY = re.compile(r"django\.contrib\.sessions\.cache(?!d_db)")
"""Matches the keys of Django's `cache` session engine, but not those of `cached_db`, which has a database behind it."""
DJANGO_SESSION_PREFIX = "django.contrib.sessions.cache"
"""The start of the keys of both session engines."""

saved_session: ContextVar[str | None] = ContextVar("saved_session", default=None)
"""The cache key that SessionStore is saving. Django's `set()` has no argument for a conditional write."""
_unread_session: ContextVar[str | None] = ContextVar("unread_session", default=None)
"""The cache key of the last session whose read has failed without raising."""


def _configured_store() -> Any:
    engine = sys.modules.get(settings.SESSION_ENGINE) if settings.configured else None
    return getattr(engine, "SessionStore", None)


def session_prefixes() -> tuple[str, ...]:
    """Return how the cache keys of sessions start. A project's own engine may have another prefix than Django's."""
    prefix = getattr(_configured_store(), "cache_key_prefix", None)
    return (DJANGO_SESSION_PREFIX, prefix) if isinstance(prefix, str) else (DJANGO_SESSION_PREFIX,)


def is_only_copy_of_session(key: object) -> bool:
    """Return whether a key holds a session that has no other storage, so that skipping a write would lose data."""
    if not isinstance(key, str):
        return False
    if key == saved_session.get() or DJANGO_SESSION_KEY.match(key):
        return True
    store = _configured_store()
    has_only_cache = isinstance(store, type) and issubclass(store, CacheSessionStore)
    return has_only_cache and key.startswith(session_prefixes()) and not key.startswith(DJANGO_SESSION_PREFIX)


def is_copy_of_database_session(key: object) -> bool:
    if not isinstance(key, str) or not key.startswith(session_prefixes()) or is_only_copy_of_session(key):
        return False
    return key.startswith(DJANGO_SESSION_PREFIX) or hasattr(_configured_store(), "get_model_class")


def must_exist(key: object) -> bool:
    """Return whether a write would undo a logout if it created this key."""
    return key is not None and key in (saved_session.get(), _unread_session.get())


def read_session(key: str, read: Callable[[], Any]) -> Any:
    """Return the result of `read`. If the store fails, return an object that raises the error whenever it is used.

    Django's engines catch every error of a read, and go on as if the cache had no such session.
    """
    _unread_session.set(None)
    try:
        return read()
    except kvstore.KvstoreError as error:
        _unread_session.set(key)  # An engine that is about to save takes any object as proof that the session exists.
        return _UnreadSession(error)


class _UnreadSession(MutableMapping[str, Any]):
    def __init__(self, error: kvstore.KvstoreError) -> None:
        self._error = error

    def _fail(self, *_: object) -> Any:
        raise self._error

    __getitem__ = __setitem__ = __delitem__ = __iter__ = __len__ = __reduce__ = _fail
