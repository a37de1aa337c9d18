"""The request scripts of the benchmark clients, for kvstore's HTTP API and for etcd's JSON gateway.

A script is a generator that yields raw HTTP requests and receives the responses. load_generator.py runs the scripts.
"""

import json
from base64 import b64encode
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random
from typing import Any
from uuid import uuid7

from loadtests.bench.load_generator import HEADERS_END, Script

BATCH = 100
"""The number of keys per request in `batch`, and the maximum number in `fill`."""
REQUEST_BYTES_MAX = 512 << 10
"""The maximum total size of the values in one `fill` request. etcd accepts 1.5 MiB, including encoding overhead."""
LEASE_S = 30


@dataclass(frozen=True)
class BenchWorkload:
    """The keys, value size and consistency level that a request script uses."""

    keys: int
    value_bytes: int
    prefix: str
    """The prefix of all keys of the workload."""
    level: str = "strong"
    """The consistency level of kvstore requests. For etcd, any level other than strong selects serializable reads."""
    run: str = ""
    """A run id that is part of every lock name, so that two runs never share a lock."""
    headers: str = ""
    """Extra HTTP header lines for puts, gets and batches, each ending in CRLF."""

    def key(self, number: int) -> str:
        """Return the key with the given number."""
        return f"{self.prefix}{number:09d}"


def request(method: str, path: str, body: bytes = b"", headers: str = "") -> bytes:
    head = f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n{headers}"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body if body else f"{head}\r\n".encode()


def _post(path: str, fields: dict[str, Any], headers: str = "") -> bytes:
    return request("POST", path, json.dumps(fields).encode(), f"Content-Type: application/json\r\n{headers}")


def _body(response: bytes) -> Any:
    return json.loads(response.partition(HEADERS_END)[2])


def _base64(text: str) -> str:
    return b64encode(text.encode()).decode()


def _kv_path(workload: BenchWorkload, key: str) -> str:
    return f"/v1/kv/{key}?consistency={workload.level}"


def get(workload: BenchWorkload, number: int) -> Script:
    """Yield gets of random keys."""
    rng = Random(number)
    while True:
        yield request("GET", _kv_path(workload, workload.key(rng.randrange(workload.keys))), headers=workload.headers)


def put(workload: BenchWorkload, number: int) -> Script:
    """Yield puts of random keys."""
    rng = Random(number)
    value = b"x" * workload.value_bytes
    while True:
        yield request("PUT", _kv_path(workload, workload.key(rng.randrange(workload.keys))), value, workload.headers)


def retry_safe_put(workload: BenchWorkload, number: int) -> Script:
    """Yield puts of random keys that are safe to retry, because each has a version 7 UUID as its request id."""
    rng = Random(number)
    value = b"x" * workload.value_bytes
    while True:
        path = _kv_path(workload, workload.key(rng.randrange(workload.keys)))
        yield request("PUT", f"{path}&idempotency=logged", value, f"Idempotency-Key: {uuid7()}\r\n{workload.headers}")


def mixed(workload: BenchWorkload, number: int) -> Script:
    """Yield puts and gets of random keys alternately."""
    puts = put(workload, number)
    gets = get(workload, number)
    while True:
        yield next(puts)
        yield next(gets)


def compare_and_set(workload: BenchWorkload, number: int) -> Script:
    """Yield conditional puts of one key. Each uses the version from the previous response, even if that was a 412."""
    value = b"x" * workload.value_bytes
    condition = "If-None-Match: *\r\n"
    while True:
        body = _body((yield request("PUT", _kv_path(workload, workload.key(0)), value, condition)))
        condition = f'If-Match: "{body["version"]}"\r\n' if body.get("version") else "If-None-Match: *\r\n"


def batch(workload: BenchWorkload, number: int) -> Script:
    """Yield batch requests that each put BATCH consecutive keys."""
    rng = Random(number)
    while True:
        yield _batch(workload, rng.randrange(workload.keys - BATCH + 1), BATCH)


def _batch(workload: BenchWorkload, first: int, count: int) -> bytes:
    value = "x" * workload.value_bytes
    operations = [{"op": "put", "key": workload.key(key), "value": value} for key in range(first, first + count)]
    return _post(f"/v1/batch?consistency={workload.level}", {"operations": operations}, workload.headers)


