"""All stores agree on which calls count as the same request when an idempotency key is reused."""

import pytest

import kvstore
from kvstore import Fence, Get, Incr, Put


def test_retry_at_another_consistency_level_is_replayed(db, key, idempotency_key):
    first = db.put(key, "v", consistency="weak", idempotency_key=idempotency_key)
    assert db.put(key, "v", consistency="strong", idempotency_key=idempotency_key).version == first.version


@pytest.mark.quick_on("etcd")
def test_single_write_is_replayed_when_retried_as_a_transaction(db, key, idempotency_key):
    assert db.incr(key, idempotency_key=idempotency_key) == 1
    assert db.txn([Incr(key)], idempotency_key=idempotency_key) == [1]
    written = db.put(key, "v", idempotency_key=f"{idempotency_key} put")
    assert db.txn([Put(key, "v")], idempotency_key=f"{idempotency_key} put")[0].version == written.version


@pytest.mark.parametrize("levels", [("weak", "strong"), ("strong", "weak")])
def test_batch_retried_at_another_consistency_level_returns_its_first_results(db, key, idempotency_key, levels):
    operations = [Put(f"{key}a", "v", create=True), Put(f"{key}b", "v")]
    first, replayed = (db.batch(operations, consistency=level, idempotency_key=idempotency_key) for level in levels)
    assert [type(result) for result in replayed] == [type(result) for result in first]
    assert isinstance(first[0], kvstore.NeedsStrong) == (levels[0] == "weak")
    assert replayed[1].version == first[1].version


def test_fence_error_says_whether_the_transaction_would_have_read_or_written(db, key):
    with db.lock(key) as lock:
        earlier = lock.fenced
    with db.lock(key) as lock:
        db.get(key, fence=lock)
    for fence, error_class in ((Fence(f"{key}unused", 1), kvstore.BadFence), (earlier, kvstore.Fenced)):
        with pytest.raises(error_class, match="Nothing was read"):
            db.txn([Get(key, fence)])
        with pytest.raises(error_class, match="Nothing was written"):
            db.txn([Get(key, fence), Put(key, "v")])
