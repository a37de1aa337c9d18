"""All stores agree on which calls are the same call for an idempotency key."""

from __future__ import annotations

import secrets

import pytest

import kvstore
from kvstore import Fence, Get, Incr, Put


def test_the_consistency_level_is_not_part_of_a_call(db, key):
    once = secrets.token_hex()
    first = db.put(key, "v", consistency="weak", idempotency_key=once)
    assert db.put(key, "v", consistency="strong", idempotency_key=once).version == first.version


def test_a_single_write_equals_the_transaction_of_that_write(db, key):
    once = secrets.token_hex()
    assert db.incr(key, idempotency_key=once) == 1
    assert db.txn([Incr(key)], idempotency_key=once) == [1]
    written = db.put(key, "v", idempotency_key=f"{once} put")
    assert db.txn([Put(key, "v")], idempotency_key=f"{once} put")[0].version == written.version


@pytest.mark.parametrize("levels", [("weak", "strong"), ("strong", "weak")])
def test_a_batch_keeps_its_first_results_when_another_level_would_refuse_other_operations(db, key, levels):
    once = secrets.token_hex()
    operations = [Put(f"{key}a", "v", create=True), Put(f"{key}b", "v")]
    first, again = (db.batch(operations, consistency=level, idempotency_key=once) for level in levels)
    assert [type(one) for one in again] == [type(one) for one in first]
    assert isinstance(first[0], kvstore.NeedsStrong) == (levels[0] == "weak")
    assert again[1].version == first[1].version


def test_a_transaction_that_only_reads_says_that_nothing_was_read(db, key):
    with db.lock(key) as lock:
        earlier = lock.fenced
    with db.lock(key) as lock:
        db.get(key, fence=lock)
    for fence, kind in ((Fence(f"{key}unused", 1), kvstore.BadFence), (earlier, kvstore.Fenced)):
        with pytest.raises(kind, match="Nothing was read"):
            db.txn([Get(key, fence)])
        with pytest.raises(kind, match="Nothing was written"):
            db.txn([Get(key, fence), Put(key, "v")])
