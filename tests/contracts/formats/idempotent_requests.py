"""Sends one request of each form with an idempotency key, and reads back the fingerprints that the store recorded.

Each record has two fingerprint fields. fingerprints.json holds the second, as this module prints it when it is run as a
script against commit 5c0f149, without the request that is now refused.
"""

import json
import sqlite3
import tempfile
from base64 import b64decode, b64encode
from contextlib import closing, suppress
from operator import itemgetter
from pathlib import Path

from msgspec import msgpack

import kvstore
from kvstore import Append, Compare, Delete, Fence, Get, GetSet, Incr, Put, Touch
from tests.support.cluster_harness import ClusterHarness
from tests.support.etcd import EtcdCluster
from tests.support.http_client import Client

VERSION = "0000000000000abc"
BINARY = b"\0\xff'\"\\\n"
JSON = {"Content-Type": "application/json"}


def send_calls(address):
    with kvstore.connect(address, timeout=30) as db:
        fence = Fence("lé", 1)
        steps = [Put("t", "ü"), Get("t"), Append("t", "x"), GetSet("t", "1"), Incr("t"), Touch("t", 60), Delete("t")]
        calls = [
            lambda **key: db.put("clé'", BINARY, **key),
            lambda **key: db.put("k", "v", ttl=60.5, content_type="text/plain", fence=fence, **key),
            lambda **key: db.put("k", "v", consistency="weak", **key),
            lambda **key: db.put("k", "v", keep_ttl=True, if_match="*", **key),
            lambda **key: db.put("new", "", create=True, **key),
            lambda **key: db.delete("k", if_match=VERSION, **key),
            lambda **key: db.incr("n", -(2**70), min=-(2**71), max=5, **key),
            lambda **key: db.append("log", BINARY, ttl=60, **key),
            lambda **key: db.touch("log", None, **key),
            lambda **key: db.getset("log", "v", keep_ttl=True, **key),
            lambda **key: db.compare_and_set("log", "v", "w", **key),
            lambda **key: db.txn(steps, [Compare("log", exists=True), Compare("absent", None)], **key),
            lambda **key: db.batch([Put("b", BINARY, ttl=60), Get("b", fence), Delete("c")], **key),
            lambda **key: db.batch([Put("b", bytes(2_000))], **key),
            lambda **key: db.batch([Put("b", "v"), Put("", "v"), Put("c", "v", "*")], consistency="eventual", **key),
            lambda **key: db.batch([Put("b", "v"), Put("c", b"x" * (2 << 20)), Get("d", Fence("lé", 0))], **key),
            lambda **key: db.delete_prefix("clé", **key),
        ]
        for number, call in enumerate(calls):
            with suppress(kvstore.ConditionFailed, kvstore.BadFence):  # Failed requests are recorded too.
                call(idempotency_key=f"call {number}")


def send_invalid_batches(address):
    """Send each kind of invalid operation, because the fingerprint of a batch includes such operations too."""
    operations = [
        Put("k" * 1_025, "v"),
        Get("nul\0"),
        Put("k", "v", content_type="tëxt"),
        Put("k", "v", ttl=0.01),
        Put("k", "v", ttl=0.25),  # too short only for etcd
        Put("__kvstore/k", "v"),  # reserved only on etcd
        Delete("k", "latest"),
        Delete("k", "f" * 16),
        Delete("k", fence=Fence("", 1)),
        Get("k", Fence("nul\0", 1)),
        Delete("k", fence=Fence("l", "seven")),
    ]
    with kvstore.connect(address, timeout=30) as db:
        db.batch(operations, idempotency_key="invalid")
        fenced = [Put("k", "v"), Get("k", Fence("l", 1)), Delete("k", fence=Fence("l", 1))]
        db.batch(fenced, consistency="weak", idempotency_key="invalid at the weak level")


def send_http_requests(address):
    requests = [
        ("PUT", "/v1/kv/k", b"v", {"If-Match": f'"{VERSION}", "0000000000000def"', "If-None-Match": "*"}),
        ("DELETE", "/v1/kv/k", None, {"If-Unmodified-Since": "Sun, 06 Nov 1994 08:49:37 GMT"}),  # refused, so no record
        ("DELETE", "/v1/kv?all=true&after=z", None, {}),
        ("POST", "/v1/locks/l%C3%A9", b'{"owner": "me"}', JSON),
        ("DELETE", "/v1/locks/other", None, {"KV-Lock-Token": "abc"}),
        ("POST", "/v1/votes/v", b'{"candidate": "me"}', JSON),
    ]
    with closing(Client(address)) as client:
        for number, (method, path, body, headers) in enumerate(requests):
            client.call(method, path, body, {**headers, "Idempotency-Key": f"request {number}"})


def recorded_by_file(directory):
    send_calls(f"file:{directory / 'app.db'}")
    send_invalid_batches(f"file:{directory / 'app.db'}")
    with closing(sqlite3.connect(directory / "app.db")) as database:
        rows = database.execute("SELECT key, beside, value FROM registers").fetchall()
    records = [(key[8:].hex(), first, value) for key, first, value in rows if key.startswith(b"\0answer/")]
    second = {first: value for _, first, value in records if not value.startswith(b"[")}  # The others hold results.
    return {name: [first.hex(), second[first].hex()] for name, first, _ in records}


def recorded_by_node(directory):
    with ClusterHarness(directory, 1, replicas=1) as cluster:
        send_calls(cluster.url("n1"))
        send_http_requests(cluster.http_address("n1"))
        cluster.terminate("n1")
        (file,) = (path for path in cluster.data("n1").iterdir() if path.suffix in (".db", ".sqlite", ".sqlite3"))
        with closing(sqlite3.connect(file)) as database:
            rows = database.execute("SELECT key, value FROM records WHERE value IS NOT NULL").fetchall()
    responses = {key: itemgetter(0, 5)(msgpack.decode(value)) for key, value in rows if key.startswith(b"\0answer/")}
    outcomes = {
        key: itemgetter(2, 4)(msgpack.decode(value)[0]) for key, value in rows if key.startswith(b"\0decision/")
    }
    return {key[1:].decode(): [field.hex() for field in fields] for key, fields in (responses | outcomes).items()}


def recorded_by_etcd(directory):
    with EtcdCluster(directory, 1) as etcd:
        send_calls(etcd.address)
        send_invalid_batches(etcd.address)
        first, end = (b64encode(key).decode() for key in (b"__kvstore/once/", b"__kvstore/once0"))
        entries = etcd.call("kv/range", key=first, range_end=end)["kvs"]
    records = {b64decode(entry["key"]).decode(): json.loads(b64decode(entry["value"])) for entry in entries}
    return {
        key.rpartition("/")[2]: [record["asked"], record["fingerprint"]]
        for key, record in records.items()
        if "asked" in record
    }


STORES = {"file": recorded_by_file, "node": recorded_by_node, "etcd": recorded_by_etcd}

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        pins = {
            store: {name: fields[1] for name, fields in run(Path(temporary)).items()} for store, run in STORES.items()
        }
        print(json.dumps(pins, indent=1, sort_keys=True))
