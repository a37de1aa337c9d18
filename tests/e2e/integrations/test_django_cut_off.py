"""A Django cache with the weak level works at a site that is cut off."""

import asyncio
from pathlib import Path

import pytest
from django.conf import settings

import kvstore
from kvstore.integrations.django import KvstoreCache
from tests.support.cut_off_site import FAULTS, cut_off_n1, sites_with_offline_token
from tests.support.tiers import quick_first


@pytest.mark.extended
@pytest.mark.parametrize("fault", quick_first(1, FAULTS))
def test_only_atomic_calls_and_logouts_need_a_quorum(tmp_path: Path, fault: str) -> None:
    if not settings.configured:
        settings.configure(SECRET_KEY="test")
    with sites_with_offline_token(tmp_path) as (cluster, token):

        def weak_cache(timeout: float) -> KvstoreCache:
            options = {"consistency": "weak", "token": token, "timeout": timeout}
            return KvstoreCache(cluster.url("n1"), {"OPTIONS": options})

        running = weak_cache(60)
        running.set("before", 1)
        cut_off_n1(cluster, fault)
        for cache in (running, weak_cache(59)):  # The different option gives the second cache a new client.
            assert cache.get("before") == 1
            cache.set("a", "value")
            assert cache.set_many({"b": 2, "c": 3}) == []
            assert cache.get_many(["a", "b", "missing"]) == {"a": "value", "b": 2}
            assert [cache.delete("a"), cache.delete("a"), cache.has_key("a")] == [True, False, False]
            cache.delete_many(["b", "c"])
            assert [cache.get_or_set("b", lambda: None), cache.get_or_set("b", "other")] == [None, None]
            assert [asyncio.run(cache.aget_or_set("c", value)) for value in (4, 5)] == [4, 4]
            assert cache.get_or_set("a", lambda cache=cache: cache.set("a", "first") or "second") == "first"
            assert cache.get("c", version=cache.incr_version("c")) == 4
        running.clear()
        assert running.get_many(["before", "a", "b"]) == {}

        impatient = weak_cache(0.2)
        for call in (
            lambda: impatient.add("a", 1),
            lambda: impatient.incr("a"),
            lambda: impatient.touch("a"),
            lambda: impatient.delete("django.contrib.sessions.cached_db1"),
        ):
            with pytest.raises(kvstore.KvstoreError):
                call()
