"""What a client does, in kvstore's words and in etcd's: each function makes a script for load.py."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random
from typing import Any

from loadtests.bench.load_generator import HEADERS_END, Script

BATCH = 100
"""Keys in a request of `batch` and `fill`."""
REQUEST_BYTES_MAX = 512 << 10
"""Of values in one request: etcd takes 1.5 MiB with its base64 and all."""
LEASE_S = 30


@dataclass(frozen=True)
class BenchWorkload:
    """On which keys, and how."""

    keys: int
    value_bytes: int
    prefix: str
    """Of all its keys."""
    level: str = "strong"
    """Of kvstore's requests. etcd answers from the member that was asked, where a get is not strong."""
    run: str = ""
    """In the names of locks: no two runs share one."""
    headers: str = ""
    """More lines for the heads of puts, gets and batches."""

    def key(self, number: int) -> str:
        """The key of that number."""
        return f"{self.prefix}{number:09d}"


def _request(method: str, path: str, body: bytes = b"", headers: str = "") -> bytes:
    head = f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n{headers}"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body if body else f"{head}\r\n".encode()


def _post(path: str, fields: dict[str, Any], headers: str = "") -> bytes:
    return _request("POST", path, json.dumps(fields).encode(), f"Content-Type: application/json\r\n{headers}")


def _body(response: bytes) -> Any:
    return json.loads(response.partition(HEADERS_END)[2])


def _base64(text: str) -> str:
    return b64encode(text.encode()).decode()


def _kv_path(workload: BenchWorkload, key: str) -> str:
    return f"/v1/kv/{key}?consistency={workload.level}"


def get(workload: BenchWorkload, number: int) -> Script:
    """Gets of random keys."""
    rng = Random(number)
    while True:
        yield _request("GET", _kv_path(workload, workload.key(rng.randrange(workload.keys))), headers=workload.headers)


def put(workload: BenchWorkload, number: int) -> Script:
    """Puts of random keys."""
    rng = Random(number)
    value = b"x" * workload.value_bytes
    while True:
        yield _request("PUT", _kv_path(workload, workload.key(rng.randrange(workload.keys))), value, workload.headers)


def mixed(workload: BenchWorkload, number: int) -> Script:
    """A put, a get, and so on."""
    puts = put(workload, number)
    gets = get(workload, number)
    while True:
        yield next(puts)
        yield next(gets)


def compare_and_set(workload: BenchWorkload, number: int) -> Script:
    """Puts of one key on condition of the version that it had last: a refusal tells the new one."""
    value = b"x" * workload.value_bytes
    condition = "If-None-Match: *\r\n"
    while True:
        body = _body((yield _request("PUT", _kv_path(workload, workload.key(0)), value, condition)))
        condition = f'If-Match: "{body["version"]}"\r\n' if body.get("version") else "If-None-Match: *\r\n"


def batch(workload: BenchWorkload, number: int) -> Script:
    """Puts of neighbouring keys, a hundred in a request."""
    rng = Random(number)
    while True:
        yield _batch(workload, rng.randrange(workload.keys - BATCH + 1), BATCH)


def _batch(workload: BenchWorkload, first: int, count: int) -> bytes:
    value = "x" * workload.value_bytes
    operations = [{"op": "put", "key": workload.key(key), "value": value} for key in range(first, first + count)]
    return _post(f"/v1/batch?consistency={workload.level}", {"operations": operations}, workload.headers)


def lock(workload: BenchWorkload, number: int) -> Script:
    """Takes a lock and gives it back. As many clients want one lock as there are more clients than keys."""
    path = f"/v1/locks/bench-{workload.run}-{number % workload.keys}"
    while True:
        grant = _body((yield _post(path, {"owner": "bench", "ttl": f"{LEASE_S}s", "wait": "60s"})))
        yield _request("DELETE", path, headers=f"KV-Lock-Token: {grant.get('token')}\r\n")


def etcd_get(workload: BenchWorkload, number: int) -> Script:
    """Ranges of one random key."""
    rng = Random(number)
    is_serializable = workload.level != "strong"
    while True:
        key = _base64(workload.key(rng.randrange(workload.keys)))
        yield _post("/v3/kv/range", {"key": key, "serializable": is_serializable})


def etcd_put(workload: BenchWorkload, number: int) -> Script:
    """Puts of random keys."""
    rng = Random(number)
    value = _base64("x" * workload.value_bytes)
    while True:
        yield _post("/v3/kv/put", {"key": _base64(workload.key(rng.randrange(workload.keys))), "value": value})


def etcd_batch(workload: BenchWorkload, number: int) -> Script:
    """A hundred puts in a transaction."""
    rng = Random(number)
    while True:
        yield _etcd_batch(workload, rng.randrange(workload.keys - BATCH + 1), BATCH)


def _etcd_batch(workload: BenchWorkload, first: int, count: int) -> bytes:
    value = _base64("x" * workload.value_bytes)
    puts = [{"request_put": {"key": _base64(workload.key(key)), "value": value}} for key in range(first, first + count)]
    return _post("/v3/kv/txn", {"success": puts})


def etcd_lock(workload: BenchWorkload, number: int) -> Script:
    """The lock of etcd's JSON gateway, under a lease that each client takes once."""
    name = _base64(f"bench-{workload.run}-{number % workload.keys}")
    lease = _body((yield _post("/v3/lease/grant", {"TTL": 20 * LEASE_S})))["ID"]
    while True:
        grant = _body((yield _post("/v3/lock/lock", {"name": name, "lease": lease})))
        yield _post("/v3/lock/unlock", {"key": grant.get("key")})


ScriptFactory = Callable[[BenchWorkload, int], Script]
"""The script of the client of that number."""
KVSTORE: dict[str, ScriptFactory] = {
    "get": get, "put": put, "mixed": mixed, "compare-and-set": compare_and_set, "batch": batch, "lock": lock,
}  # fmt: skip
ETCD: dict[str, ScriptFactory] = {
    "get": etcd_get, "put": etcd_put, "batch": etcd_batch, "lock": etcd_lock,
}  # fmt: skip


def fill(workload: BenchWorkload, is_etcd: bool, clients: int) -> list[Script]:
    """Write each key, all clients together; what is refused is sent again."""
    batch_size = max(1, min(BATCH, REQUEST_BYTES_MAX // workload.value_bytes))
    make, success_marker = (_etcd_batch, b'"response_put"') if is_etcd else (_batch, b'"status":200')

    def write(starts: Iterator[int]) -> Script:
        for start in starts:
            count = min(batch_size, workload.keys - start)
            while (yield make(workload, start, count)).count(success_marker) < count:
                pass

    starts = iter(range(0, workload.keys, batch_size))  # shared: each takes the next
    return [write(starts) for _ in range(min(clients, len(range(0, workload.keys, batch_size))))]


def request_factory(script: Script) -> Callable[[int], bytes]:
    """For impatient clients, who ask without having heard the last answer: of scripts that don't look at answers."""
    next(script)  # a request that is not sent: from here on it can be told of answers
    return lambda number: script.send(b"")
