"""Two failure scenarios after which the databases of all replicas must become equal.

Node outage: a node is killed, keys are written and deleted at all consistency levels through the other nodes, and the
node restarts.

Network partition: one node is cut off, both sides accept eventual writes to the same keys, and the network heals.

No client reads while the cluster converges, so read repair cannot help. The database files are compared directly. `make
convergence` runs both scenarios at full size, and test_convergence.py runs them with fewer keys.
"""

import argparse
import random
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import msgspec

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import JSON, LEVELS, Client

BATCH = 500
VALUE_BYTES = 255
Report = Callable[[str], None]


@dataclass(frozen=True)
class ConvergenceResult:
    """The outcome of a scenario. `keys` counts all records, and `live` counts those that are not tombstones."""

    seconds: float
    """The time from the end of the fault until the databases were equal."""
    keys: int
    live: int


def read_records(directory: Path) -> Iterator[tuple[bytes, int, bytes | None]]:
    """Yield (key, version, value) for each record in a running node's database, including tombstones."""
    with sqlite3.connect(f"file:{directory / 'kvstore.db'}?mode=ro", uri=True) as database:
        database.execute("PRAGMA query_only = 1")
        yield from database.execute("SELECT key, origin, value FROM records WHERE ballot > 0 ORDER BY key")
    database.close()


def digest(directory: Path) -> str:
    """Return a hash of all records in a node's database."""
    hasher = sha256()
    for row in read_records(directory):
        hasher.update(repr(row).encode())
    return hasher.hexdigest()


def is_journal_empty(directory: Path) -> bool:
    """Return whether the node's state journal is empty, so that the records table has all of the node's data."""
    with closing(sqlite3.connect(f"file:{directory / 'kvstore.db'}?mode=ro", uri=True)) as connection:
        return bool(connection.execute("SELECT NOT EXISTS (SELECT 1 FROM state_journal)").fetchone()[0])


def are_equal(cluster: ClusterHarness) -> bool:
    """Return whether all nodes store the same records. dump() cannot see the state journal, so that must be empty."""
    if not all(is_journal_empty(cluster.data(name)) for name in cluster.names):
        return False
    return len({digest(cluster.data(name)) for name in cluster.names}) == 1


def write_all(client: Client, operations: Sequence[dict[str, Any]], level: str, **query: str | int) -> None:
    """Send the operations in batches, and retry each operation that fails with 503 or 504."""
    todo = list(operations)
    deadline = time.monotonic() + 120
    while todo:
        batch = todo[:BATCH]
        todo = todo[BATCH:]
        body = msgspec.json.encode({"operations": batch})
        query_string = urlencode({"consistency": level, "timeout": "10s", **query})
        response = client.call("POST", f"/v1/batch?{query_string}", body, JSON)
        assert response.status == 200, response
        results = response.json()["results"]
        failed = [operation for operation, result in zip(batch, results, strict=True) if result["status"] != 200]
        assert all(result["status"] in (200, 503, 504) for result in results), results
        assert time.monotonic() < deadline, f"writes are still failing: {results}"
        todo += failed
        time.sleep(0.05 if failed else 0)


def fill(cluster: ClusterHarness, keys: Sequence[str], rng: random.Random) -> None:
    """Write every key at the strong level, sending the batches to the nodes in rotation."""
    clients = [Client(cluster.http_address(name)) for name in cluster.names]
    for start in range(0, len(keys), BATCH):
        batch = keys[start : start + BATCH]
        write_all(clients[start // BATCH % len(clients)], [_put(key, rng) for key in batch], "strong")
    for client in clients:
        client.close()


def node_outage(
    cluster: ClusterHarness, keys: int, changes: int, *, seed: int, limit_s: float, report: Report
) -> ConvergenceResult:
    """Kill the last node, change keys at all levels through the others, restart it, and wait for convergence."""
    rng = random.Random(seed)
    names = [f"key/{number:07d}" for number in range(keys)]
    report(f"writing {keys} keys")
    fill(cluster, names, rng)
    victim = cluster.names[-1]
    report(f"killing {victim}, changing {changes} keys through the others")
    cluster.kill(victim)
    changed = rng.sample(names, changes - changes // 4) + [f"new/{number}" for number in range(changes // 4)]
    clients = [Client(cluster.http_address(name)) for name in cluster.others(victim)]
    for number, start in enumerate(range(0, len(changed), BATCH)):
        batch = [_delete(key) if rng.random() < 0.3 else _put(key, rng) for key in changed[start : start + BATCH]]
        write_all(clients[number % len(clients)], batch, LEVELS[number % len(LEVELS)])
    for client in clients:
        client.close()
    report(f"starting {victim}")
    started = time.monotonic()
    cluster.restart(victim)
    return _wait_until_equal(cluster, started, limit_s)


def network_partition(
    cluster: ProxiedCluster, keys: int, changes: int, *, seed: int, limit_s: float, report: Report
) -> ConvergenceResult:
    """Cut off the first node, send eventual writes of the same keys to both sides, heal, and wait for convergence."""
    rng = random.Random(seed)
    names = [f"key/{number:07d}" for number in range(keys)]
    report(f"writing {keys} keys")
    fill(cluster, names, rng)
    isolated = cluster.names[0]
    others = cluster.names[1:]
    report(f"cutting {isolated} off, writing {changes} keys on both sides")
    cluster.cut([isolated], others)
    changed = rng.sample(names, changes)
    sides = [Client(cluster.http_address(name)) for name in (isolated, others[0])]
    for start in range(0, len(changed), BATCH):
        for side in sides:
            batch = changed[start : start + BATCH]
            operations = [_delete(key) if rng.random() < 0.3 else _put(key, rng) for key in batch]
            write_all(side, operations, "eventual")
    for side in sides:
        side.close()
    report("healing")
    started = time.monotonic()
    cluster.heal()
    return _wait_until_equal(cluster, started, limit_s)


def _wait_until_equal(cluster: ClusterHarness, started: float, limit_s: float) -> ConvergenceResult:
    wait_until(lambda: are_equal(cluster), "equal databases", limit_s)
    seconds = time.monotonic() - started
    rows = list(read_records(cluster.data(cluster.names[0])))
    return ConvergenceResult(seconds, len(rows), sum(value is not None for _, _, value in rows))


def _put(key: str, rng: random.Random) -> dict[str, Any]:
    return {"op": "put", "key": key, "value": rng.randbytes(VALUE_BYTES // 2).hex()}


def _delete(key: str) -> dict[str, Any]:
    return {"op": "delete", "key": key}


def main() -> None:
    """Run both scenarios at full size."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--changes", type=int, default=20_000)
    parser.add_argument("--limit", type=float, default=60.0, help="seconds until the databases must be equal")
    parser.add_argument("--seed", type=int, default=time.time_ns() % 1_000_000)
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}")
    for scenario, cluster_class in ((node_outage, ClusterHarness), (network_partition, ProxiedCluster)):
        print(f"-- {scenario.__name__}", flush=True)
        with tempfile.TemporaryDirectory() as directory, cluster_class(Path(directory)) as cluster:
            result = scenario(
                cluster,
                arguments.keys,
                arguments.changes,
                seed=arguments.seed,
                limit_s=arguments.limit,
                report=lambda text: print(f"   {text}", flush=True),
            )
        print(f"   equal after {result.seconds:.1f} s: {result.keys} records, {result.live} of them values", flush=True)


if __name__ == "__main__":
    main()
