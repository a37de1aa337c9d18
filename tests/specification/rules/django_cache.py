"""The rules for the Django cache backend and the session engine."""

import logging
import pickle
import time
import warnings
from collections.abc import Callable, Mapping
from datetime import timedelta
from decimal import Decimal
from functools import partial
from http import HTTPStatus
from math import inf
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from asgiref.sync import SyncToAsync
from django.conf import settings
from django.contrib.sessions.backends import cache as cache_sessions
from django.contrib.sessions.backends.base import UpdateError
from django.core.cache.backends.base import CacheKeyWarning

from kvstore.integrations import django as adapter
from tests.specification.comparison import require
from tests.specification.model.django_cache import (
    KEY_BYTES_MAX,
    TEN_YEARS_S,
    THROTTLE_PREFIXES,
    VALUE_BYTES_MAX,
    Cache,
    Entry,
)
from tests.specification.model.state import Refused
from tests.specification.rules.applications import ApplicationRules, application_step, run_inline

PREFIXES = (("", "a"), ("a", "ab"), ("a", "a/b"), ("a/b", "a%2Fb"), ("p" * 256, "p" * 257), ("é", "é:1"))
"""The prefixes of two caches that a careless `clear()` or key format would confuse."""
NUMBERS = (0, 1, -1, 41, 2**63 - 1, -(2**63), 10**38 - 1, 10**38, -(10**80), 1.5, Decimal("2.50"), True)
OTHER_VALUES = (None, "", "12", b"12", b"\x80", [1, None], {"é": (1,)}, HTTPStatus.OK)
TOO_LARGE = bytes(VALUE_BYTES_MAX)
TIMEOUTS = (None, None, 0, 0, -1, 0.01, 1, 2.5, 8, 600, timedelta(days=1, seconds=2), TEN_YEARS_S, TEN_YEARS_S + 1)
SESSION_PREFIX = "django.contrib.sessions.cache"
SESSION_AGE_S = 1_209_600

if not settings.configured:
    settings.configure()  # Every environment inspects the adapter's attributes, and the lazy settings are among them.


def _key_without_prefix(key: Any, _: str, version: int) -> str:
    return f"{key}@{version}"


class Pair(NamedTuple):
    backend: adapter.KvstoreCache
    model: Cache
    new_backend: Callable[[], adapter.KvstoreCache]