def transaction(workload: BenchWorkload, number: int) -> Script:
    """Yield transactions that each put two random keys. They have no idempotency key."""
    rng = Random(number)
    value = "x" * workload.value_bytes
    while True:
        keys = map(workload.key, rng.sample(range(workload.keys), 2))
        yield _post("/v1/txn", {"operations": [{"op": "put", "key": key, "value": value} for key in keys]})


def lock(workload: BenchWorkload, number: int) -> Script:
    """Yield requests that acquire and release a lock. Clients share locks if there are more clients than keys."""
    path = f"/v1/locks/bench-{workload.run}-{number % workload.keys}"
    while True:
        grant = _body((yield _post(path, {"owner": "bench", "ttl": f"{LEASE_S}s", "wait": "60s"})))
        yield request("DELETE", path, headers=f"KV-Lock-Token: {grant.get('token')}\r\n")


def etcd_get(workload: BenchWorkload, number: int) -> Script:
    """Yield etcd range requests that each read one random key."""
    rng = Random(number)
    is_serializable = workload.level != "strong"
    while True:
        key = _base64(workload.key(rng.randrange(workload.keys)))
        yield _post("/v3/kv/range", {"key": key, "serializable": is_serializable})


def etcd_put(workload: BenchWorkload, number: int) -> Script:
    """Yield etcd puts of random keys."""
    rng = Random(number)
    value = _base64("x" * workload.value_bytes)
    while True:
        yield _post("/v3/kv/put", {"key": _base64(workload.key(rng.randrange(workload.keys))), "value": value})


def etcd_batch(workload: BenchWorkload, number: int) -> Script:
    """Yield etcd transactions that each put BATCH consecutive keys."""
    rng = Random(number)
    while True:
        yield _etcd_batch(workload, rng.randrange(workload.keys - BATCH + 1), BATCH)


def _etcd_batch(workload: BenchWorkload, first: int, count: int) -> bytes:
    value = _base64("x" * workload.value_bytes)
    puts = [{"request_put": {"key": _base64(workload.key(key)), "value": value}} for key in range(first, first + count)]
    return _post("/v3/kv/txn", {"success": puts})


def etcd_lock(workload: BenchWorkload, number: int) -> Script:
    """Yield requests that acquire and release an etcd lock, under a lease that the client creates once."""
    name = _base64(f"bench-{workload.run}-{number % workload.keys}")
    lease = _body((yield _post("/v3/lease/grant", {"TTL": 20 * LEASE_S})))["ID"]
    while True:
        grant = _body((yield _post("/v3/lock/lock", {"name": name, "lease": lease})))
        yield _post("/v3/lock/unlock", {"key": grant.get("key")})


ScriptFactory = Callable[[BenchWorkload, int], Script]
"""A function that returns the script for a workload and a client number."""
KVSTORE: dict[str, ScriptFactory] = {
    "get": get, "put": put, "mixed": mixed, "compare-and-set": compare_and_set, "batch": batch, "lock": lock,
    "retry-safe put": retry_safe_put,
}  # fmt: skip
ETCD: dict[str, ScriptFactory] = {
    "get": etcd_get, "put": etcd_put, "batch": etcd_batch, "lock": etcd_lock, "retry-safe put": etcd_put,
}  # fmt: skip


def fill(workload: BenchWorkload, is_etcd: bool, clients: int) -> list[Script]:
    """Return scripts that together write every key of the workload. A request that fails is sent again."""
    batch_size = max(1, min(BATCH, REQUEST_BYTES_MAX // workload.value_bytes))
    make, success_marker = (_etcd_batch, b'"response_put"') if is_etcd else (_batch, b'"status":200')

    def write(starts: Iterator[int]) -> Script:
        for start in starts:
            count = min(batch_size, workload.keys - start)
            while (yield make(workload, start, count)).count(success_marker) < count:
                pass

    starts = iter(range(0, workload.keys, batch_size))  # All scripts share this iterator.
    return [write(starts) for _ in range(min(clients, len(range(0, workload.keys, batch_size))))]


def request_factory(script: Script) -> Callable[[int], bytes]:
    """Adapt a script for the open-loop generator, which sends requests without waiting for responses.

    The script must ignore its responses, because it receives empty ones.
    """
    next(script)  # Start the generator so that it accepts send(). Its first request is discarded.
    return lambda number: script.send(b"")
