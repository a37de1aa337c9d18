"""The rows for Django, the `limits` library, Locust and the Consul gateway."""

import json
import time
from contextlib import suppress
from tempfile import TemporaryDirectory

import pytest
from django.conf import settings
from django.contrib.sessions.backends import cache as cache_sessions
from limits import parse, strategies

from kvstore import KvstoreError, connect
from kvstore.integrations import django as adapter
from kvstore.integrations.limits import KvstoreStorage
from kvstore.integrations.measured_client import measured
from tests.refusals.columns import REFUSAL_S
from tests.specification.stores.gateways import Gateway

ALLOWED = 3
TIMEOUT_S = 0.5

if not settings.configured:
    settings.configure()


@pytest.fixture
def new_cache(deployment):
    environment, connections = deployment.environment, {}
    environment.replace(adapter.connections, "_connections", connections)
    environment.callback(lambda: [each.close() for each in connections.values()])
    journals = environment.enter_context(TemporaryDirectory())
    environment.replace(adapter.journal, "default_directory", lambda: journals)
    for module in (adapter.cache, adapter.outages, adapter.repairs):
        environment.replace(module, "monotonic", time.monotonic)
    common = {"token_file": deployment.token_file, "timeout": TIMEOUT_S}
    return lambda **options: adapter.KvstoreCache(deployment.store.address, {"OPTIONS": common | options})


def succeeds(call, *arguments):
    with suppress(KvstoreError):
        return call(*arguments) is not False
    return False


def check_limits(deployment, refusal, hits):
    """Check that no function admits too many hits, whether a user's first hit came before the refusal or during it."""
    passed = {(name, "early"): int(hit(f"{name}-early")) for name, hit in hits.items()}
    passed |= {(name, "late"): 0 for name in hits}

    def try_each(count):
        for name, user in [*passed] * count:
            passed[name, user] += succeeds(hits[name], f"{name}-{user}")

    with refusal.at(deployment):
        try_each(2)
    deployment.wait_until(lambda: all(succeeds(hit, f"{name}-{time.time()}") for name, hit in hits.items()))
    try_each(ALLOWED)
    assert max(passed.values()) <= ALLOWED, passed


def test_django_throttle_is_not_lifted(deployment, refusal, new_cache):
    def throttle(cache, prefix, write):
        def hit(user):
            earlier = cache.get(prefix + user, [])
            if is_allowed := len(earlier) < ALLOWED:
                write(cache, prefix + user, [*earlier, 1])
            return is_allowed

        return hit

    def set_many(cache, key, value):
        cache.set_many({key: value, "page": "html"})

    set_one = adapter.KvstoreCache.set
    hits = {
        "plain": throttle(new_cache(), "throttle_", set_one),
        "lenient": throttle(new_cache(ignore_outages=True), "allauth:rl:", set_many),
        "strict": throttle(new_cache(raise_too_large=True), "throttle_", set_many),
    }
    if "too-large" not in refusal.codes:  # A value that can never fit removes the old one, as in memcached.
        hits["unrecognised"] = throttle(new_cache(raise_too_large=True), "logins-", set_one)
    check_limits(deployment, refusal, hits)


def test_django_cache_hides_no_failed_write(deployment, refusal, new_cache):
    caches = {level: new_cache(consistency=level) for level in ("strong", "weak")}
    for level, cache in caches.items():
        cache.set_many({f"{level}-{name}": "old" for name in ("set", "deleted", "lock")})
    outdated = {}
    with refusal.at(deployment):
        for level, cache in caches.items():
            outdated[f"{level}-set"] = succeeds(cache.set, f"{level}-set", "a longer value")
            outdated[f"{level}-deleted"] = succeeds(cache.delete, f"{level}-deleted")
            assert not succeeds(cache.add, f"{level}-lock", "second holder")
    deployment.store.wait_for_deliveries()
    deployment.wait_until(lambda: all(succeeds(cache.set, level, "new") for level, cache in caches.items()))
    assert "old" not in caches["strong"].get_many(filter(outdated.get, outdated)).values()
    assert caches["strong"].get_many(["strong", "weak-lock"]) == {"strong": "new", "weak-lock": "old"}


