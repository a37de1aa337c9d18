"""What the namespaced runs of the specification cannot reach: odd names, several namespaces, closing and copies."""

import annotationlib
import asyncio
import copy
import gc
import inspect
import pickle
import subprocess
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

import kvstore
from kvstore import Compare, Fence, Get, Put
from kvstore.backends.history import HistoryStore
from kvstore.backends.namespace.history import NamespacedHistory
from kvstore.backends.namespace.store import NamespacedStore
from kvstore.backends.optional_members import optional_member
from kvstore.backends.store import Store
from tests.support.cluster_harness import wait_until

ODD_NAMES = sorted(["..", "../x", "../../x", ".", "/", "/x", "%2e%2e/x", "..%2Fx", "?a#b", "\x01", "\U0010ffff"])


def parameters_of(method):
    return [*inspect.signature(method, annotation_format=annotationlib.Format.STRING).parameters]


def keys_of(entries) -> list[str]:
    return [entry.key for entry in entries]


@pytest.mark.parametrize(("interface", "wrapper"), [(Store, NamespacedStore), (HistoryStore, NamespacedHistory)])
def test_wrapper_has_every_method_of_its_interface(interface, wrapper):
    for name, method in inspect.getmembers(interface, inspect.isfunction):
        if not name.startswith("_"):
            assert parameters_of(vars(wrapper)[name]) == parameters_of(method)


@pytest.mark.quick_on("file")
def test_odd_names_stay_inside(db, key):
    app = db.namespace(key)
    for name in (names := sorted([*ODD_NAMES, key])):
        assert app.put(name, name).key == app.get(name).key == db.get(key + name).text == name
    assert keys_of(app.list()) == keys_of(app.list(reverse=True))[::-1] == names
    with app.lock("../x"):
        assert [info.name for info in db.locks(key)] == [f"{key}../x"]


def test_name_that_equals_the_prefix_is_outside(db, key):
    app = db.namespace(prefix := f"{key}app")
    db.put_many({prefix: "outside", f"{prefix}le": "inside", f"{key}apq": "outside"})
    for call in (app.get, app.exists, app.delete, app.incr, app.lock_info, app.vote_result):
        with pytest.raises(kvstore.BadRequest):
            call("")
    with pytest.raises(kvstore.BadRequest):
        app.txn([Get("le")], [Compare("", exists=True)])
    refused, found = app.batch([Put("", "x"), Get("le")])
    assert (refused.code, found.key) == ("bad-key", "le")
    with app.mirror(max_staleness=30) as mirror:
        db.put(prefix, "changed")
        mirror.sync(app.put("new", "1"))
        assert sorted(mirror) == ["le", "new"]
    assert app.count() == app.count(snapshot=True) == app.delete_prefix("", all=True) == 2
    assert keys_of(db.list(key)) == [prefix, f"{key}apq"]


def test_history_and_policies_outside_stay_hidden(db, key):
    app = db.namespace(f"{key}app/")
    try:
        db.set_policy(key, keep_versions=5, keys_max=3)
    except kvstore.Unsupported:  # An engine such as etcd stores only the consistency settings.
        db.set_policy(key, consistency="strong")
        assert app.policies() == []
        assert db.remove_policy(key)
        return
    db.put_many({f"{key}app/": "1", f"{key}app/a": "1", f"{key}b": "1"})
    with pytest.raises(kvstore.QuotaExceeded) as caught:
        app.txn([Put(name, "") for name in "wxyz"])
    assert caught.value.prefix == ""
    assert app.policies() == []
    (change,) = app.prefix_history("")
    assert keys_of(app.plan_rollback("", change.time - timedelta(hours=1))) == [change.key] == ["a"]
    assert app.erase_prefix_history("") == 1
    assert keys_of(db.prefix_history(key)) == [f"{key}app/", f"{key}b"]
    db.remove_policy(key)


def test_invalid_prefix_is_refused_at_once(tmp_path):
    with kvstore.open(tmp_path / "db") as db:
        for prefix in ("", "a\0", "é" * 512, "\ud800"):
            for client in (db, db.namespace("a/")):
                with pytest.raises(kvstore.BadRequest, match="Invalid namespace"):
                    client.namespace(prefix)
        with pytest.raises(TypeError):
            db.namespace(None)
        with pytest.raises(kvstore.BadRequest, match="namespace"):
            db.namespace("a" * 1_023).put("bb", "")


