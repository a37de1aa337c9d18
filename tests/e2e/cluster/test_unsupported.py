"""Tests that each call either works at a node of an older release, or raises Unsupported."""

from __future__ import annotations

from pathlib import Path

import pytest

import kvstore
from tests.e2e.cluster.mixed_cluster import MixedCluster, unpack_release

CALLS = {
    "vote with a TTL": lambda db: db.vote("v", "a", ttl=60),
    "incr": lambda db: db.incr("n", ttl=60),
    "weak incr": lambda db: db.incr("n", consistency="weak"),
    "append": lambda db: db.append("log", "x", ttl=60),
    "getset": lambda db: db.getset("k", "v"),
    "touch": lambda db: db.touch("k", 60),
    "get_and_touch": lambda db: db.get_and_touch("k", 60),
    "update": lambda db: db.update("k", lambda _: "w"),
    "idempotency key": lambda db: db.put("k", "v", idempotency_key="once"),
    "txn": lambda db: db.txn([kvstore.Put("k", "v"), kvstore.Incr("n")]),
    "batch": lambda db: db.batch([kvstore.Incr("n"), kvstore.Append("log", "x")]),
    "count": lambda db: db.count("k"),
    "delete_prefix": lambda db: db.delete_prefix("gone/"),
    "reverse listing": lambda db: list(db.list(reverse=True)),
    "listing with values": lambda db: list(db.list(values=True)),
    "session": lambda db: db.session().get("k", consistency="weak"),
    "semaphore": lambda db: db.lock("s", permits=2).acquire(),
    "locks": lambda db: db.locks(),
    "watch": lambda db: db.watch("k").close(),
    "mirror": lambda db: db.mirror("k").close(),
    "quota": lambda db: db.set_policy("q/", keys_max=5),
    "history": lambda db: db.prefix_history("k"),
}


@pytest.mark.extended
@pytest.mark.parametrize("release", ["4faefa2", "4ccdb3c", "c600f83", "f5cd2a7"])
def test_call_works_or_is_unsupported(tmp_path: Path, release: str) -> None:
    source = unpack_release(release, tmp_path)
    module = "cli" if (source / "cli/__main__.py").exists() else "kvstore"
    errors = {}
    with MixedCluster(tmp_path, source, module) as cluster, kvstore.connect(cluster.endpoints, timeout=30) as db:
        db.put("k", "v")
        for name, call in CALLS.items():
            try:
                call(db)
            except kvstore.KvstoreError as error:
                errors[name] = error
    unexpected = [f"{name}: {error!r}" for name, error in errors.items() if not isinstance(error, kvstore.Unsupported)]
    assert not unexpected, "\n".join(unexpected)
    assert errors["vote with a TTL"].feature == "ttl"
