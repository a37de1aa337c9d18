"""The rules for Django caches with `ignore_outages`, on a node that stops and starts again."""

from typing import Any

from django.contrib.sessions.backends import cache as cache_sessions

from kvstore.integrations import django as adapter
from tests.specification.comparison import require
from tests.specification.model.django_cache import OUTAGE_ERRORS, CacheInOutage
from tests.specification.model.state import Refused
from tests.specification.rules.applications import application_step
from tests.specification.rules.django_cache import DjangoRules, Pair

RECOVERY_S = 2.0
"""A cache works again this long after its store does."""
PROBE_EXPIRY_S = 2.1


class DjangoOutageRules(DjangoRules):
    cache_options = {"ignore_outages": True, "timeout": 1}  # noqa: RUF012

    @application_step(when=lambda self: self.store.is_cluster and self.store.replicas == 1, weight=2)
    def use_cache_during_outage(self) -> None:
        cache, key, version = self._draw_target()
        self._use_cache(cache, "set", key, "old", None, **version)
        self.environment.run(self.store.stop_node(0))
        calls = self._calls_of_each_kind(key)
        self.dice.shuffle(calls)
        for number, (name, *arguments) in enumerate(calls):
            began_s = self.environment.now()
            of_new_request = Pair(cache.new_backend(), CacheInOutage(**vars(cache.model)), cache.new_backend)
            self._use_cache(of_new_request, name, *arguments, **({} if name == "clear" else version))
            require(not number or self.environment.now() == began_s, "a call waited during a known outage", name)
            self.environment.sleep(self.dice.one_of(0, 0, 0.3))
        self._use_sessions_during_outage()
        self.environment.run(self.store.start_node(0))
        self.settle(RECOVERY_S)
        self._compare_entries({cache.model.stored_key(key, **version)})
        self._use_cache(cache, "get", key, **version)
        self._use_cache(cache, "delete", key, **version)
        self.settle(PROBE_EXPIRY_S)

    @staticmethod
    def _calls_of_each_kind(key: Any) -> list[tuple]:
        writes = (("set", key, 1), ("add", key, 1), ("get_or_set", key, 1), ("set_many", {key: 1}), ("touch", key))
        return [
            *((*write, timeout) for write in writes for timeout in (0, 60)),
            *((name, key) for name in ("get", "has_key", "delete", "incr", "decr", "incr_version", "decr_version")),
            *(("get_many", [key]), ("delete_many", [key]), ("clear",)),
        ]

    def _use_sessions_during_outage(self) -> None:
        key = self.dice.choice(self._session_keys or ["unknown-session"])
        for engine in (adapter, cache_sessions):
            session = engine.SessionStore(key)
            name, *arguments = self.dice.one_of(("get", "visits"), ("set", "visits", 1), ("save",), ("flush",))
            result = self.invoke(session, "aset" if name == "set" else self.dice.one_of("", "a") + name, *arguments)
            self.require_same(f"a session's {name}", Refused(*OUTAGE_ERRORS), result)
            require(session.session_key == key, "an outage has ended a session")