class DjangoRules(ApplicationRules):
    cache_options: Mapping[str, Any] = {}

    def begin(self) -> None:
        super().begin()
        self._prepare_django()
        self.cache_entries: dict[str, Entry] = {}
        self._audited: dict[str, Entry] = {}
        self._session_keys: list[str] = []
        token, (first, second) = self.token_for("django-cache/"), self.dice.choice(PREFIXES)
        self.caches = [self._new_cache(prefix, token) for prefix in (first, first, second)]
        self._sessions = self._new_cache("sessions", token, levels=("strong",))
        self.environment.replace(cache_sessions, "caches", {"default": self._sessions.backend})
        self._written: list[tuple[Pair, Any, dict[str, int]]] = []

    def _prepare_django(self) -> None:
        environment, connections = self.environment, {}
        environment.replace(adapter.connections, "_connections", connections)
        environment.callback(lambda: [each.close() for each in connections.values()])
        journals = environment.enter_context(TemporaryDirectory())
        environment.replace(adapter.journal, "default_directory", lambda: journals)
        for module in (adapter.cache, adapter.outages, adapter.repairs):
            environment.replace(module, "monotonic", time.monotonic)
        environment.replace(SyncToAsync, "__call__", lambda call, *rest, **more: run_inline(call.func, *rest, **more))
        environment.replace(logging.getLogger(adapter.__name__), "disabled", True)
        environment.enter_context(warnings.catch_warnings(action="ignore", category=CacheKeyWarning))

    def _new_cache(self, prefix: str, token: str | None, levels: tuple = (None, None, "weak", "eventual")) -> Pair:
        options = self.dice.options(token=(token,), consistency=levels, raise_too_large=(None, None, True))
        options |= self.cache_options
        chosen = self.dice.options(VERSION=(None, 2), KEY_FUNCTION=(None, None, _key_without_prefix))
        chosen |= self.dice.one_of({}, {"TIMEOUT": None}, {"TIMEOUT": 4}, {"TIMEOUT": 4})
        self.note("KvstoreCache", prefix, options, result=chosen)
        new_backend = partial(
            adapter.KvstoreCache, self.store.address, {"KEY_PREFIX": prefix, "OPTIONS": options, **chosen}
        )
        model = Cache(self.cache_entries, lambda: self.model.now, prefix, chosen.get("VERSION", 1))
        model.timeout, model.key_function = chosen.get("TIMEOUT", 300), chosen.get("KEY_FUNCTION")
        model.raises_too_large = "raise_too_large" in options
        return Pair(new_backend(), model, new_backend)

    def deadlines(self) -> set[float]:
        return super().deadlines() | {entry.expires_at for entry in self.cache_entries.values()}

    def audit(self) -> None:
        """Compare the stored form and the expiry time of each entry that the step has changed."""
        super().audit()
        entries, before = self.cache_entries, self._audited
        self._compare_entries({key for key in {*entries, *before} if entries.get(key) is not before.get(key)})
        self._audited = dict(entries)

    def check_everything(self) -> None:
        super().check_everything()
        self._compare_entries(set(self.cache_entries))
        self._compare_cache_keys()

    def _live_entries(self) -> dict[str, Entry]:
        return {key: entry for key, entry in self.cache_entries.items() if self.model.now < entry.expires_at}

    def _compare_cache_keys(self) -> None:
        self.compare("the keys of the caches", sorted(self._live_entries()), self.stored_keys("django-cache/"))

    def _compare_entries(self, keys: set[str]) -> None:
        live, found = self._live_entries(), self.store.stored(keys, ()) if keys else {}
        for key in keys:
            expires_at = (found[key].expires_at or inf) if key in found else 0
            require((self.model.now < expires_at) == (key in live), "the store has wrong cache keys", key)
            if key in live:
                data, wanted = found[key].value, live[key]
                value = pickle.loads(data) if data.startswith(pickle.PROTO) else int(data)
                self.require_same("the cached value", wanted.value, value)
                if type(value) is int and abs(value) < 2**63:
                    require(data == b"%d" % value, "an integer is pickled", data)
                if expires_at != wanted.expires_at:
                    self.compare("the expiry of a cache entry", wanted.expires_at, expires_at)

    # -- the cache -------------------------------------------------------------------------------------------------

    def _draw_key(self, cache: Pair) -> Any:
        """Choose a key. The long ones just fit into a key of the store, or differ only beyond its limit."""
        room = KEY_BYTES_MAX - len(cache.model.folder) - len(cache.model.full_key("").encode())
        longest = "é".ljust(room - 1, "k")
        return self.dice.one_of("a", "a", "b", "a/b c", 7, "", "#a", "a\0", longest, longest + "1", longest + "2")

    def _draw_target(self) -> tuple[Pair, Any, dict[str, int]]:
        """Choose a cache, a key and a version. Most are those of an earlier write, or differ from them in one part."""
        cache, version = self.dice.choice(self.caches), self.dice.options(version=(None, None, 0, 1, 2))
        if not self._written or self.dice.chance(0.2):
            return cache, self._draw_key(cache), version
        old = self.dice.recent(self._written)
        return self.dice.one_of(old, old, old, old, (cache, *old[1:]), (*old[:2], version))

    def _draw_value(self) -> Any:
        return TOO_LARGE if self.dice.chance(0.08) else self.dice.choice(self.dice.one_of(NUMBERS, OTHER_VALUES))

    def _draw_timeout(self) -> dict[str, Any]:
        return {} if self.dice.chance(0.25) else {"timeout": self.dice.choice(TIMEOUTS)}

    def _draw_keys(self, cache: Pair, first: Any) -> list[Any]:
        return [first, *(self._draw_key(cache) for _ in range(3))][: self.dice.one_of(0, 1, 2, 3, 4, 4)]

    def _use_cache(self, cache: Pair, name: str, *arguments: Any, **options: Any) -> None:
        """Call a method or its asynchronous form on the backend, and compare the result with the model's."""
        try:
            expected = getattr(cache.model, name)(*arguments, **options)
        except (Refused, ValueError, TypeError) as error:
            expected = error
        name = self.dice.one_of("", "a") + name
        self.require_same(name, expected, self.invoke(cache.backend, name, *arguments, **options))

    @application_step(weight=4)
    def cache_write(self) -> None:
        cache, key, version = target = self._draw_target()
        name, value = self.dice.one_of("set", "add", "get_or_set"), self._draw_value()
        argument = (lambda: value) if name == "get_or_set" and self.dice.chance(0.5) else value
        self._use_cache(cache, name, key, argument, **self._draw_timeout(), **version)
        self._written.append(target)
        for throttle in THROTTLE_PREFIXES if value is TOO_LARGE else ():
            self._use_cache(cache, "set", throttle, [1], None)
            self._use_cache(cache, "set", throttle, value, None)

    @application_step(weight=1.5)
    def cache_write_many(self) -> None:
        cache, key, version = self._draw_target()
        data = {each: self._draw_value() for each in self._draw_keys(cache, key)}
        self._use_cache(cache, "set_many", data, **self._draw_timeout(), **version)
        self._written += [(cache, each, version) for each in data]

    @application_step(weight=2)
    def cache_read(self) -> None:
        cache, key, version = self._draw_target()
        self._use_cache(cache, "get", key, **self.dice.options(default=(None, "missing")), **version)
        self._use_cache(cache, "has_key", key, **version)
        self._use_cache(cache, "get_many", self._draw_keys(cache, key), **version)
        self._use_cache(cache, "close")

    @application_step(weight=2.5)
    def cache_count(self) -> None:
        cache, key, version = target = self._draw_target()
        if self.dice.chance(0.5):
            self._use_cache(cache, "set", key, self.dice.choice(NUMBERS), self.dice.one_of(None, 8), **version)
            self._written.append(target)
            self.settle(0.1)
        delta = self.dice.options(delta=(None, None, 0, 5, -3, 2**63, 10**38, 0.5, Decimal("0.25")))
        self._use_cache(cache, self.dice.one_of("incr", "decr"), key, **delta, **version)

    @application_step(weight=1.5)
    def cache_touch(self) -> None:
        cache, key, version = self._draw_target()
        self._use_cache(cache, "touch", key, **self._draw_timeout(), **version)

    @application_step()
    def cache_change_version(self) -> None:
        cache, key, version = self._draw_target()
        name = self.dice.one_of("incr_version", "decr_version")
        self._use_cache(cache, name, key, **self.dice.options(delta=(None, 2)), **version)

    @application_step(weight=2)
    def cache_delete(self) -> None:
        cache, key, version = self._draw_target()
        if self.dice.chance(0.2):
            self._use_cache(cache, "clear")
            self.settle()
            self._compare_cache_keys()
        elif self.dice.chance(0.5):
            self._use_cache(cache, "delete_many", self._draw_keys(cache, key), **version)
        else:
            self._use_cache(cache, "delete", key, **version)

    @application_step()
    def wait_for_expiry(self) -> None:
        self.wait_near_a_deadline()

    # -- sessions --------------------------------------------------------------------------------------------------

    def _use_session(self, session: adapter.SessionStore, name: str, expected: Any, *arguments: Any) -> None:
        name = self.dice.one_of("", "a") + name
        self.require_same(f"a session's {name}", expected, self.invoke(session, name, *arguments))

    @application_step(weight=1.5)
    def request_with_session(self) -> None:
        """Load a session and save it. Meanwhile, another request may log the user out."""
        model, key = self._sessions.model, self.dice.choice([None, *self._session_keys[-2:]])
        data = model.get(f"{SESSION_PREFIX}{key}", {})
        self._use_session(adapter.SessionStore(key), "load", data)
        session = adapter.SessionStore(key)
        changes = self.dice.options(visits=(1, 2, 3), _session_expiry=(None, 3), upload=(*[None] * 5, TOO_LARGE))
        session.update(changes)
        expected = Refused("TooLarge") if "upload" in changes else None
        if data and expected is None and self.dice.chance(0.4):
            self._use_session(adapter.SessionStore(key), "delete", None)
            model.delete(f"{SESSION_PREFIX}{key}")
            expected = UpdateError()
        self._use_session(session, "save", expected)
        if expected is None:
            require((session.session_key == key) == bool(data), "a session has the wrong key")
            saved = data | changes
            model.set(SESSION_PREFIX + session.session_key, saved, saved.get("_session_expiry", SESSION_AGE_S))
            self._session_keys.append(session.session_key)
