"""A write whose response is lost has an unknown outcome, and the advice in its error message works."""

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore
from kvstore import Compare, Delete, Get, Incr, Put
from kvstore.cli.common.errors import ExitCode
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import wait_until
from tests.support.relay import CUT, Relay, http_error
from tests.support.tiers import extended, quick_first

DENIED = http_error(403, '{"message": "etcdserver: permission denied"}')
"""A response that ends the retries of a call at once, so that no test waits for a timeout."""


@pytest.fixture
def relay(address: str) -> Iterator[Relay]:
    if not address.startswith(("http://", "etcd://")):
        pytest.skip("the relay needs a store that is reached over plain HTTP")
    with Relay(address) as relay:
        yield relay


# Each call starts from the value "1". The other fields are a test of its result, and the value that it leaves.
CALLS = {
    "put": (lambda db, key, **more: db.put(key, "2", ttl=600, **more), lambda written: written.version, "2"),
    "put-create": (lambda db, key, **more: db.put(f"{key}new", "2", create=True, **more), bool, "1"),
    "put-keep-ttl": (lambda db, key, **more: db.put(key, "2", keep_ttl=True, **more), bool, "2"),
    "delete": (lambda db, key, **more: db.delete(key, if_match="*", **more), bool, None),
    "compare-and-set": (lambda db, key, **more: db.compare_and_set(key, "1", "2", **more), bool, "2"),
    "compare-and-create": (lambda db, key, **more: db.compare_and_set(f"{key}new", None, "2", **more), bool, "1"),
    "incr": (lambda db, key, **more: db.incr(key, ttl=600, **more), lambda number: number == 2, "2"),
    "append": (lambda db, key, **more: db.append(key, "2", **more), bool, "12"),
    "touch": (lambda db, key, **more: db.touch(key, 600, **more), lambda exists: exists is True, "1"),
    "getset": (lambda db, key, **more: db.getset(key, "2", **more), lambda old: old.text == "1", "2"),
    "getset-large": (lambda db, key, **more: db.getset(key, "2" * 300, **more), lambda old: old.text == "1", "2" * 300),
    "txn": (
        lambda db, key, **more: db.txn([Incr(key), Put(f"{key}new", "")], compare=[Compare(key, value="1")], **more),
        lambda results: results[0] == 2,
        "2",
    ),
    "batch": (
        lambda db, key, **more: db.batch([Delete(key, if_match="*"), Put(f"{key}new", "", ttl=600)], **more),
        lambda results: all(isinstance(result, kvstore.Written) for result in results),
        None,
    ),
    "batch-with-read": (lambda db, key, **more: db.batch([Get(f"{key}new"), Put(key, "2")], **more), bool, "2"),
    "delete-prefix": (lambda db, key, **more: db.delete_prefix(key, **more), lambda deleted: deleted == 1, None),
    "session": (lambda db, key, **more: db.session().incr(key, **more), lambda number: number == 2, "2"),
    "update": (lambda db, key: db.update(key, lambda found: found.value + b"2"), None, "12"),
    "put-many": (lambda db, key: db.put_many({key: "2"}), None, "2"),
}


@pytest.mark.quick_on("nodes")
@pytest.mark.parametrize("name", quick_first(6, CALLS))
def test_call_repeated_with_the_key_of_its_error_returns_the_first_result(db, relay, key, name):
    call, is_first_result, value = CALLS[name]
    db.put(key, "1")
    with kvstore.connect(relay.address, timeout=30) as client:
        client.put(f"{key[:-1]} first use", "")
        relay.fail_after_write(CUT, then=DENIED)
        with pytest.raises(kvstore.OutcomeUnknown) as caught:
            call(client, key)
        applied = db.get(key)
        assert (applied and applied.text) == value
        if (idempotency_key := caught.value.idempotency_key) is None:
            assert "idempotency key" not in caught.value.detail
            return
        assert idempotency_key in caught.value.detail
        with pytest.raises(kvstore.OutcomeUnknown) as again:  # A rejected repetition says nothing about the first call.
            call(client, key, idempotency_key=idempotency_key)
        assert again.value.idempotency_key == idempotency_key
        relay.heal()
        assert is_first_result(call(client, key, idempotency_key=idempotency_key))
    after = db.get(key)
    assert (after and after.version) == (applied and applied.version)


