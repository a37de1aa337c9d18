"""A cache backend and a session engine for Django (see docs/guides/django.md).

    CACHES = {"default": {"BACKEND": "kvstore.integrations.django.KvstoreCache", "LOCATION": "file:cache.db"}}
    SESSION_ENGINE = "kvstore.integrations.django"

A cache entry is stored under the key `django-cache/KEY_PREFIX/KEY`, where KEY is the result of Django's key function.
An integer is stored as decimal digits, so that the store can increment it. Every other value is pickled.
"""

from __future__ import annotations

import hashlib
import logging
import math
import os
import pickle
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from typing import Any, TypeVar
from urllib.parse import quote

import kvstore
from kvstore.api.addresses import as_address_list
from kvstore.api.limits import OPERATIONS_MAX, TTL_S_MAX, TTL_S_MIN
from kvstore.api.rate_limits import is_rate_limited
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.operations import DIGITS_MAX
from kvstore.integrations.connection import Connection
from kvstore.storage.unpatched import monotonic

try:
    from asgiref.sync import sync_to_async
    from django.conf import Settings, UserSettingsHolder, settings
    from django.contrib.sessions.backends.base import UpdateError
    from django.contrib.sessions.backends.cache import SessionStore as CacheSessionStore
    from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, InvalidCacheBackendError
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        'Django is not installed, and kvstore.integrations.django needs it. Install the "django" extra: run '
        'pip install ".[django]" in a checkout of kvstore.',
        name=error.name,
    ) from error

__all__ = ["KvstoreCache", "SessionStore"]

T = TypeVar("T")
Location = str | os.PathLike[str] | Iterable[str] | None

ROOT_PREFIX = "django-cache/"
"""The start of every key that a cache writes. It separates the caches from the other data in the store."""
KEY_PREFIX_BYTES_MAX = 256
"""The longest KEY_PREFIX that stays readable in stored keys. The limit leaves most of a key's length to the entry."""
DIGEST_MARK = "#"
"""The first character of a digest that replaces a key which the store cannot hold."""
PICKLE_PROTOCOL = 5
"""The protocol is fixed, so that processes with different versions of Python can share a cache."""
COUNTER_BOUND = 10**DIGITS_MAX
"""The smallest integer that has too many digits for the store's own increment."""
DJANGO_SESSION_KEY = re.compile(r"django\.contrib\.sessions\.cache(?!d_db)")
"""Matches the keys of Django's `cache` session engine, but not those of `cached_db`, which has a database behind it."""
DJANGO_SESSION_PREFIX = "django.contrib.sessions.cache"
"""The start of the keys of both session engines."""

QUORUM_WAIT_S = 0.3
"""How long a weak cache tries a conditional write that it can do without, before it assumes that there is no quorum."""
QUORUM_RECHECK_S = 5.0
"""How long a weak cache then does without such writes."""

_MISSING = object()
_DOES_NOT_FIT = (kvstore.TooLarge, kvstore.QuotaExceeded)
"""A value that is too large for what a quota has left is treated like one that is too large for the store."""
_log = logging.getLogger(__name__)
_saved_session: ContextVar[str | None] = ContextVar("saved_session", default=None)
"""The cache key that SessionStore is saving. Django's `set()` has no argument for a conditional write."""
_connections: dict[str, Connection] = {}
"""The connections of this process, by their settings. Django creates a cache object for each thread or ASGI request,
and these objects share a client. A client reconnects by itself after a fork.
"""


