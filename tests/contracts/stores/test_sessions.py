"""A session on a store that has lost nothing never reports a lost version."""

import pytest

from kvstore import Client, Delete, Get, Put


@pytest.mark.quick_on("nodes")
def test_session_reads_its_own_writes_and_deletes(db: Client, key: str) -> None:
    session = db.session()
    session.delete(f"{key}never")
    assert session.get(f"{key}never") is None
    session.txn([Delete(f"{key}neither")])
    assert session.get(f"{key}neither") is None
    session.txn([Put(key, "1"), Get(key)])
    assert db.session(session.header).get(key).text == "1"
    session.txn([Put(key, "2"), Delete(key)])
    assert session.get(key) is None
    for _ in range(2):
        session.put(key, "3", idempotency_key=f"session-{key[2:-1]}")
    assert session.get(key).text == "3"
    db.delete(key)
    assert session.get(key) is None
