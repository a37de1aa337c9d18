"""The cache backend."""

import copy
import logging
import math
import os
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from functools import partial
from typing import Any, Self
from urllib.parse import quote

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends.base import UpdateError
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, InvalidCacheBackendError

import kvstore
from kvstore.api.failures.outages import WRITE_OUTAGES
from kvstore.api.headers.rate_limits import is_rate_limited
from kvstore.api.limits import OPERATIONS_MAX, TTL_S_MAX, TTL_S_MIN
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.integrations.django.connections import Location, owns_journals, shared_connection
from kvstore.integrations.django.entries import (
    KEY_PREFIX_BYTES_MAX,
    ROOT_PREFIX,
    decode,
    encode,
    is_counter,
    text_or_digest,
)
from kvstore.integrations.django.journal import Record
from kvstore.integrations.django.outages import (
    QUORUM_RECHECK_S,
    QUORUM_WAIT_S,
    CallKind,
    Request,
    breaker_of,
    is_outage,
)
from kvstore.integrations.django.repairs import (
    Repairer,
    add_record,
    content_type_of,
    repairer_of,
    set_record,
    touch_record,
)
from kvstore.integrations.django.session_entries import (
    DJANGO_SESSION_PREFIX,
    is_copy_of_database_session,
    is_only_copy_of_session,
    must_exist,
    read_session,
    session_prefixes,
)
from kvstore.process.redaction import redact_message
from kvstore.process.unpatched import monotonic

Keys = Mapping[str, Any]
"""The stored keys of a call, each with the key that the application gave."""

RATE_LIMIT_PREFIXES = ("throttle_", "allauth:rl:", "axes-", "rl:")
"""Django REST framework, django-allauth, django-axes and django-ratelimit count requests under these keys, so a miss or
a skipped write would lift a limit or a lockout.
"""

