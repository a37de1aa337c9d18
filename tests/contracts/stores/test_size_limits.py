"""Every store applies the same size limits to transactions, and counts the bytes of values."""

import pytest

import kvstore
from kvstore import Client, Compare, Delete, Get, Incr, Put

MIB = 1 << 20


@pytest.mark.quick_on("file")
def test_transaction_is_limited_by_the_values_it_returns_and_not_by_those_it_deletes(db: Client, key: str) -> None:
    keys = [f"{key}{number:02}" for number in range(33)]
    versions = [db.put(name, bytes(MIB)).version for name in keys]
    with pytest.raises(kvstore.TooLarge, match="would return") as caught:
        db.txn([Incr(key), *[Get(keys[0])] * 17])
    assert caught.value.fields["limit"] == 16 * MIB
    assert [entry.version for entry in db.list(key)] == versions
    unchanged = [Compare(name, version=version) for name, version in zip(keys, versions, strict=True)]
    found, *_, count = db.txn([Get(keys[-1]), *map(Delete, keys), Incr(key)], compare=unchanged, timeout=60)
    assert (count, found.value) == (1, bytes(MIB))
    assert db.delete_prefix(key) == 1


def test_compared_values_count_towards_the_transaction_size_limit(db: Client, key: str) -> None:
    with pytest.raises(kvstore.TooLarge) as caught:
        db.txn([Put(key, b"x")], compare=[Compare(key, value=bytes(MIB))] * 16)
    assert caught.value.fields["limit"] == 16 * MIB
    assert db.get(key) is None
