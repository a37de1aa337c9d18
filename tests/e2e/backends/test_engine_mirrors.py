"""Mirrors of an etcd that hangs or restricts its users, and of engine plug-ins that differ from it."""

import asyncio
from pathlib import Path

import pytest

import kvstore
from kvstore import Delete, Put
from kvstore.backends.engines.etcd import Etcd
from kvstore.engines.engine import Write
from tests.support.cluster_harness import wait_until
from tests.support.etcd import EtcdCluster, put_with_long_lease
from tests.support.mirrors import BOUND_S, assert_reaches, texts
from tests.support.tiers import quick_first


class PlugIn(Etcd):
    """Has no summarize(), no all_changes() and no heartbeat, and reports previous values only for deletions."""

    summarize = all_changes = None
    reports_previous_values = False
    fault = None
    """Runs once, before the next changes are delivered."""

    async def changes(self, first, end, after):
        async for changes in super().changes(first, end, after):
            if changes:
                fault, PlugIn.fault = PlugIn.fault, None
                if fault:
                    await fault()
                yield [change if change.value is None else change._replace(before=None) for change in changes]


class NeverCurrent(Etcd):
    """Delivers no change, although a key is written just after each stream has begun."""

    async def summarize(self, first, end, *, at, known):
        await self.commit({}, [Write(first, b"")])
        return await super().summarize(first, end, at=at, known=known)

    async def changes(self, first, end, after):
        yield await asyncio.Future()


@pytest.fixture(autouse=True)
def plug_ins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (metadata := tmp_path / "kvstore_plugin-0.1.dist-info").mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: kvstore-plugin\nVersion: 0.1\n")
    entries = f"[kvstore.engines]\nplugin = {__name__}:PlugIn\nnever = {__name__}:NeverCurrent\n"
    (metadata / "entry_points.txt").write_text(entries)
    monkeypatch.syspath_prepend(tmp_path)


@pytest.mark.parametrize("method", quick_first(1, ["scan", "summarize", "all_changes"]))
def test_sync_waits_for_a_stream_that_lags(etcd: EtcdCluster, db: kvstore.Client, method: str, monkeypatch) -> None:
    monkeypatch.setattr(PlugIn, method, getattr(Etcd, method))
    db.put_many({"app/a": "1", "app/b": "1"})
    with kvstore.connect(f"plugin://{etcd.hosts[0]}", timeout=30) as client, client.mirror("app/") as mirror:
        for operations in ([Put("app/b", "2")], [Delete("app/a")], [Delete("app/b"), Put("app/c", "3")]):
            PlugIn.fault = lambda: asyncio.sleep(0.1)
            db.txn(operations)
            db.put("other", "")
            mirror.sync()
            assert texts(mirror) == {entry.key: entry.text for entry in db.list("app/", values=True)}


@pytest.mark.extended
@pytest.mark.parametrize("fault", [asyncio.Future, lambda: 1 / 0], ids=["hangs", "raises"])
def test_mirror_replaces_a_faulty_stream(etcd: EtcdCluster, db: kvstore.Client, fault) -> None:
    with kvstore.connect(f"plugin://{etcd.hosts[0]}", timeout=30) as client:
        mirror = client.mirror("app/", max_staleness=BOUND_S)
        PlugIn.fault = fault
        db.put("app/key", "new")
        assert_reaches(mirror, {"app/key": "new"})


@pytest.mark.extended
def test_first_load_that_is_never_confirmed_times_out(etcd: EtcdCluster) -> None:
    with (
        kvstore.connect(f"never://{etcd.hosts[0]}", timeout=2) as client,
        pytest.raises(kvstore.KvstoreError, match="Timeout"),
    ):
        client.mirror("app/")


@pytest.mark.extended
def test_key_expires_although_its_lease_lasts(etcd: EtcdCluster, db: kvstore.Client) -> None:
    put_with_long_lease(etcd, "app/before", expires_in=2)
    with db.mirror("app/") as mirror:
        put_with_long_lease(etcd, "app/after", expires_in=2)
        mirror.sync()
        wait_until(lambda: not mirror, "the keys to expire")
        mirror.sync(db.put("other", ""))


@pytest.mark.extended
def test_mirror_of_a_read_only_user_leaves_a_member_that_hangs(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path) as etcd:
        reader = etcd.add_user("reader", {"app/": "READ", "__kvstore/": "READ"})
        etcd.enable_auth()
        root = f"etcd://root:secret@{etcd.hosts[1]}"
        with kvstore.connect(reader, timeout=60) as client, kvstore.connect(root, timeout=60) as db:
            db.put("app/key", "old")
            mirror = client.mirror("app/", max_staleness=BOUND_S)
            etcd.pause(0)
            assert db.exists("app/key")  # This waits for a new leader.
            db.put("app/key", "new")
            assert_reaches(mirror, {"app/key": "new"})
