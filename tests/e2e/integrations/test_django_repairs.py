"""The repair of the writes that a Django cache with `ignore_outages` has skipped, on a node and on etcd."""

import json
import secrets
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, contextmanager

import pytest

import kvstore
from kvstore.integrations.django import KvstoreCache
from kvstore.integrations.django.journal import Record
from kvstore.integrations.django.skipped_writes import MEMORY_RECORDS_MAX
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.etcd import EtcdCluster
from tests.support.relay import Relay, http_error
from tests.support.tiers import quick_first


@pytest.fixture(scope="module", params=quick_first(1, ["node", "etcd"]))
def address(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("store")
    if request.param == "etcd":
        with EtcdCluster(directory, 1) as etcd:
            yield etcd.address
    else:
        with ClusterHarness(directory, 1, replicas=1) as cluster:
            yield cluster.url("n1")


class Site(ExitStack):
    """The workers of one host, which reach the store through a proxy, and one worker of another host."""

    def __init__(self, address, directory):
        super().__init__()
        self.directory, self._prefix = directory, secrets.token_hex(4)
        self.relay = self.enter_context(Relay(address))
        self.other_host = KvstoreCache(address, {"KEY_PREFIX": self._prefix})
        self.worker = self.new_worker(timeout=2)

    def new_worker(self, timeout):
        """Return a cache, which shares its client only with those that have the same timeout."""
        options = {"ignore_outages": True, "timeout": timeout, "journal_dir": self.directory}
        cache = KvstoreCache(self.relay.address, {"KEY_PREFIX": self._prefix, "OPTIONS": options})
        self.enter_context(closing(cache._connection))
        return cache

    @contextmanager
    def outage(self):
        self.relay.is_open.clear()
        assert self.worker.get("k") is None
        yield
        self.relay.heal()

    def wait_for_repairs(self):
        wait_until(lambda: not any(self.directory.glob("*/*/")), "the journal is removed")


@pytest.fixture
def site(address, tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.integrations.django.connections._connections", {})
    with Site(address, tmp_path) as site, closing(site.other_host._connection):
        yield site


@pytest.mark.extended
async def test_an_idle_worker_repairs_only_the_entries_whose_writes_it_skipped(site):
    kept = dict.fromkeys(["lock", "other", "axes-1", "rl:1", "throttle_1", "django.contrib.sessions.cache1"], 3)
    outdated = dict.fromkeys(["set", "shortened", "0", "1999"], "old")
    site.other_host.set_many(kept | outdated, 600)
    with site.outage():
        await site.worker.aset("set", "new")
        await site.worker.aset_many(dict.fromkeys(map(str, range(2000)), "new"))
        assert not await site.worker.atouch("shortened", 0.1)
        assert not site.worker.add("lock", 3)
        assert not site.worker.touch("lock", 0.1)
        assert not site.worker.touch("lock", None)
        for key in ("axes-1", "rl:1", "throttle_1"):
            with pytest.raises(kvstore.Unavailable):
                site.worker.set(key, 0)
    site.wait_for_repairs()
    wait_until(lambda: not site.other_host.has_key("shortened"), "the entry expires")
    assert site.other_host.get_many(kept | outdated) == kept


@pytest.mark.extended
def test_another_worker_never_uses_an_outdated_entry_and_keeps_its_own_writes(site):
    keys = ["get", "set", "add", "incr", "touch", "incr_version"]
    site.other_host.set_many(dict.fromkeys(keys, 1))
    with site.outage():
        site.worker.set_many(dict.fromkeys(keys, 2))
        site.worker._connection.close()
    cache = site.new_worker(timeout=30)
    assert (cache.get("get"), cache.has_key("get"), cache.get_many(keys)) == (None, False, {})
    cache.set("set", 3)
    assert cache.add("add", 3)
    assert not cache.touch("touch")
    for call in ("incr", "incr_version"):
        with pytest.raises(ValueError, match="not found"):
            getattr(cache, call)(call)
    site.wait_for_repairs()
    assert site.other_host.get_many(keys) == {"set": 3, "add": 3}


@pytest.mark.extended
@pytest.mark.parametrize("delayed_request", [1, 2])
def test_a_slow_repair_keeps_a_newer_value(site, delayed_request):
    site.other_host.set("k", "old")
    with site.outage():
        site.worker.set("k", "skipped")
        site.worker._connection.close()
    slow, fast = site.new_worker(timeout=30), site.new_worker(timeout=31)
    requests, has_written = [], threading.Event()

    def write_first(request):
        requests.append(request)
        if len(requests) == delayed_request:
            fast.set("k", "newer")
            has_written.set()

    site.relay.fail_after(lambda request: request.startswith(b"POST") and write_first(request))
    assert slow.get("k") is None
    wait_until(lambda: not slow._repairer._running, "the repair ends")
    assert has_written.is_set()
    assert site.other_host.get("k") == "newer"


@pytest.mark.extended
@pytest.mark.parametrize("other_call", quick_first(1, [None, "add", "incr"]))
def test_an_add_whose_response_is_lost_is_undone_unless_another_caller_uses_the_entry(site, other_call):
    if other_call == "add":
        site.other_host.add("lock", 1, None)
    site.relay.fail_after(lambda request: request.startswith(b"PUT") or b"_put" in request, then=http_error(503))
    assert not site.worker.add("lock", 1, None)
    assert site.other_host.get("lock") == 1
    if other_call == "incr":
        site.other_host.incr("lock")
    site.relay.heal()
    site.wait_for_repairs()
    assert site.other_host.get("lock") == {"add": 1, "incr": 2}.get(other_call)


@pytest.mark.extended
def test_writes_that_the_journal_cannot_take_are_repaired_from_a_bounded_memory(site, caplog):
    site.directory.rmdir()
    site.directory.touch()
    site.other_host.set_many({"k": "old", "other": "old"})
    with site.outage():
        site.worker.set("k", "new")
        site.worker.set("k", "newer")
        with pytest.raises(kvstore.Unavailable, match="journal_dir"):
            site.worker._repairer.remember(Record(str(number), "set", "") for number in range(MEMORY_RECORDS_MAX))
    assert caplog.text.count("Cache journal unavailable") == 1
    wait_until(lambda: not site.other_host.has_key("k"), "the entry is deleted")
    wait_until(lambda: not site.worker._repairer._running, "the repair ends")
    assert site.other_host.get("other") == "old"


JOB = """
import json, sys
from django.conf import settings
settings.configure(CACHES=json.loads(sys.argv[1]))
from django.core.cache import cache
"""


def run_job(code, directory, **locations):
    """Run a process with one cache for each location, and return what it has printed and logged."""
    options = {"ignore_outages": True, "timeout": 1 if "set" in code else 30, "journal_dir": str(directory)}
    backend = {"BACKEND": "kvstore.integrations.django.KvstoreCache", "KEY_PREFIX": directory.name, "OPTIONS": options}
    caches = json.dumps({alias: backend | {"LOCATION": location} for alias, location in locations.items()})
    command = [sys.executable, "-c", JOB + code, caches]
    done = subprocess.run(command, env=clean_environment(), capture_output=True, text=True, timeout=120, check=True)
    return done.stdout.strip(), done.stderr


@pytest.mark.extended
def test_a_job_warns_of_its_skipped_writes_and_they_are_repaired_at_a_new_address(site, address, tmp_path):
    other_host = KvstoreCache(address, {"KEY_PREFIX": tmp_path.name})
    other_host.set("k", "old", None)
    site.relay.is_open.clear()
    assert "Cache not repaired" in run_job("cache.set('k', 'new')", tmp_path, default=site.relay.address)[1]
    # The journal may belong to a second store in the settings, so the first one must leave it alone.
    assert run_job("print(cache.get('k'))", tmp_path, default=address, second=site.relay.address) == ("old", "")
    assert run_job("print(cache.get('k'), cache.add('k', 2))", tmp_path, default=address) == ("None True", "")
    site.wait_for_repairs()
    assert other_host.get("k") == 2