def test_fence_of_a_lock_names_that_lock_in_every_client(db, key):
    app, other = db.namespace(f"{key}app/"), db.namespace(f"{key}other/")
    with app.lock("job") as first:
        stale = first.fenced
        assert {stale} == {Fence("job", first.fence)}
    with db.lock(f"{key}app/job") as second, db.lock(key) as outside, other.lock("job"), other.lock(key):
        app.put("k", "", fence=second)
        for transfer in (copy.copy, copy.deepcopy, lambda fence: pickle.loads(pickle.dumps(fence))):
            with pytest.raises(kvstore.Fenced):
                db.put(f"{key}app/k", "", fence=transfer(stale))
            for fence in (stale, outside.fenced):
                with pytest.raises(kvstore.BadFence, match="outside the namespace"):
                    other.put("k", "", fence=transfer(fence))
        assert isinstance(other.batch([Put("k", "", fence=outside)])[0], kvstore.BadFence)


def test_namespaces_can_use_the_same_idempotency_key(db, key, idempotency_key):
    for client in [db, db.namespace(f"{key}a/"), db.namespace(f"{key}b/"), db.namespace(key).namespace("a/")]:
        assert client.incr(key, idempotency_key=idempotency_key) == 1
    assert db.count(key) == 3


def test_closing_a_namespace_ends_only_its_own_objects(db, key):
    app, sibling = db.namespace(key), db.namespace(key)
    nested = app.namespace("n/")
    with sibling.watch(key="k") as kept, sibling.lock("job") as lock, ThreadPoolExecutor() as pool:
        watch, registration = nested.watch(key="k"), nested.register("r", "")
        registration.start()
        waiter = pool.submit(app.lock("job", wait=30).acquire)
        wait_until(lambda: sibling.lock_info("job").waiters == 1, "the waiter to queue")
        app.close()
        assert isinstance(waiter.exception(30), RuntimeError)
        assert watch.next() is None
        assert not registration.is_registered
        for client in (app, nested, app.namespace("late/")):
            with pytest.raises(RuntimeError, match="closed"):
                client.get("k")
        db.put(f"{key}k", "", fence=lock)
        assert kept.next(30).key == "k"


@pytest.mark.quick_on("file")
async def test_closing_a_client_closes_its_namespaces(client, key):
    async with client.namespace(key) as app:
        await app.put("k", "")
        readers = [optional_member(each._store, lambda full: full.page_reader) for each in (app, client)]
        assert (readers[0] is None) == (readers[1] is None)
    app = client.namespace(key)
    watch = await app.namespace("n/").watch()
    lock = app.namespace("n/").lock("job")
    await lock.acquire()
    renewals_ended = lock._renewer.has_ended
    del lock
    gc.collect()
    await client.close()
    assert await watch.next() is None
    assert renewals_ended.is_set()
    with pytest.raises(RuntimeError, match="closed"):
        await app.get("k")


async def test_release_in_the_background_outlasts_its_namespace(client, key):
    async with client.namespace(key) as app:
        await (lock := app.lock("job", ttl=600)).acquire()
        with ThreadPoolExecutor() as pool:
            pool.submit(asyncio.run, lock.release()).result()
    async with client.lock(f"{key}job", wait=30) as successor:
        assert successor.is_held


@pytest.mark.quick_on("file")
def test_namespace_keeps_its_parent_alive_but_not_the_reverse(address, key):
    parent = kvstore.connect(address, timeout=30)
    app, find_parent = parent.namespace(key), weakref.ref(parent)
    with parent.namespace(key).lock("job"):
        del parent
    gc.collect()
    assert app.incr("k") == 1

    def remaining_namespaces() -> int:
        gc.collect()
        return len(find_parent()._async._namespaces)

    wait_until(lambda: remaining_namespaces() == 1, "the dropped namespace to be freed")
    find_parent().close()
    with pytest.raises(RuntimeError, match="closed"):
        app.get("k")


@pytest.mark.quick_on("file")
async def test_copies_have_their_own_connections(db, client, key):
    app = db.namespace(key).namespace("n/")
    for copied in pickle.loads(pickle.dumps([app, db.namespace(f"{key}n/")])):
        with copied, copied.lock("job") as lock:
            copied.incr("k", fence=lock)
    for copied in (pickle.loads(pickle.dumps(client.namespace(f"{key}n/"))), app):
        async with copied as entered:
            await entered.incr("k")
    assert db.get(f"{key}n/k").text == "4"


FORK = """
import os, sys, kvstore
app = kvstore.connect(sys.argv[1], timeout=30).namespace(sys.argv[2])
with app.lock("parent") as held:
    if not os.fork():
        with app, app.lock("child") as lock:
            app.incr("k", fence=lock)
        os._exit(0)
    os.wait()
    held.renew()
    app.incr("k")
"""


@pytest.mark.extended
def test_namespace_works_on_both_sides_of_a_fork(db, address, key):
    subprocess.run([sys.executable, "-c", FORK, address, key], check=True)
    assert db.get(f"{key}k").text == "2"