class SessionStore(cache_sessions.SessionStore):
    cache_key_prefix = "own-engine-"


def test_django_session_is_saved_or_kept(deployment, refusal, new_cache):
    cache = new_cache(ignore_outages=True)
    deployment.environment.replace(cache_sessions, "caches", {"default": cache})
    deployment.environment.replace(settings, "SESSION_ENGINE", __name__)
    sessions = [engine() for engine in (adapter.SessionStore, cache_sessions.SessionStore, SessionStore)]
    for session in sessions:
        session["user"] = "ada"
        session.save()
        session["cart"] = "book"
    with refusal.at(deployment):
        saved = [succeeds(session.save) for session in sessions]
    deployment.wait_until(lambda: succeeds(cache.add, "page", "html"))
    for session, is_saved in zip(sessions, saved, strict=True):
        found = type(session)(session.session_key)
        assert found.get("user") == "ada"
        assert "cart" in found or not is_saved


def test_limits_storage_admits_no_extra_hit(deployment, refusal):
    storage = KvstoreStorage(f"kvstore+{deployment.store.address}", token_file=deployment.token_file, timeout=TIMEOUT_S)
    deployment.environment.callback(storage.close)
    limit = parse(f"{ALLOWED}/day")
    hits = {
        name: lambda user, kind=kind: kind(storage).hit(limit, user) for name, kind in strategies.STRATEGIES.items()
    }
    check_limits(deployment, refusal, hits)


def test_locust_client_reports_each_refusal_once(deployment, refusal):
    """Use the client of KvstoreUser without Locust, whose monkey-patching does not work in virtual time."""
    calls, expected = [], []
    client = measured(connect(deployment.store.address, token_file=deployment.token_file, timeout=2), calls.append)
    deployment.environment.callback(client.close)

    def error_codes(key):
        for level in ("strong", "weak"):
            for operation, arguments in (("get", [key]), ("put", [key, "value"])):
                try:
                    getattr(client, operation)(*arguments, consistency=level)
                    expected.append((operation, level, None))
                except KvstoreError as error:
                    expected.append((operation, level, error.code))
        return {code for _, _, code in expected[-4:] if code}

    assert not error_codes("before")
    with refusal.at(deployment):
        assert error_codes("during") & set(refusal.codes)
    deployment.wait_until(lambda: not error_codes("after"))
    assert [(call.operation, call.level, call.failure and call.failure.code) for call in calls] == expected


def test_gateway_keeps_locks_and_acknowledged_writes(deployment, refusal):
    gateway = Gateway(deployment, "gateway", 0)

    def put(path, body=b"value", **query):
        response = deployment.run(gateway.request("PUT", path, query, body))
        assert response.status in (200, 403, 413, 500), response
        return response.status == 200 and response.json

    def new_session(ttl):
        return put("session/create", json.dumps({"TTL": ttl, "LockDelay": "1s"}).encode())["ID"]

    holder, rival, crashed = map(new_session, ("60s", "60s", "2s"))
    assert put("kv/held", acquire=holder)
    assert put("kv/abandoned", acquire=crashed)
    with refusal.at(deployment):
        end_s = time.time() + REFUSAL_S
        is_written = put("kv/new")
        assert not put("kv/held", acquire=rival)
        put(f"session/renew/{holder}", b"")
        assert deployment.run(gateway.request("GET", "kv/held", {})).status != 404
        deployment.sleep(end_s - time.time())
    assert deployment.run(deployment.operator.exists("new")) or not is_written
    # A read through the gateway would release the key, which the sweeper has to do by itself.
    deployment.wait_until(lambda: crashed not in deployment.run(deployment.operator.get("abandoned")).content_type)
    deployment.wait_until(lambda: put("kv/abandoned", acquire=rival))
    assert not put("kv/held", acquire=rival)
    assert put("kv/held", release=holder)