class KvstoreCache(BaseCache):  # type: ignore[misc]
    """A Django cache backend that keeps its entries in a kvstore cluster, a local file or etcd.

    The methods follow Django's cache API, and raise a `KvstoreError` if the store fails. The inherited `close()` does
    nothing, so the connections stay open when Django calls it after each request.
    """

    def __init__(self, location: Location, params: Mapping[str, Any]) -> None:
        """Create the backend from an entry of the CACHES setting, without connecting to the store.

        Args:
            location: The LOCATION setting: an address as for `kvstore.connect()`, a list of addresses, or the `Path` of
                a local file. If the location is empty, the address comes from `KVSTORE_ENDPOINTS`.
            params: The other settings of the cache. Its OPTIONS are passed to `kvstore.connect()`, except for
                `raise_too_large`, which makes a value that is too large raise `TooLarge` instead of being skipped.

        Raises:
            InvalidCacheBackendError: LOCATION or OPTIONS is invalid.
        """
        super().__init__(params)
        options = dict(params.get("OPTIONS", {}))
        self._raise_too_large = options.pop("raise_too_large", False)
        self._is_weak = options.get("consistency") in ("weak", "eventual")
        self._no_quorum_until_s = -math.inf
        self._connection = _shared_connection(location, options)
        key_prefix = quote(str(self.key_prefix), safe="", errors="surrogatepass")
        self._prefix = f"{ROOT_PREFIX}{_text_or_digest(key_prefix, KEY_PREFIX_BYTES_MAX)}/"

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Convert Django's timeout to a TTL in seconds. None means no expiry, and 0 means that nothing is stored."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        if isinstance(timeout, timedelta):
            timeout = timeout.total_seconds()
        if timeout is None:
            return None
        if not hasattr(timeout, "__float__"):
            raise TypeError(f"Invalid timeout: it must be a number of seconds or None, not {type(timeout).__name__}.")
        if timeout > TTL_S_MAX:
            return None
        if timeout <= 0:
            return 0
        if math.isnan(timeout):
            raise ValueError("Invalid timeout: NaN is not a number of seconds.")
        return max(float(timeout), TTL_S_MIN)

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the value of a key, or `default` if the key does not exist."""
        found = self._client.get(self._stored_key(key, version))
        return default if found is None else _decode(found.value)

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return True if a key exists, without fetching its value."""
        return self._client.exists(self._stored_key(key, version))

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        """Store a value. A timeout of 0 or less, or a value that is too large, deletes the key."""
        stored_key, data = self._stored_key(key, version), _encode(value)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            self._client.delete(stored_key)
        elif _saved_session.get() is not None and key == _saved_session.get():
            try:
                _write_with_ttl(lambda ttl: self._client.put(stored_key, data, ttl=ttl, if_match="*"), ttl)
            except kvstore.VersionMismatch:
                raise UpdateError from None
        else:
            self._put(key, stored_key, data, ttl)

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Atomically store a value if its key does not exist. Return False if it exists or the value is too large."""
        return self._add(key, value, timeout, version, None)

    def _add(self, key: Any, value: Any, timeout: Any, version: int | None, wait_s: float | None) -> bool:
        stored_key, data = self._stored_key(key, version), _encode(value)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return not self._client.exists(stored_key)
        try:
            _write_with_ttl(lambda ttl: self._client.put(stored_key, data, ttl=ttl, create=True, timeout=wait_s), ttl)
        except kvstore.Exists:
            return False
        except _DOES_NOT_FIT as error:
            if _is_only_copy_of_session(key):
                raise
            self._report_too_large(data, error)
            return False
        return True

    def get_or_set(self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        """Return the value of a key. If the key does not exist, store `default`, or its result if it is callable."""
        if not self._is_weak:
            return super().get_or_set(key, default, timeout, version)
        if (found := self.get(key, _MISSING, version)) is not _MISSING:
            return found
        return self._set_if_missing(key, default() if callable(default) else default, timeout, version)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Give a key a new timeout. Return False if the key does not exist."""
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return self.delete(key, version)
        stored_key = self._stored_key(key, version)
        return _write_with_ttl(lambda ttl: self._client.touch(stored_key, ttl), ttl)

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete a key. Return False if the key does not exist."""
        stored_key = self._stored_key(key, version)
        # A weak delete of a session could lose against a concurrent save, which would undo a logout.
        if self._is_weak and not str(key).startswith(DJANGO_SESSION_PREFIX):
            existed = self._try_with_quorum(lambda wait_s: self._delete_if_exists(stored_key, wait_s))
            if existed is None:
                existed = self._client.exists(stored_key)
                self._client.delete(stored_key)  # Another replica may have the key even if this one does not.
            return existed
        return self._delete_if_exists(stored_key, None)

    def _delete_if_exists(self, stored_key: str, wait_s: float | None) -> bool:
        try:
            self._client.delete(stored_key, if_match="*", timeout=wait_s)
        except kvstore.VersionMismatch:
            return False
        return True

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Atomically add to a number, keep its expiry time, and return the sum.

        Raise ValueError if the key does not exist, and TypeError if `delta` cannot be added to its value.
        """
        stored_key = self._stored_key(key, version)
        if _is_counter(delta):
            try:
                return self._client.incr(stored_key, delta, if_match="*")
            except kvstore.VersionMismatch:
                raise _key_not_found(key) from None
            except (kvstore.NotANumber, kvstore.OutOfRange):
                pass  # The store cannot add to a float, a Decimal or a huge integer, but Python can.
        total = None

        def add_delta(found: kvstore.Value | None) -> bytes:
            nonlocal total
            if found is None:
                raise _key_not_found(key)
            total = _decode(found.value) + delta
            return _encode(total)

        self._client.update(stored_key, add_delta, keep_ttl=True)
        return total

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of those keys that exist."""
        stored_keys = {key: self._stored_key(key, version) for key in keys}
        found = self._client.get_many(stored_keys.values())
        return {key: _decode(found[stored].value) for key, stored in stored_keys.items() if stored in found}

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Store many values, not atomically. Return the keys whose values were too large, which are deleted."""
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            self.delete_many(data, version)
            return []
        entries = {key: (self._stored_key(key, version), _encode(value)) for key, value in data.items()}
        try:
            _write_with_ttl(lambda ttl: self._client.put_many(entries.values(), ttl=ttl), ttl)
        except kvstore.KvstoreError as error:
            if not isinstance(error, _DOES_NOT_FIT) and not isinstance(error.__cause__, _DOES_NOT_FIT):
                raise
            if self._raise_too_large:
                self.delete_many(data, version)
                raise
            # The error does not list the values that are too large, so each value is written separately.
            return [key for key, entry in entries.items() if not self._put(key, *entry, ttl)]
        return []

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Delete many keys, not atomically."""
        deletes = [kvstore.Delete(self._stored_key(key, version)) for key in keys]
        for start in range(0, len(deletes), OPERATIONS_MAX):
            for result in self._client.batch(deletes[start : start + OPERATIONS_MAX]):
                if isinstance(result, kvstore.KvstoreError):
                    raise result

    def clear(self) -> None:
        """Delete the entries of all versions that have this cache's KEY_PREFIX, and no other keys."""
        self._client.delete_prefix(self._prefix)

    # Django's other asynchronous methods call the methods above. Its versions of the following ones would send one
    # request per key, fetch a value needlessly, need a quorum, or lose concurrent increments and reset the expiry time.

    async def aget_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Do the same as `get_or_set()` without blocking the event loop."""
        if not self._is_weak:
            return await super().aget_or_set(key, default, timeout, version)
        if (found := await self.aget(key, _MISSING, version)) is not _MISSING:
            return found
        value = default() if callable(default) else default
        return await sync_to_async(self._set_if_missing)(key, value, timeout, version)

    async def ahas_key(self, key: Any, version: int | None = None) -> Any:
        """Run `has_key()` without blocking the event loop."""
        return await sync_to_async(self.has_key)(key, version)

    async def aincr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Run `incr()` without blocking the event loop."""
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> Any:
        """Run `get_many()` without blocking the event loop."""
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Run `set_many()` without blocking the event loop."""
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Run `delete_many()` without blocking the event loop."""
        await sync_to_async(self.delete_many)(keys, version)

    @property
    def _client(self) -> kvstore.Client:
        return self._connection.client

    def _set_if_missing(self, key: Any, value: Any, timeout: Any, version: int | None) -> Any:
        """Store a value unless another caller stored one while it was computed, and return the value that counts."""
        was_added = self._try_with_quorum(lambda wait_s: self._add(key, value, timeout, version, wait_s))
        if (found := self.get(key, _MISSING, version)) is not _MISSING:
            return found
        if was_added is None:
            self.set(key, value, timeout, version)
        return value

    def _try_with_quorum(self, write: Callable[[float | None], bool]) -> bool | None:
        """Call a conditional write with a short timeout. Return its result, or None if there seems to be no quorum."""
        wait_s: float | None = QUORUM_WAIT_S
        while monotonic() >= self._no_quorum_until_s:
            try:
                return write(wait_s)
            except (kvstore.Unavailable, kvstore.OutcomeUnknown, kvstore.NoNodeReachable) as error:
                if not is_rate_limited(error):
                    self._no_quorum_until_s = monotonic() + QUORUM_RECHECK_S
                    break
                if wait_s is None:
                    raise
                wait_s = None  # A rate limit says nothing about the quorum, so the write gets the usual timeout.
        return None

    def _put(self, key: Any, stored_key: str, data: bytes, ttl: float | None) -> bool:
        """Store a value. If it is too large, delete the outdated value and return False."""
        try:
            _write_with_ttl(lambda ttl: self._client.put(stored_key, data, ttl=ttl), ttl)
        except _DOES_NOT_FIT as error:
            if _is_only_copy_of_session(key):
                raise
            self._client.delete(stored_key)
            self._report_too_large(data, error)
            return False
        return True

    def _report_too_large(self, data: bytes, error: kvstore.NotApplied) -> None:
        if self._raise_too_large:
            raise error
        # The key is left out, because it can contain a session id.
        _log.warning("Value too large: a value of %d bytes was not cached. The store said: %s", len(data), error)

    def _stored_key(self, key: Any, version: int | None) -> str:
        """Return the key under which the store holds a cache entry."""
        full_key = self.make_and_validate_key(key, version=version)
        return self._prefix + _text_or_digest(full_key, KEY_BYTES_MAX - len(self._prefix))


