"""Every store applies the same size limits to transactions, and counts the bytes of values."""

from __future__ import annotations

import pytest

import kvstore
from kvstore import Client, Compare, Get, Incr, Put, Touch

MIB = 1 << 20


def test_a_transaction_is_limited_by_the_values_that_it_names(db: Client, key: str) -> None:
    keys = [f"{key}{number:02}" for number in range(33)]
    versions = [db.put(one, bytes(MIB)).version for one in keys]
    with pytest.raises(kvstore.TooLarge, match="Nothing was written") as refusal:
        db.txn([Incr(key), *(Touch(one, 3600) for one in keys)])
    assert (refusal.value.fields["limit"], refusal.value.fields["key"]) == (32 * MIB, keys[32])
    with pytest.raises(kvstore.TooLarge, match="would return") as refusal:
        db.txn([Incr(key), *[Get(keys[0])] * 17])
    assert refusal.value.fields["limit"] == 16 * MIB
    assert [entry.version for entry in db.list(key)] == versions
    count, found = db.txn([Incr(key), Get(keys[0])], compare=[Compare(one, exists=True) for one in keys[:3]])
    assert (count, found.value) == (1, bytes(MIB))
    assert db.delete_prefix(key) == 34


def test_values_to_compare_with_count_as_sent(db: Client, key: str) -> None:
    with pytest.raises(kvstore.TooLarge) as refusal:
        db.txn([Put(key, b"x")], compare=[Compare(key, value=bytes(MIB))] * 16)
    assert refusal.value.fields["limit"] == 16 * MIB
    assert db.get(key) is None
