"""Django's cache API on a store, as docs/guides/django.md describes it. The methods have Django's signatures."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import timedelta
from hashlib import sha256
from math import inf
from typing import Any, NamedTuple
from urllib.parse import quote

from tests.specification.model.state import Refused

DEFAULT = object()
TIMEOUT_S_MIN = 0.1
TEN_YEARS_S = 315_360_000
KEY_BYTES_MAX = 1_024
PREFIX_BYTES_MAX = 256
VALUE_BYTES_MAX = 1 << 20
THROTTLE_PREFIXES = ("throttle_", "allauth:rl:", "axes-", "rl:")


class Entry(NamedTuple):
    value: Any
    expires_at: float


def _readable_or_digest(text: str, bytes_max: int) -> str:
    is_readable = len(text.encode()) <= bytes_max and "\0" not in text and not text.startswith("#")
    return text if is_readable else "#" + sha256(text.encode()).hexdigest()


def is_too_large(value: Any) -> bool:
    return isinstance(value, bytes) and len(value) >= VALUE_BYTES_MAX


@dataclass
class Cache:
    entries: dict[str, Entry]
    """The entries of all caches by their keys in the store, including those that have expired."""
    now: Callable[[], float]
    prefix: str
    version: int = 1
    timeout: float | None = 300
    key_function: Callable[[Any, str, int], str] | None = None
    raises_too_large: bool = False

    @property
    def folder(self) -> str:
        return f"django-cache/{_readable_or_digest(quote(self.prefix, safe=''), PREFIX_BYTES_MAX)}/"

    def full_key(self, key: Any, version: int | None = None) -> str:
        version = self.version if version is None else version
        return self.key_function(key, self.prefix, version) if self.key_function else f"{self.prefix}:{version}:{key}"

    def stored_key(self, key: Any, version: int | None = None) -> str:
        return self.folder + _readable_or_digest(self.full_key(key, version), KEY_BYTES_MAX - len(self.folder))

    def has_key(self, key: Any, version: int | None = None) -> bool:
        entry = self.entries.get(self.stored_key(key, version))
        return entry is not None and self.now() < entry.expires_at

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return self.entries[self.stored_key(key, version)].value if self.has_key(key, version) else default

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return {key: self.get(key, version=version) for key in keys if self.has_key(key, version)}

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT, version: int | None = None) -> None:
        if not self._refuses_throttle(key, value, timeout):
            self.delete(key, version)
        self.add(key, value, timeout, version)

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT, version: int | None = None) -> bool:
        ttl = self._ttl(timeout)
        if ttl and is_too_large(value):
            if self.raises_too_large or self._refuses_throttle(key, value, timeout):
                raise Refused("TooLarge")
            return False
        if self.has_key(key, version):
            return False
        if ttl:
            self.entries[self.stored_key(key, version)] = Entry(value, self.now() + ttl)
        return True

    def get_or_set(self, key: Any, default: Any, timeout: Any = DEFAULT, version: int | None = None) -> Any:
        if self.has_key(key, version):
            return self.get(key, version=version)
        self.add(key, value := default() if callable(default) else default, timeout, version)
        return value

    def set_many(self, data: dict[Any, Any], timeout: Any = DEFAULT, version: int | None = None) -> list[Any]:
        skipped = [key for key, value in data.items() if is_too_large(value) and self._ttl(timeout)]
        if skipped and self.raises_too_large:
            self.delete_many(data, version)
            raise Refused("TooLarge", "OutcomeUnknown")
        for key, value in data.items():
            self.set(key, value, timeout, version)
        return skipped

    def touch(self, key: Any, timeout: Any = DEFAULT, version: int | None = None) -> bool:
        if exists := self.has_key(key, version):
            self.set(key, self.get(key, version=version), timeout, version)
        return exists

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        if not self.has_key(key, version):
            raise ValueError(key)
        value, expires_at = self.entries[stored_key := self.stored_key(key, version)]
        self.entries[stored_key] = Entry(value + delta, expires_at)
        return value + delta

    def decr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        return self.incr(key, -delta, version)

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """As in all of Django's backends, the moved entry gets the default timeout."""
        version = self.version if version is None else version
        if not self.has_key(key, version):
            raise ValueError(key)
        self.set(key, self.get(key, version=version), version=version + delta)
        self.delete(key, version)
        return version + delta

    def decr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return self.incr_version(key, -delta, version)

    def delete(self, key: Any, version: int | None = None) -> bool:
        existed = self.has_key(key, version)
        self.entries.pop(self.stored_key(key, version), None)
        return existed

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        for key in keys:
            self.delete(key, version)

    def clear(self) -> None:
        for key in [key for key in self.entries if key.startswith(self.folder)]:
            del self.entries[key]

    def close(self) -> None:
        """Django calls this after each request, and the cache stays usable."""

    def _refuses_throttle(self, key: Any, value: Any, timeout: Any) -> bool:
        return str(key).startswith(THROTTLE_PREFIXES) and is_too_large(value) and self._ttl(timeout) > 0

    def _ttl(self, timeout: Any) -> float:
        """Return the seconds for which an entry lives, which are 0 if it is not stored."""
        timeout = self.timeout if timeout is DEFAULT else timeout
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        if seconds is None or seconds > TEN_YEARS_S:
            return inf
        return max(seconds, TIMEOUT_S_MIN) if seconds > 0 else 0


OUTAGE_ERRORS = ("Unavailable", "NoNodeReachable", "ReadFailed", "OutcomeUnknown")


class CacheInOutage(Cache):
    """A cache with `ignore_outages` while its store is down. A skipped write invalidates its entry."""

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return False

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT, version: int | None = None) -> bool:
        return False

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT, version: int | None = None) -> None:
        if not self._ttl(timeout):
            self.delete(key, version)
        self.entries.pop(self.stored_key(key, version), None)

    def set_many(self, data: dict[Any, Any], timeout: Any = DEFAULT, version: int | None = None) -> list[Any]:
        for key, value in data.items():
            self.set(key, value, timeout, version)
        return list(data)

    def touch(self, key: Any, timeout: Any = DEFAULT, version: int | None = None) -> bool:
        return False if self._ttl(timeout) else self.delete(key, version)

    def _fail(self, *_: Any, **__: Any) -> Any:
        raise Refused(*OUTAGE_ERRORS)

    delete = clear = incr = incr_version = _fail
