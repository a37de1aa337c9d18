"""Third-party engines that lack optional features load and work."""

import pytest

import kvstore
from kvstore.backends.engines.etcd import Etcd
from tests.support.client_helpers import next_changes, next_events
from tests.support.etcd import EtcdCluster
from tests.support.mirrors import texts


class SparseEngine(Etcd):
    """Reports previous values only for deletions."""

    reports_previous_values = False

    async def changes(self, first, end, after):
        async for changes in super().changes(first, end, after):
            yield [change if change.value is None else change._replace(before=None) for change in changes]


class MinimalEngine:
    """Has only the members that Engine requires."""

    writes_max, bytes_max, replicas = 128, 1 << 20, 1

    def __init__(self, address):
        etcd = Etcd(address)
        for name in ("ready", "close", "read", "scan", "commit", "changes", "lease", "renew", "revoke", "left_s"):
            setattr(self, name, getattr(etcd, name))


@pytest.fixture(autouse=True)
def registered_engines(tmp_path, monkeypatch):
    metadata = tmp_path / "kvstore_plugin-0.1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: kvstore-plugin\nVersion: 0.1\n")
    (metadata / "entry_points.txt").write_text(
        f"[kvstore.engines]\nsparse = {__name__}:SparseEngine\nminimal = {__name__}:MinimalEngine\n"
    )
    monkeypatch.syspath_prepend(tmp_path)


@pytest.mark.cluster
def test_engine_without_optional_members_serves_ttls_and_mirrors(tmp_path):
    with EtcdCluster(tmp_path, 1) as etcd, kvstore.connect(f"minimal://{etcd.hosts[0]}", timeout=30) as db:
        db.put("a/1", "first", ttl=600)
        mirror = db.mirror("a/")
        db.put("a/2", "second")
        mirror.sync(db.put("other", ""))
        assert texts(mirror) == {"a/1": "first", "a/2": "second"}


@pytest.mark.cluster
def test_watch_without_previous_values_resumes_after_overwrites_without_a_reset(tmp_path):
    with EtcdCluster(tmp_path, 1) as etcd, kvstore.connect(f"sparse://{etcd.hosts[0]}", timeout=30) as db:
        db.put("a/1", "first")
        with db.watch("a/") as watch:
            for value in ("second", "third"):
                db.put("a/1", value)
                (last,) = next_events(watch)
        db.put("a/2", "")
        with db.watch("a/", after=last.id) as watch:
            assert (next_changes(watch), watch.resets) == ({("put", "a/2")}, 0)