def test_generated_key_can_be_repeated_at_a_weaker_level(db, relay, key):
    with kvstore.connect(relay.address, timeout=30) as client:
        relay.fail_after_write(CUT, then=DENIED)
        with pytest.raises(kvstore.OutcomeUnknown) as caught:
            client.put(key, "v")
    version = db.get(key).version
    assert db.put(key, "v", consistency="weak", idempotency_key=caught.value.idempotency_key).version == version


@pytest.mark.parametrize(("status", "body"), [(429, "too many requests"), (503, "no leader"), (404, "404 Not Found")])
def test_error_of_a_proxy_is_not_mistaken_for_a_rejection_by_the_store(db, relay, key, status, body):
    with kvstore.connect(relay.address, timeout=30, idempotent=False) as client:
        client.put(key, "0")
        relay.fail_after_write(http_error(status, body))
        with pytest.raises(kvstore.OutcomeUnknown):
            client.incr(key)
    assert db.get(key).text == "1"


def test_vote_with_an_unknown_outcome_can_be_repeated(relay, key):
    with kvstore.connect(relay.address, timeout=30) as client:
        relay.fail_after_write(CUT, then=DENIED)
        with pytest.raises(kvstore.OutcomeUnknown):
            client.vote(key, "first")
        relay.heal()
        assert client.vote(key, "second").winner == "first"


@pytest.mark.quick_on("nodes")
@pytest.mark.parametrize(
    ("command", "value"),
    [
        ("put KEY 2 --ttl 10m", "2"),
        extended("delete KEY --if-match *", None),
        extended("delete --prefix KEY", None),
        extended("incr KEY", "2"),
        extended("append KEY 2", "12"),
        extended("touch KEY --ttl 10m", "1"),
        extended("getset KEY 2", "2"),
        extended("txn -", "2"),
    ],
)
def test_command_repeated_with_the_key_in_its_message_is_applied_once(db, relay, key, command, value):
    db.put(key, "1")
    arguments = [key if word == "KEY" else word for word in command.split()] + ["--timeout", "30s"]
    stdin = json.dumps([{"op": "incr", "key": key}]).encode()
    relay.fail_after_write(CUT, then=DENIED)
    failed = Cli([relay.address])(*arguments, stdin=stdin)
    assert failed.code == ExitCode.UNKNOWN, failed.err
    relay.heal()
    applied = db.get(key)
    assert (applied and applied.text) == value
    if named := re.search(r"with the idempotency key ([\w-]+)", failed.err):
        repeated = Cli([relay.address])(*arguments, "--idempotency-key", named[1], stdin=stdin)
        assert repeated.code == ExitCode.DONE, repeated.err
        after = db.get(key)
        assert (after and after.version) == (applied and applied.version)
    else:
        assert "idempotency key" not in failed.err


@pytest.mark.extended
@pytest.mark.quick_on("nodes")
def test_locks_are_released_after_an_outage_that_failed_an_acquire_and_a_release(db, relay, key):
    with kvstore.connect(relay.address, timeout=1.5) as client, ThreadPoolExecutor() as threads:
        held = client.lock(f"{key}held", ttl=3600)
        held.acquire()
        relay.fail_after_write(CUT, then=http_error(503))
        acquiring = threads.submit(client.lock(f"{key}new", ttl=3600, wait=0).acquire)
        wait_until(lambda: len(db.locks(key)) == 2, "the grant")
        assert isinstance(acquiring.exception(), kvstore.OutcomeUnknown)
        with pytest.raises((kvstore.OutcomeUnknown, kvstore.Unavailable, kvstore.NoNodeReachable)):
            held.release()
        relay.heal()
        wait_until(lambda: not db.locks(key), "the release of both locks")


@pytest.mark.parametrize("given", [None, "chosen"])
def test_error_in_a_namespace_has_the_idempotency_key_for_that_namespace(db, relay, key, given):
    with kvstore.connect(relay.address, timeout=30) as client:
        (app := client.namespace(key)).put("k", "1")
        relay.fail_after_write(CUT, then=DENIED)
        with pytest.raises(kvstore.OutcomeUnknown) as caught:
            app.incr("k", idempotency_key=given)
    assert db.namespace(key).incr("k", idempotency_key=caught.value.idempotency_key) == 2
