"""Tests that a retry on etcd is not applied again once the lease of its idempotency record has ended."""

import json

import pytest

import kvstore
from kvstore import Incr
from tests.support.relay import CUT, Relay, http_error

DENIED = http_error(403, '{"message": "etcdserver: permission denied"}')
CALLS = {
    "incr": lambda db, **more: db.incr("n", **more),
    "put": lambda db, **more: db.put("n", "1", **more),
    "txn": lambda db, **more: db.txn([Incr("n"), Incr("other")], **more),
}


def end_leases(etcd):
    """Do at once what etcd does after eleven minutes."""
    for lease in etcd.call("lease/leases").get("leases", []):
        etcd.call("lease/revoke", ID=lease["ID"])


@pytest.mark.parametrize("name", CALLS)
def test_call_repeated_after_its_record_has_expired_is_refused(etcd, db, name):
    with Relay(etcd.address) as relay, kvstore.connect(relay.address, timeout=30) as client:
        client.put("first use", "")
        relay.fail_after_write(CUT, then=DENIED)
        with pytest.raises(kvstore.OutcomeUnknown) as first:
            CALLS[name](client)
    version, key = db.get("n").version, first.value.idempotency_key
    end_leases(etcd)
    with pytest.raises(kvstore.OutcomeUnknown, match="no longer has the result") as late:
        CALLS[name](db, idempotency_key=key)
    assert (late.value.idempotency_key, db.get("n").version) == (key, version)


@pytest.mark.parametrize(
    "call", [CALLS["incr"], lambda db: db.incr("n", idempotency_key="own"), lambda db: db.batch([Incr("n")])]
)
def test_call_that_outlasts_its_record_does_not_write_again(etcd, db, call):
    def apply_and_expire(request):
        etcd.call("kv/txn", **json.loads(request.partition(b"\r\n\r\n")[2]))
        end_leases(etcd)

    with Relay(etcd.address) as relay, kvstore.connect(relay.address, timeout=30) as client:
        client.put("first use", "")
        relay.drops_next_write, relay.on_drop = True, apply_and_expire
        with pytest.raises(kvstore.OutcomeUnknown, match="no longer has the result"):
            call(client)
    assert db.get("n").text == "1"


def test_first_attempt_gets_a_new_lease_if_the_shared_one_has_ended(etcd, db):
    assert db.incr("n") == 1
    end_leases(etcd)
    assert db.incr("n") == 2