_MISSING = object()
_DOES_NOT_FIT = (kvstore.TooLarge, kvstore.QuotaExceeded)
"""A value that is too large for what a quota has left is treated like one that is too large for the store."""
log = logging.getLogger(__package__)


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
                `raise_too_large`, which makes a value that is too large raise `TooLarge` instead of being skipped,
                `ignore_outages`, which turns reads into misses and skips writes while the store is down, and
                `journal_dir`, the directory in which skipped writes are recorded until their entries are repaired.

        Raises:
            InvalidCacheBackendError: LOCATION or OPTIONS is invalid.
        """
        super().__init__(params)
        options = dict(params.get("OPTIONS", {}))
        self._raise_too_large = options.pop("raise_too_large", False)
        if (ignore_outages := options.pop("ignore_outages", False)) not in (True, False):
            raise InvalidCacheBackendError("Invalid OPTIONS in CACHES: ignore_outages must be True or False.")
        if not isinstance(journal_dir := options.pop("journal_dir", None), str | os.PathLike | None):
            raise InvalidCacheBackendError("Invalid OPTIONS in CACHES: journal_dir must be a path.")
        self._journal_dir = None if journal_dir is None else os.fsdecode(journal_dir)
        self._owns_journals = owns_journals(location, self.key_prefix, self._journal_dir)
        self._is_weak = options.get("consistency") in ("weak", "eventual")
        self._no_quorum_until_s = -math.inf
        self._connection = shared_connection(location, options)
        self._breaker = breaker_of(self._connection) if ignore_outages else None
        key_prefix = quote(str(self.key_prefix), safe="", errors="surrogatepass")
        self._prefix = f"{ROOT_PREFIX}{text_or_digest(key_prefix, KEY_PREFIX_BYTES_MAX)}/"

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
        if self._breaker is not None and _any_starts_with([key], session_prefixes()):
            return read_session(key, lambda: KvstoreCache.get(self._without_breaker(), key, default, version))
        stored_key = self._stored_key(key, version)
        found = self._call_or(None, {stored_key: key}, lambda: self._read(self._client.get, stored_key))
        return default if found is None else decode(found.value)

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return True if a key exists, without fetching its value."""
        stored_key = self._stored_key(key, version)
        return bool(self._call_or(False, {stored_key: key}, lambda: self._read(self._client.exists, stored_key)))

    def _read[T](self, read: Callable[[str], T], stored_key: str) -> T | None:
        return None if self._repairer.outdated([stored_key]) else read(stored_key)

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        """Store a value. A timeout of 0 or less, or a value that is too large, deletes the key."""
        stored_key, data = self._stored_key(key, version), encode(value)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            self._call({stored_key: key}, lambda: self._client.delete(stored_key), "deletes")
        elif must_exist(key):
            replace = partial(self._client.put, stored_key, data, if_match="*")
            try:
                self._call({stored_key: key}, lambda: _write_with_ttl(lambda ttl: replace(ttl=ttl), ttl), "writes")
            except kvstore.VersionMismatch:
                raise UpdateError from None
        else:
            self._call_or(False, {stored_key: key}, lambda: self._put(key, stored_key, data, ttl), "writes", set_record)

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Atomically store a value if its key does not exist. Return False if it exists or the value is too large."""
        stored_key, data = self._stored_key(key, version), encode(value)
        add = partial(self._add, key, stored_key, data, self.get_backend_timeout(timeout), None)
        if self._breaker is None or _must_not_skip([key]):
            return self._call({stored_key: key}, add, "atomic updates")
        record = add_record(stored_key, data)
        add = partial(add, content_type_of(record))
        return self._call_or(False, {stored_key: key}, add, "atomic updates", lambda _: record)

    def _add(
        self,
        key: Any,
        stored_key: str,
        data: bytes,
        ttl: float | None,
        wait_s: float | None,
        content_type: str | None = None,
    ) -> bool:
        if ttl == 0:
            return not self._client.exists(stored_key)
        create = partial(self._client.put, stored_key, data, create=True, content_type=content_type, timeout=wait_s)
        try:
            _write_with_ttl(lambda ttl: create(ttl=ttl), ttl)
        except kvstore.Exists:
            return False
        except _DOES_NOT_FIT as error:
            if self._must_keep(key, error):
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
        touch = partial(_write_with_ttl, partial(self._client.touch, stored_key), ttl)
        return self._call_or(False, {stored_key: key}, touch, "atomic updates", partial(touch_record, ttl=ttl))

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete a key. Return False if the key does not exist."""
        stored_key = self._stored_key(key, version)
        return self._call({stored_key: key}, lambda: self._delete(key, stored_key), "deletes")

    def _delete(self, key: Any, stored_key: str) -> bool:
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
        return self._call({stored_key: key}, lambda: self._incr(key, stored_key, delta), "atomic updates")

    def _incr(self, key: Any, stored_key: str, delta: Any) -> Any:
        if is_counter(delta):
            try:
                return self._client.incr(stored_key, delta, if_match="*")
            except kvstore.VersionMismatch:
                raise _key_not_found(key) from None
            except kvstore.NotANumber, kvstore.OutOfRange:
                pass  # The store cannot add to a float, a Decimal or a huge integer, but Python can.
        total = None

        def add_delta(found: kvstore.Value | None) -> bytes:
            nonlocal total
            if found is None:
                raise _key_not_found(key)
            total = decode(found.value) + delta
            return encode(total)

        self._client.update(stored_key, add_delta, keep_ttl=True)
        return total

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        """Move an entry to another version, and return that version. Raise ValueError if the key does not exist."""
        move = partial(BaseCache.incr_version, self._without_breaker(), key, delta, version)
        return move() if self._breaker is None else self._call({self._stored_key(key, version): key}, move, "deletes")

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of those keys that exist."""
        stored_keys = {key: self._stored_key(key, version) for key in keys}
        by_stored_key = {stored: key for key, stored in stored_keys.items()}
        found = self._call_or(None, by_stored_key, lambda: self._read_many(by_stored_key)) or {}
        return {key: decode(found[stored].value) for key, stored in stored_keys.items() if stored in found}

    def _read_many(self, keys: Keys) -> dict[str, kvstore.Value]:
        outdated = self._repairer.outdated(keys)
        return self._client.get_many([stored_key for stored_key in keys if stored_key not in outdated])

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Store many values, not atomically. Return the keys that failed. One whose value is too large is deleted."""
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            self.delete_many(data, version)
            return []
        entries = {key: (self._stored_key(key, version), encode(value)) for key, value in data.items()}
        stored_keys = {stored_key: key for key, (stored_key, _) in entries.items()}
        return self._call_or(list(data), stored_keys, lambda: self._put_many(entries, ttl), "writes", set_record)

    def _put_many(self, entries: Mapping[Any, tuple[str, bytes]], ttl: float | None) -> list[Any]:
        try:
            _write_with_ttl(lambda ttl: self._client.put_many(entries.values(), ttl=ttl), ttl)
        except kvstore.KvstoreError as error:
            cause = error if isinstance(error, _DOES_NOT_FIT) else error.__cause__
            if not isinstance(cause, _DOES_NOT_FIT):
                raise
            if self._raise_too_large:
                self._delete_many(stored for key, (stored, _) in entries.items() if not self._must_keep(key, cause))
                raise
            # The error does not list the values that are too large, so each value is written separately.
            return [key for key, entry in entries.items() if not self._put(key, *entry, ttl)]
        return []

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Delete many keys, not atomically."""
        if stored_keys := {self._stored_key(key, version): key for key in keys}:
            self._call(stored_keys, lambda: self._delete_many(stored_keys), "deletes")

    def _delete_many(self, stored_keys: Iterable[str]) -> None:
        deletes = [kvstore.Delete(stored_key) for stored_key in stored_keys]
        for start in range(0, len(deletes), OPERATIONS_MAX):
            for result in self._client.batch(deletes[start : start + OPERATIONS_MAX]):
                if isinstance(result, kvstore.KvstoreError):
                    raise result

    def clear(self) -> None:
        """Delete the entries of all versions that have this cache's KEY_PREFIX, and no other keys."""
        self._call({}, lambda: self._client.delete_prefix(self._prefix), "deletes")

    # Django's other asynchronous methods call the methods above. Its versions of the following ones would send one
    # request per key, fetch a value needlessly, need a quorum, take an outage for a missing key, or lose concurrent
    # increments and reset the expiry time.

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

    async def aincr_version(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        """Run `incr_version()` without blocking the event loop."""
        return await sync_to_async(self.incr_version)(key, delta, version)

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

    @property
    def _repairer(self) -> Repairer:
        """A cache without `ignore_outages` has one too, because it can share its entries with one that skips writes."""
        return repairer_of(self._connection, self._prefix, self._journal_dir, self._is_weak, self._owns_journals)

    def _without_breaker(self) -> Self:
        """Return this cache as it would be without `ignore_outages`."""
        if self._breaker is None:
            return self
        plain = copy.copy(self)
        plain._breaker = None  # noqa: SLF001
        return plain

    def _call[T](self, keys: Keys, call: Callable[[], T], kind: CallKind) -> T:
        """Make a call, or raise Unavailable if the store counts as down."""

        def repair_and_call() -> T:
            try:
                if kind != "reads":
                    self._repairer.repair_before_write(keys)
                return call()
            except kvstore.KvstoreError as error:
                _redact(error)
                raise

        if self._breaker is None:
            return repair_and_call()
        if not _any_starts_with(keys.values(), session_prefixes()):
            needs_quorum = not self._is_weak or kind == "atomic updates"
            return self._breaker.call(repair_and_call, Request(self._client, self._prefix, keys, kind, needs_quorum))
        try:
            return repair_and_call()
        except kvstore.KvstoreError:
            if kind != "reads":  # The engine `cached_db` has already changed its database, and only logs a failed save.
                self._repairer.remember(set_record(each) for each in keys if is_copy_of_database_session(keys[each]))
            raise

    def _call_or[Fallback, T](
        self,
        fallback: Fallback,
        keys: Keys,
        call: Callable[[], T],
        kind: CallKind = "reads",
        record_of: Callable[[str], Record] | None = None,
    ) -> T | Fallback:
        """Make a call that the application can do without.

        In an outage that the cache ignores, add the record of each stored key to the journal, and return `fallback`.
        """
        try:
            return self._call(keys, call, kind)
        except kvstore.KvstoreError as error:
            if self._breaker is None or not is_outage(error) or _must_not_skip(keys.values()):
                raise
            if record_of is not None:
                may_be_applied = isinstance(error, kvstore.OutcomeUnknown)
                self._repairer.remember(each for each in map(record_of, keys) if may_be_applied or each.call != "add")
            return fallback

    def _set_if_missing(self, key: Any, value: Any, timeout: Any, version: int | None) -> Any:
        """Store a value unless another caller stored one while it was computed, and return the value that counts."""
        stored_key = self._stored_key(key, version)
        add = partial(self._add, key, stored_key, encode(value), self.get_backend_timeout(timeout))
        was_added = self._call_or(False, {stored_key: key}, lambda: self._try_with_quorum(add), "writes")
        if (found := self.get(key, _MISSING, version)) is not _MISSING:
            return found
        if was_added is None and self.get_backend_timeout(timeout) != 0:
            self.set(key, value, timeout, version)
        return value

    def _try_with_quorum(self, write: Callable[[float | None], bool]) -> bool | None:
        """Call a conditional write with a short timeout. Return its result, or None if there seems to be no quorum."""
        wait_s: float | None = QUORUM_WAIT_S
        while monotonic() >= self._no_quorum_until_s:
            try:
                return write(wait_s)
            except WRITE_OUTAGES as error:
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
            if self._must_keep(key, error):
                raise
            self._client.delete(stored_key)
            self._report_too_large(data, error)
            return False
        return True

    def _must_keep(self, key: Any, error: kvstore.NotApplied) -> bool:
        """Return whether a value that does not fit must raise its error and leave the old value in place."""
        if self._raise_too_large and isinstance(error, kvstore.QuotaExceeded):
            return True  # Even the smallest value can meet a full quota, so any key may be that of a rate limit.
        return is_only_copy_of_session(key) or _any_starts_with([key], RATE_LIMIT_PREFIXES)

    def _report_too_large(self, data: bytes, error: kvstore.NotApplied) -> None:
        if self._raise_too_large:
            raise error
        log.warning(
            "Value too large: a value of %d bytes was not cached. The store said: %s", len(data), redact_message(error)
        )

    def _stored_key(self, key: Any, version: int | None) -> str:
        """Return the key under which the store holds a cache entry."""
        full_key = self.make_and_validate_key(key, version=version)
        return self._prefix + text_or_digest(full_key, KEY_BYTES_MAX - len(self._prefix))


def _write_with_ttl[T](write: Callable[[float | None], T], ttl: float | None) -> T:
    """Call `write` with the TTL. If the TTL is too short for an engine such as etcd, use the engine's shortest TTL."""
    try:
        return write(ttl)
    except kvstore.Unsupported as error:
        if error.feature != "ttl":
            raise
        return write(error.fields["limit"])


def _redact(error: BaseException | None) -> None:
    """Remove the keys from an error and its causes, because Django logs the errors that a view does not catch."""
    while isinstance(error, kvstore.KvstoreError):
        error.detail = redact_message(error.detail)
        error.args = (error.detail,)
        error = error.__cause__


def _must_not_skip(keys: Iterable[object]) -> bool:
    return _any_starts_with(keys, session_prefixes() + RATE_LIMIT_PREFIXES)


def _any_starts_with(keys: Iterable[object], prefixes: tuple[str, ...]) -> bool:
    return any(isinstance(key, str) and key.startswith(prefixes) for key in keys)


def _key_not_found(key: object) -> ValueError:
    return ValueError(f"Key '{key}' not found")