class SessionStore(CacheSessionStore):  # type: ignore[misc]
    """Django's cache session engine, changed so that an outage logs nobody out and a logout cannot be undone.

    Django's engine treats a failed read as a missing session, and the session middleware then deletes the user's
    cookie. This engine raises the `KvstoreError`, so the request fails and the cookie stays valid.
    """

    _session_key: str | None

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
        token = _saved_session.set(None if self.session_key is None else self.cache_key)
        try:
            super().save(must_create)
        finally:
            _saved_session.reset(token)

    async def asave(self, must_create: bool = False) -> None:
        """Run `save()` without blocking the event loop."""
        await sync_to_async(SessionStore.save)(self, must_create)


def _is_only_copy_of_session(key: object) -> bool:
    """Return whether a key holds a session that has no other storage, so that skipping a write would lose data."""
    return isinstance(key, str) and (key == _saved_session.get() or DJANGO_SESSION_KEY.match(key) is not None)


def _shared_connection(location: Location, options: Mapping[str, Any]) -> Connection:
    """Return this process's connection for a LOCATION and OPTIONS, and create it on first use."""
    if options.keys() & {"MAX_ENTRIES", "CULL_FREQUENCY"}:
        raise InvalidCacheBackendError(
            "Invalid OPTIONS in CACHES: kvstore does not evict entries, so remove MAX_ENTRIES and CULL_FREQUENCY."
        )
    address = as_address_list(location) if location else None
    is_project_setting = _is_in_project_settings(location)
    identity = repr((address, sorted(options.items()), is_project_setting))
    if identity not in _connections:
        try:
            # If two threads get here, the second client is dropped before it has opened a connection.
            _connections.setdefault(identity, Connection(address, options, is_project_setting=is_project_setting))
        except (TypeError, ValueError, kvstore.BadRequest) as error:
            raise InvalidCacheBackendError(f"Invalid LOCATION or OPTIONS in CACHES: {error}") from error
    return _connections[identity]


def _is_in_project_settings(location: Location) -> bool:
    """Return whether a LOCATION comes from the project's own settings, and not from `override_settings()` in a test."""
    if not settings.configured:
        return False
    layer = settings._wrapped  # noqa: SLF001 - Django has no public way to look beneath an override
    while isinstance(getattr(layer, "default_settings", None), Settings | UserSettingsHolder):
        layer = layer.default_settings
    return any(cache.get("LOCATION") == location for cache in layer.CACHES.values())


def _text_or_digest(text: str, bytes_max: int) -> str:
    """Return the text if it can be part of a key, or else its digest. A text that looks like a digest is hashed too."""
    with suppress(UnicodeEncodeError):
        if len(text.encode()) <= bytes_max and "\0" not in text and not text.startswith(DIGEST_MARK):
            return text
    return DIGEST_MARK + hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()


def _write_with_ttl(write: Callable[[float | None], T], ttl: float | None) -> T:
    """Call `write` with the TTL. If the TTL is too short for an engine such as etcd, use the engine's shortest TTL."""
    try:
        return write(ttl)
    except kvstore.Unsupported as error:
        if error.feature != "ttl":
            raise
        return write(error.fields["limit"])


def _is_counter(value: object) -> bool:
    """Return True if the store can increment a value. A bool or an IntEnum would lose its type as a counter."""
    return type(value) is int and abs(value) < COUNTER_BOUND


def _encode(value: object) -> bytes:
    return str(value).encode() if _is_counter(value) else pickle.dumps(value, PICKLE_PROTOCOL)


def _decode(data: bytes) -> Any:
    return pickle.loads(data) if data.startswith(pickle.PROTO) else int(data)


def _key_not_found(key: object) -> ValueError:
    return ValueError(f"Key '{key}' not found")
